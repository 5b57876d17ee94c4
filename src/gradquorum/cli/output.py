"""Standard output of the commands."""

from __future__ import annotations

import os
import sys


def drop_output() -> None:
    """Redirect a broken standard output to the null device, so that the flush at exit does not fail."""
    with open(os.devnull, "w") as nowhere:
        os.dup2(nowhere.fileno(), sys.stdout.fileno())
