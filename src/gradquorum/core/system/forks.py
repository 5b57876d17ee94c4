"""Hooks around a fork, and what a process can tell of the fork that made it.

A data loader's workers get no copy of large shared memory, and read it live.
"""

from __future__ import annotations

import os
import sys
from collections.abc import Callable
from types import FrameType

_LOADERS = "torch.utils.data.", "torchdata."
_PF_FORKNOEXEC = 0x40

_is_loaders_worker = False


def at_fork(**hooks: Callable[[], object]) -> None:
    """Do what `os.register_at_fork` does. A system without forks needs no hooks."""
    if hasattr(os, "register_at_fork"):
        os.register_at_fork(**hooks)


def may_be_forked_child() -> bool:
    """Tell whether this process was forked without starting a new program. Only Linux can say that it was not."""
    try:
        with open("/proc/self/stat", "rb") as file:
            flags = int(file.read().rpartition(b")")[2].split()[6])
    except OSError:
        return True
    return bool(flags & _PF_FORKNOEXEC)


def must_be_cheap() -> bool:
    """Tell whether the fork that this thread is making comes from a package that forks often."""
    return _is_called_by(*_LOADERS, "subprocess.")


def is_loaders_worker() -> bool:
    """Tell whether this process was forked by a data loader, or descends from one that was."""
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
