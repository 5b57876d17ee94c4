"""Attaching to a round while Ray unpickles a handle on it.

Ray unpickles everything under one lock, the answers to our calls included, and the result of a future even in the
thread that receives all answers. To wait for the coordinator there would hang the process. So another thread attaches,
and the one that unpickles waits for it without the lock, and not for long.
"""

from __future__ import annotations

import concurrent.futures
import threading
from collections.abc import Callable
from typing import Any

from gradquorum.core.system.threads import Daemon
from gradquorum.targets.interface import AbstractTarget
from gradquorum.targets.ray._compat import held_unpickling_lock

_WAIT_SECONDS = 2.0
"""How long unpickling waits: only a handle that has attached keeps its round open when its sender closes."""


def attach_unpickled(attach: Callable[[], AbstractTarget], address: Any, shared_name: str) -> Any:
    """Return what `attach` returns, or raise what it raises; a `PendingTarget` if Ray cannot wait for that."""
    lock = held_unpickling_lock()
    if lock is None:
        return attach()
    attached: concurrent.futures.Future[AbstractTarget] = concurrent.futures.Future()
    ended = threading.Condition(lock)  # noqa: TID251  # on Ray's lock, which the wait must release

    def run() -> None:
        try:
            attached.set_result(attach())
        except BaseException as error:
            attached.set_exception(error)
        with ended:
            ended.notify()

    Daemon(run, "attach").start()
    if ended.wait_for(attached.done, _WAIT_SECONDS):
        return attached.result()
    return PendingTarget(attached, address, shared_name)


@AbstractTarget.register
class PendingTarget:
    """A proxy for a target that is still attaching. Each use waits for that, and raises its error, if any."""

    is_inheritable = False
    """Like all that an accumulator's constructor reads, it must not wait: Ray's lock is held then."""

    def __init__(self, attached: concurrent.futures.Future[AbstractTarget], address: Any, shared_name: str) -> None:
        self._attached = attached
        self.address = address
        self.shared_name = shared_name

    def __getattr__(self, name: str) -> Any:
        return getattr(self._attached.result(), name)

    def close(self, for_all: bool) -> int:
        return 0 if self._attached.exception() else self._attached.result().close(for_all)

    @property
    def closed(self) -> bool:
        return bool(self._attached.exception()) or self._attached.result().closed
