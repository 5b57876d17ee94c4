"""Waiters: each blocked thread has its own, which the deciding call fills and wakes."""

from __future__ import annotations

import itertools
import threading
from collections import deque
from collections.abc import Callable
from typing import Any

from msgspec import Struct, field

from gradquorum.core.errors import CancelledError, GradQuorumError
from gradquorum.core.rounds.activity import TakeTimes
from gradquorum.core.rounds.records import Batch
from gradquorum.core.system.clock import Deadline, monotonic
from gradquorum.core.system.locks import AnyLock

_LOOK_UP_SECONDS = 0.5
"""The longest that the main thread may miss a signal: see `Waiter.wait`."""


class Handle:
    """The identity of one open accumulator object on its round."""

    __slots__ = ("__weakref__", "closed")

    def __init__(self) -> None:
        self.closed = False
        """Guarded by the round's lock."""


class Waiter(Struct, eq=False):
    """One thread that waits. It is filled and woken exactly once, under the round's lock, or leaves its line."""

    handle: Handle
    wake: Callable[[], Any] | None = None
    """A C function: nothing of the user's runs under the lock and no signal comes between. None if nobody waits."""
    error: BaseException | None = None
    """Guarded by the round's lock until woken."""
    _gate: Any = None
    """The lock that `wake` opens, if it was prepared here."""

    def prepare_to_wait(self) -> None:
        """Make what `wait` waits for and what wakes it. The caller holds the lock."""
        gate = threading.Lock()  # noqa: TID251  # never used in a `with`
        gate.acquire()
        wake = gate.release
        # Commit.
        self._gate = gate
        self.wake = wake

    def wait(self, seconds: float) -> bool:
        """Wait until woken; False if the seconds pass first. Ctrl-C in the main thread interrupts it."""
        if threading.get_ident() != threading.main_thread().ident:
            woken: bool = self._gate.acquire(timeout=seconds)
            return woken
        # A signal that arrives when CPython is just about to wait for the lock does not interrupt it.
        until = monotonic() + seconds
        while not self._gate.acquire(timeout=min(seconds, _LOOK_UP_SECONDS)):
            seconds = until - monotonic()
            if seconds <= 0:
                return False
        return True

    def raise_error(self) -> None:
        """Raise what ended the wait, if anything did, and forget it: its traceback refers to this waiter."""
        error, self.error = self.error, None
        if error is not None:
            try:
                raise error
            finally:
                del error


class Ticket(Waiter, eq=False, kw_only=True):
    """One take. Most are served at once, so one without a `wake` of its own prepares to wait only if it has to."""

    num_required: int
    exact: bool
    batch: Batch | None = None
    """The round that it will deliver. Guarded by the round's lock until woken."""
    called: float = field(default_factory=monotonic)
    times: TakeTimes | None = None
    """The record of its phases, if a round was detached for it. Guarded by the round's lock."""

    @property
    def decided(self) -> bool:
        """Whether it has been filled or ended."""
        return self.batch is not None or self.error is not None


def older_in_words(queue: deque[Ticket], ticket: Ticket) -> str:
    """Return a clause about the takes that wait in front of one; empty if there is none."""
    needs = [other.num_required for other in itertools.takewhile(lambda other: other is not ticket, list(queue))]
    return f"; older takes come first: {len(needs)}, of which the oldest needs {needs[0]}" if needs else ""


def wake_all(line: deque[Waiter]) -> None:
    """Wake everybody in a line, which is left empty. The caller holds the lock."""
    while line:
        waiter = line[0]
        del line[0]
        if waiter.wake is not None:
            waiter.wake()


def join_line(line: deque[Waiter], handle: Handle) -> Waiter:
    """Return a new waiter at the end of a line. The caller holds the lock."""
    waiter = Waiter(handle)
    waiter.prepare_to_wait()
    line.append(waiter)
    return waiter


def leave_line(line: deque[Any], waiter: Waiter, error: Exception | None = None) -> bool:
    """Take a waiter out of its line and, with an error, end its wait; False if it is not there.

    The caller holds the lock.
    """
    while waiter in line:
        i = line.index(waiter)
        try:
            found = line[i]
        except IndexError:  # what ran meanwhile has shortened the line
            continue
        if found is waiter:
            # Commit.
            del line[i]
            if error is not None:
                waiter.error = error
                if waiter.wake is not None:
                    waiter.wake()
            return True
    return False


def cancel_closed(line: deque[Any], message: str) -> None:
    """End the waits of closed handles. The caller holds the lock."""
    for waiter in list(line):
        if waiter.handle.closed:
            leave_line(line, waiter, CancelledError(message))


def check_may_wait(lock: AnyLock) -> None:
    """Refuse to wait while this thread holds the lock: nobody could end the wait.

    Raises:
        GradQuorumError: this is a signal handler or finalizer that interrupted a call on the same round.
    """
    if lock._is_owned():  # what threading.Condition asks, too
        raise GradQuorumError(
            "this call would wait for ever: it was made by a signal handler or finalizer that interrupted another "
            "call on the same accumulator; wait in another thread, or use timeout=0"
        )


def wait_in_line(waiter: Waiter, line: deque[Waiter], lock: AnyLock, deadline: Deadline) -> None:
    """Wait until woken or until the deadline, then leave the line.

    Raises:
        CancelledError: the handle was closed meanwhile.
    """
    woken = False
    try:
        check_may_wait(lock)
        woken = waiter.wait(deadline.left())
    finally:
        if not woken:  # else it has left, and the search would pass all who have lined up again
            with lock:
                leave_line(line, waiter)
    waiter.raise_error()
