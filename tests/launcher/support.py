"""Helpers that run a program with and without `gradquorum run`."""

import os
import subprocess
import sys

from tests.support import TIMEOUT

PYTHON = [sys.executable]
RUN = [sys.executable, "-m", "gradquorum", "run"]


def finish(*command, variables=(), **options):
    """Run a command to completion. Variables set to None are removed from its environment."""
    environment = {name: str(value) for name, value in (os.environ | dict(variables)).items() if value is not None}
    return subprocess.run(command, capture_output=True, text=True, timeout=4 * TIMEOUT, env=environment, **options)


def outcome(done):
    return done.returncode, done.stdout, done.stderr
