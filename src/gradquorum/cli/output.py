"""Standard output of the commands."""

from __future__ import annotations

import os
import sys


def drop_output() -> None:
    """Print nothing from here on, as nobody reads it any more; the interpreter would fail to flush it at its end."""
    with open(os.devnull, "w") as nowhere:
        os.dup2(nowhere.fileno(), sys.stdout.fileno())
