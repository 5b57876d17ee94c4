"""The loops ``for step in worker`` that are running in this process.

A worker has one loop at a time. Within the loop's body, a gradient without a name is that worker's.
"""

from __future__ import annotations

import threading
from collections.abc import Hashable
from typing import Protocol

from gradquorum.core.errors import InvalidArgumentError
from gradquorum.core.values.receipts import ApplyReceipt


class LoopWorker(Protocol):
    """The part of a worker's handle that its accumulator needs."""

    _name: int | str
    _live: bool
    _batch: int | None

    @property
    def step(self) -> int:
        """The step of the parameters that the worker is using."""

    def _is_usable(self) -> bool: ...

    def _has_begun_in_this_thread(self) -> bool: ...

    def _is_open(self) -> bool: ...

    def _note_apply(self) -> None: ...

    def _note_receipt(self, receipt: ApplyReceipt) -> None: ...

    def _tensors_of_chief(self) -> frozenset[int]: ...

    def _has_chief_here(self) -> bool: ...


class _Bodies(threading.local):
    def __init__(self) -> None:
        self.loops: dict[Hashable, Loop] = {}
        """By accumulator, the loop whose body this thread has entered last."""


running: dict[tuple[Hashable, int | str], Loop] = {}
"""The loops, by accumulator and worker name."""

_bodies = _Bodies()


class Loop:
    """One loop over a worker's steps. `accumulator` is equal for all handles to the worker's accumulator."""

    def __init__(self, accumulator: Hashable, worker: LoopWorker) -> None:
        self.worker: LoopWorker | None = worker
        """The worker, or None once the loop has ended."""
        self._accumulator, self._name = accumulator, worker._name
        self._thread = threading.current_thread()
        self._bodies = _bodies.loops

    def start(self) -> None:
        """Register the loop.

        Raises:
            InvalidArgumentError: another thread is running a loop under the same name.
        """
        key = self._accumulator, self._name
        other = running.setdefault(key, self)
        rival = other.worker
        if rival is not None and other._thread is not self._thread and other._thread.is_alive() and rival._is_open():
            raise InvalidArgumentError(
                f"worker: expected a name of its own for each loop, got {self._name!r}, under which the thread "
                f"{other._thread.name!r} is looping. To replace that worker, first call leave() on its handle"
            )
        running[key] = self

    def enter_body(self) -> None:
        """Record that this thread is about to run the loop's body."""
        _bodies.loops[self._accumulator] = self

    def end(self) -> None:
        """Unregister the loop. A finalizer may call this in any thread."""
        self.worker = None
        key = self._accumulator, self._name
        if running.get(key) is self:
            running.pop(key, None)
        if self._bodies.get(self._accumulator) is self:
            self._bodies.pop(self._accumulator, None)


def looping_worker(accumulator: Hashable, name: int | str) -> LoopWorker | None:
    """Return the worker with this name whose loop is running, if there is one."""
    return _worker_of(running.get((accumulator, name)))


def worker_in_body(accumulator: Hashable) -> LoopWorker | None:
    """Return the worker whose loop body this thread is running, if there is one."""
    return _worker_of(_bodies.loops.get(accumulator))


def _worker_of(loop: Loop | None) -> LoopWorker | None:
    worker = None if loop is None else loop.worker
    return worker if worker is not None and worker._is_usable() else None
