"""What "tuned" means: the best that a PyTorch user can do without changing the model.

A tuned program has huge pages, a `malloc` that keeps all freed memory, and subnormal numbers flushed to zero. It also
gives its optimizer ``fused=True`` where PyTorch supports that.
"""

from __future__ import annotations

import ctypes
import multiprocessing
import os
import sys
from concurrent.futures import ProcessPoolExecutor
from unittest import mock

HUGE_PAGES = "THP_MEM_ALLOC_ENABLE"
"""PyTorch reads this variable once, when it allocates its first tensor."""
_TUNABLES = {"hugetlb": 1, "mmap_max": 0, "trim_threshold": 4_000_000_000, "arena_max": 1}
MALLOC = {"GLIBC_TUNABLES": ":".join(f"glibc.malloc.{name}={value}" for name, value in _TUNABLES.items())}
"""With this variable, glibc reuses freed blocks of any size without page faults. glibc reads it only at `exec`."""


def variables(*, is_tuned: bool) -> dict[str, str]:
    """Return the environment for a new process. It inherits no tuning of memory from this one."""
    tunings = HUGE_PAGES, *MALLOC, "MALLOC_"
    result = {name: value for name, value in os.environ.items() if not name.startswith(tunings)}
    if is_tuned:
        result |= {HUGE_PAGES: "1", **MALLOC}
    return result


def flush_subnormals() -> None:
    """Flush subnormal numbers to zero. Call this before PyTorch starts its threads, which inherit the setting."""
    import torch

    torch.set_flush_denormal(True)


def tune_this_process() -> None:
    """Restart this program in the tuned environment unless it has that already, and flush subnormal numbers."""
    tuned = variables(is_tuned=True)
    if any(os.environ.get(name) != tuned[name] for name in (HUGE_PAGES, *MALLOC)):
        os.execve(sys.executable, [sys.executable, *sys.orig_argv[1:]], tuned)
    flush_subnormals()


def process(*, is_tuned: bool, **extra_variables: str) -> ProcessPoolExecutor:
    """Start a process with or without the tuned environment."""
    with mock.patch.dict(os.environ, variables(is_tuned=is_tuned) | extra_variables, clear=True):
        executor = ProcessPoolExecutor(1, multiprocessing.get_context("spawn"))
        executor.submit(int).result()
    return executor


def release_freed_memory() -> None:
    """Return the memory that `malloc` has kept to Linux, so that a setup's temporaries do not count as resident."""
    libc = ctypes.CDLL(None)
    if hasattr(libc, "malloc_trim"):
        libc.malloc_trim(0)
