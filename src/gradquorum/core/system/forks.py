"""Fork hooks, and detection of how this process was forked."""

from __future__ import annotations

import contextlib
import os
import sys
import time
from collections.abc import Callable
from types import FrameType

_LOADERS = "torch.utils.data.", "torchdata."
_PF_FORKNOEXEC = 0x40  # The Linux process flag for "forked, but has not called exec".
_CLOCK_BOOTTIME = 7  # Linux measures a process's start on this clock.

_is_loaders_worker = False


def at_fork(**hooks: Callable[[], object]) -> None:
    """Call `os.register_at_fork`. This is a no-op on systems without fork."""
    if hasattr(os, "register_at_fork"):
        os.register_at_fork(**hooks)


def process_age() -> float:
    """Return the seconds since this process started or was forked. This requires Linux."""
    with open("/proc/self/stat", "rb") as file:
        ticks = int(file.read().rpartition(b")")[2].split()[19])
    return time.clock_gettime(_CLOCK_BOOTTIME) - ticks / os.sysconf("SC_CLK_TCK")


def may_be_forked_child() -> bool:
    """Return whether this process may have been forked without an exec. Outside Linux, this is always True."""
    try:
        with open("/proc/self/stat", "rb") as file:
            flags = int(file.read().rpartition(b")")[2].split()[6])
    except OSError:
        return True
    return bool(flags & _PF_FORKNOEXEC)


def thread_names() -> dict[int, str]:
    """Return the system's name for each thread of this process, by native id and oldest first. This needs Linux."""
    names = {}
    with contextlib.suppress(OSError):
        for thread in os.listdir("/proc/self/task"):
            # The thread may have ended.
            with contextlib.suppress(OSError), open(f"/proc/self/task/{thread}/comm", errors="replace") as file:
                names[int(thread)] = file.read().strip()
    return names


def must_avoid_copies() -> bool:
    """Return whether the fork in progress comes from a data loader or `subprocess`, and so must avoid large copies.

    A forked child normally gets a copy of a worker pool's shared memory (see `segments.py`). Copying is too slow for
    callers that fork often, so their children get a copy-on-write mapping instead. Unlike a copy, that mapping still
    shows the parent's later writes, except in pages that the child has written.
    """
    return _is_called_by(*_LOADERS, "subprocess.")


def is_loader_worker() -> bool:
    """Return whether this process, or one of its ancestors, was forked by a data loader."""
    return _is_loaders_worker


def _is_called_by(*packages: str) -> bool:
    frame: FrameType | None = sys._getframe()  # Importing `inspect` would delay `gradquorum run`.
    while frame is not None:
        if f"{frame.f_globals.get('__name__')}.".startswith(packages):
            return True
        frame = frame.f_back
    return False


def _after_fork_in_child() -> None:
    global _is_loaders_worker
    _is_loaders_worker = _is_loaders_worker or _is_called_by(*_LOADERS)


at_fork(after_in_child=_after_fork_in_child)
