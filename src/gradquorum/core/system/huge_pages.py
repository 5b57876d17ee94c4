"""Linux's setting for transparent huge pages.

`gradquorum run` reads the setting before it starts the program. This module imports little, to keep that start fast.
"""

from __future__ import annotations

import os

_SETTING = "/sys/kernel/mm/transparent_hugepage/enabled"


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
