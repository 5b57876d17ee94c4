"""Helpers for pool tests: inject a fault only once, and list a pool's processes and shared memory."""

import contextlib
import os
from pathlib import Path


def is_first_time(folder, name):
    """Return True only for the first call with this name, across all processes."""
    with contextlib.suppress(FileExistsError):
        Path(folder, str(name)).touch(exist_ok=False)
        return True
    return False


def living(group):
    """Return the PIDs in a process group, excluding zombies."""
    found = []
    for path in Path("/proc").glob("[0-9]*/stat"):
        with contextlib.suppress(OSError):
            state, _, its_group = path.read_text().rpartition(")")[2].split()[:3]
            found += [int(path.parent.name)] if int(its_group) == group and state != "Z" else []
    return found


def shared_files():
    """Return the shared-memory files that this process has open."""
    found = set()
    for name in os.listdir("/proc/self/fd"):
        with contextlib.suppress(OSError):
            found.add(os.readlink(f"/proc/self/fd/{name}"))
    return {name for name in found if name.startswith("/memfd:gradquorum-") and len(name) > 50}
