"""Which forked children are a data loader's workers. Those get no copy of large shared memory, and read it live."""

from __future__ import annotations

import inspect
import os
import traceback

_LOADERS = "torch.utils.data.", "torchdata."

_is_loaders_worker = False


def _is_called_by(*packages: str) -> bool:
    frames = traceback.walk_stack(inspect.currentframe())
    return any(f"{frame.f_globals.get('__name__')}.".startswith(packages) for frame, _ in frames)


def must_be_cheap() -> bool:
    """Tell whether the fork that this thread is making comes from a package that forks often."""
    return _is_called_by(*_LOADERS, "subprocess.")


def is_loaders_worker() -> bool:
    """Tell whether this process was forked by a data loader, or descends from one that was."""
    return _is_loaders_worker


def _after_fork_in_child() -> None:
    global _is_loaders_worker
    _is_loaders_worker = _is_loaders_worker or _is_called_by(*_LOADERS)


os.register_at_fork(after_in_child=_after_fork_in_child)
