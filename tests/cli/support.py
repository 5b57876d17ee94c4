"""Helpers that find the child processes of a command."""

import contextlib
import os
from pathlib import Path

from tests.pool.support import living


def templates():
    """Return the children of this process from which workers are forked."""
    found = []
    for path in Path("/proc").glob("[0-9]*/stat"):
        with contextlib.suppress(OSError):
            is_child = int(path.read_text().rpartition(")")[2].split()[1]) == os.getpid()
            if is_child and b"gradquorum.cli.launch" in path.with_name("cmdline").read_bytes():
                found.append(int(path.parent.name))
    return found


def processes():
    """Return the running command's template process, and the workers forked from it."""
    [template] = templates()
    return template, [process for process in living(template) if process != template]
