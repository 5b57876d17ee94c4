"""The processes that a command has."""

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
    """Return the template of the running command, and its workers."""
    [template] = templates()
    return template, [process for process in living(template) if process != template]
