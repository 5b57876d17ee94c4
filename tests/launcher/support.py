"""Helpers that run a program with and without `gradquorum run`."""

import subprocess
import sys

from tests.interpreters import environment_with, preloading
from tests.support import TIMEOUT

PYTHON = [sys.executable]
RUN = [sys.executable, "-m", "gradquorum", "run"]


def finish(*command, preload=(), variables=(), **options):
    """Run a command to completion. `preload` and `variables` are those of `run_python`."""
    environment = environment_with(variables)
    environment |= preloading(preload, environment)
    return subprocess.run(command, capture_output=True, text=True, timeout=4 * TIMEOUT, env=environment, **options)


def outcome(done):
    return done.returncode, done.stdout, done.stderr
