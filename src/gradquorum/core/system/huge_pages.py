"""Linux's setting for transparent huge pages, and the settings of `malloc` that must come with them.

`gradquorum run` loads this module at startup, even in another Python. So it must work on Python 3.7 and import little.
"""

from __future__ import annotations

import os

_SETTING = "/sys/kernel/mm/transparent_hugepage/enabled"
_M_TRIM_THRESHOLD = -1
_M_MMAP_THRESHOLD = -3
_THRESHOLDS = "mmap_threshold", "trim_threshold", "mmap_max", "top_pad"


def mode() -> str:
    """Return the mode: "always", "madvise" (only on request) or "never". Outside Linux, return "never"."""
    try:
        with open(_SETTING, encoding="ascii") as file:
            return file.read().partition("[")[2].partition("]")[0]
    except OSError:
        return "never"


def reuse_freed_blocks() -> None:
    """Make glibc keep freed blocks of up to 32 MiB for reuse, unless the user has set its thresholds.

    By default, glibc learns which sizes to keep. That fails for the page-aligned blocks that PyTorch allocates with
    huge pages. Linux would then zero new pages for every large tensor, which can take most of a training step.
    """
    import ctypes

    tunables = os.environ.get("GLIBC_TUNABLES", "")
    is_tuned = any(name in tunables or f"MALLOC_{name.upper()}_" in os.environ for name in _THRESHOLDS)
    libc = ctypes.CDLL(None)
    if not is_tuned and hasattr(libc, "mallopt"):
        libc.mallopt(_M_MMAP_THRESHOLD, 32 << 20)
        libc.mallopt(_M_TRIM_THRESHOLD, 128 << 20)
