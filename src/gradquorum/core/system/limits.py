"""The limits that `ulimit` sets. Windows has none, and nothing that runs there calls these functions."""

from __future__ import annotations

import contextlib
import sys

if sys.platform != "win32":
    import resource


def is_address_space_limited() -> bool:
    """Tell whether `ulimit -v` is set."""
    return resource.getrlimit(resource.RLIMIT_AS)[0] != resource.RLIM_INFINITY


def file_bytes(at_most: int) -> int:
    """Return the size of the largest file that this process may make, but no more than `at_most`."""
    limit = resource.getrlimit(resource.RLIMIT_FSIZE)[0]
    return limit if 0 <= limit < at_most else at_most


def forbid_core_dumps() -> None:
    """Keep this process and its children from dumping core."""
    resource.setrlimit(resource.RLIMIT_CORE, (0, resource.getrlimit(resource.RLIMIT_CORE)[1]))


def allow_most_open_files() -> None:
    """Raise the limit on open files as far as this process may."""
    _, most = resource.getrlimit(resource.RLIMIT_NOFILE)
    with contextlib.suppress(ValueError):  # Linux can refuse even the current hard limit.
        resource.setrlimit(resource.RLIMIT_NOFILE, (most, most))
