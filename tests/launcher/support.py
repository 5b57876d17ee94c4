"""Running a program with and without the command."""

import os
import subprocess
import sys

from tests.support import TIMEOUT

PYTHON = [sys.executable]
RUN = [sys.executable, "-m", "gradquorum", "run"]


def finish(*command, variables=(), **options):
    """Run a command to its end. A variable that is None is left out of its environment."""
    environment = {name: str(value) for name, value in (os.environ | dict(variables)).items() if value is not None}
    return subprocess.run(command, capture_output=True, text=True, timeout=4 * TIMEOUT, env=environment, **options)


def outcome(done):
    return done.returncode, done.stdout, done.stderr
