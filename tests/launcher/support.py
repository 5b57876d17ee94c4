"""Helpers that run a program with and without `gradquorum run`."""

import subprocess
import sys

from tests.interpreters import environment_with
from tests.support import TIMEOUT

PYTHON = [sys.executable]
RUN = [sys.executable, "-m", "gradquorum", "run"]


def finish(*command, variables=(), **options):
    """Run a command to completion. Variables set to None are removed from its environment."""
    environment = environment_with(variables)
    return subprocess.run(command, capture_output=True, text=True, timeout=4 * TIMEOUT, env=environment, **options)


def outcome(done):
    return done.returncode, done.stdout, done.stderr
