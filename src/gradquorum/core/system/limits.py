"""The resource limits that `ulimit` sets. Do not call these functions on Windows, which has no such limits."""

from __future__ import annotations

import contextlib
import sys

if sys.platform != "win32":
    import resource


def is_address_space_limited() -> bool:
    """Return whether `ulimit -v` is set."""
    return resource.getrlimit(resource.RLIMIT_AS)[0] != resource.RLIM_INFINITY


def file_bytes(at_most: int) -> int:
    """Return the largest file size that this process may create, capped at `at_most`."""
    limit = resource.getrlimit(resource.RLIMIT_FSIZE)[0]
    return limit if 0 <= limit < at_most else at_most


def forbid_core_dumps() -> None:
    """Keep this process and its children from dumping core."""
    resource.setrlimit(resource.RLIMIT_CORE, (0, resource.getrlimit(resource.RLIMIT_CORE)[1]))


def allow_most_open_files() -> None:
    """Raise the soft limit on open files to the hard limit."""
    _, most = resource.getrlimit(resource.RLIMIT_NOFILE)
    with contextlib.suppress(ValueError):  # Linux can reject even the current hard limit.
        resource.setrlimit(resource.RLIMIT_NOFILE, (most, most))


def keep_descriptors_available(newest: int) -> None:
    """Double the soft limit on open files if `newest`, a descriptor that was just opened, is near that limit."""
    limit, most = resource.getrlimit(resource.RLIMIT_NOFILE)
    if limit * 3 // 4 <= newest and 0 <= limit < most:  # A new descriptor gets the lowest free number.
        with contextlib.suppress(ValueError):
            resource.setrlimit(resource.RLIMIT_NOFILE, (min(2 * limit, most), most))
