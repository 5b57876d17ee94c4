"""The queues in which calls to an accumulator wait.

Each blocked call puts its own `Waiter` into a queue. Another call later stores a result or an error in the waiter, and
wakes the blocked call.
"""

from __future__ import annotations

import math
import threading
from collections import deque
from collections.abc import Callable
from typing import Any

from msgspec import Struct, field

from gradquorum.core.errors import CancelledError, GradQuorumError
from gradquorum.core.rounds.activity import TakeTimes
from gradquorum.core.rounds.quorum import Quorum
from gradquorum.core.rounds.records import DetachedRound
from gradquorum.core.system.clock import monotonic
from gradquorum.core.system.locks import AnyLock

_SIGNAL_POLL_SECONDS = 0.5
"""The longest time for which the main thread may miss a signal; see `Waiter.wait`."""
_MIN_WAIT_SECONDS = 0.0005


class Handle:
    """Identifies the accumulator object that makes a call."""

    __slots__ = ("__weakref__", "closed")

    def __init__(self) -> None:
        self.closed = False
        """Whether the handle is closed. Guarded by the state lock."""


class Waiter(Struct, eq=False):
    """One blocked call. It is woken at most once, under the state lock. If it times out, it leaves its queue."""

    handle: Handle
    wake: Callable[[], Any] | None = None
    """A function that wakes the caller, or None if the caller is not blocked.

    If Ctrl-C can interrupt the waking thread, the function must run no Python code. Otherwise the wakeup could be lost.
    """
    error: BaseException | None = None
    """The error that ended the wait. Guarded by the state lock until the waiter is woken."""
    _gate: Any = None
    """The lock on which `wait` blocks. It is None until `prepare_to_wait` is called."""

    def prepare_to_wait(self) -> None:
        """Create `_gate`, and set `wake` to release it. The caller holds the state lock."""
        gate = threading.Lock()  # noqa: TID251  # It is harmless if Ctrl-C leaves this lock held.
        gate.acquire()
        wake = gate.release
        # Commit.
        self._gate = gate
        self.wake = wake

    def wait(self, seconds: float) -> bool:
        """Block until woken, and return False on timeout. In the main thread, Ctrl-C interrupts the wait."""
        # A signal that arrives just before CPython blocks on the lock does not interrupt it, so wake up periodically.
        until, limit = monotonic() + seconds, _SIGNAL_POLL_SECONDS
        while not self._gate.acquire(True, seconds if seconds < limit else limit):
            seconds = until - monotonic()
            if seconds <= 0:
                return False
            if threading.get_ident() != threading.main_thread().ident:  # Only the main thread gets signals.
                limit = threading.TIMEOUT_MAX
        return True

    def raise_error(self) -> None:
        """Raise the error that ended the wait, if any. Clear the field first, to avoid a reference cycle."""
        error, self.error = self.error, None
        if error is not None:
            try:
                raise error
            finally:
                del error


class QueuedTake(Waiter, eq=False, kw_only=True):
    """The waiter of one take. Most takes get their gradients at once, so `prepare_to_wait` is called only if needed."""

    num_required: Quorum
    exact: bool
    """Whether to take only `needed` gradients, even if more have arrived."""
    needed: int = 1
    """The quorum as a number. A `LiveQuorum` is resolved once its take is the oldest. Guarded by the state lock."""
    round: DetachedRound | None = None
    """The gradients that the take will average. Guarded by the state lock until the waiter is woken."""
    called: float = field(default_factory=monotonic)
    """The time at which the take was called."""
    times: TakeTimes | None = None
    """The take's timestamps, set when the take ends a step, and otherwise None. Guarded by the state lock."""
    ends_at: float = math.inf
    """When a quorum ``"auto"`` may shrink without another call. The waiter must then call `AccumulatorState.serve`."""

    def seconds_to_wait(self, most: float) -> float:
        """Return how long the waiter may sleep."""
        if self.ends_at == math.inf:
            return most
        return min(most, max(self.ends_at - monotonic(), _MIN_WAIT_SECONDS))

    @property
    def decided(self) -> bool:
        """Whether the take has received its gradients or has failed."""
        return self.round is not None or self.error is not None


def wake_all(queue: deque[Waiter]) -> None:
    """Wake all waiters and empty the queue. The caller holds the state lock."""
    while queue:
        waiter = queue[0]
        del queue[0]
        if waiter.wake is not None:
            waiter.wake()


def join_queue(queue: deque[Waiter], handle: Handle) -> Waiter:
    """Append a new waiter to a queue and return it. The caller holds the state lock."""
    waiter = Waiter(handle)
    waiter.prepare_to_wait()
    queue.append(waiter)
    return waiter


def leave_queue(queue: deque[Any], waiter: Waiter, error: Exception | None = None) -> bool:
    """Remove a waiter from its queue, and wake it with `error` if given. Return False if it is not queued.

    The caller holds the state lock.
    """
    while waiter in queue:
        i = queue.index(waiter)
        try:
            found = queue[i]
        except IndexError:  # A signal handler or finalizer has shortened the queue.
            continue
        if found is waiter:
            # Commit.
            del queue[i]
            if error is not None:
                waiter.error = error
                if waiter.wake is not None:
                    waiter.wake()
            return True
    return False


def cancel_closed(queue: deque[Any], message: str) -> None:
    """Cancel the waits of closed handles. The caller holds the state lock."""
    for waiter in list(queue):
        if waiter.handle.closed:
            leave_queue(queue, waiter, CancelledError(message))


def check_may_wait(lock: AnyLock) -> None:
    """Raise if this thread holds the state lock. A wait would deadlock, because waking a waiter requires that lock.

    Raises:
        GradQuorumError: the caller is a signal handler or finalizer that interrupted a call on the same accumulator.
    """
    if lock._is_owned():  # threading.Condition uses the same private method.
        raise GradQuorumError(
            "this call would deadlock: it was made by a signal handler or finalizer that interrupted another "
            "call on the same accumulator; wait in another thread, or use timeout=0"
        )


def wait_in_queue(waiter: Waiter, queue: deque[Waiter], lock: AnyLock, seconds: float) -> None:
    """Block until woken or for `seconds`, then leave the queue.

    Raises:
        CancelledError: the handle was closed meanwhile.
    """
    woken = False
    try:
        check_may_wait(lock)
        woken = waiter.wait(seconds)
    finally:
        # A woken waiter has already been removed. Searching for it would needlessly scan all waiters in the queue.
        if not woken:
            with lock:
                leave_queue(queue, waiter)
    if waiter.error is not None:
        waiter.raise_error()
