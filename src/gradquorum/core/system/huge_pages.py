"""Linux's setting for transparent huge pages, and which allocators can request them.

`gradquorum run` reads the setting before it starts the program. This module imports little, to keep that start fast.
"""

from __future__ import annotations

import os

_SETTING = "/sys/kernel/mm/transparent_hugepage/enabled"
_MAPPINGS = "/proc/self/maps"
_ALLOCATORS = b"/libjemalloc", b"/libtcmalloc", b"/libmimalloc", b"/libtbbmalloc_proxy"


def mode() -> str:
    """Return the mode: "always", "madvise" (only on request) or "never". Outside Linux, return "never"."""
    try:
        with open(_SETTING, encoding="ascii") as file:
            return file.read().partition("[")[2].partition("]")[0]
    except OSError:
        return "never"


def is_supported_by_malloc() -> bool:
    """Return whether `malloc` can be told to request huge pages. That needs glibc 2.35."""
    try:
        version = (os.confstr("CS_GNU_LIBC_VERSION") or "").removeprefix("glibc ")
        return tuple(map(int, version.split(".")[:2])) >= (2, 35)
    except (AttributeError, OSError, ValueError):  # This is another C library. Windows lacks `confstr`.
        return False


def is_malloc_replaced() -> bool:
    """Return whether this process has loaded another allocator than the C library's, as through `LD_PRELOAD`."""
    try:
        with open(_MAPPINGS, "rb") as file:
            mappings = file.read()
    except OSError:
        return False
    return any(name in mappings for name in _ALLOCATORS)


def torch_uses_malloc() -> bool:
    """Return whether all versions of PyTorch get their tensors from `malloc`. On Arm, 2.10 has its own allocator."""
    return hasattr(os, "uname") and os.uname().machine != "aarch64"
