"""The published step, and the workers that wait for it to advance.

The accumulator's step counter advances as soon as a quorum is reached, before the parameters are updated. So the
counter cannot tell workers when the new parameters are ready. Instead, the chief publishes the step after the update,
and workers wait for that.
"""

from __future__ import annotations

import functools
import math
import threading
from collections import deque
from collections.abc import Callable

from gradquorum.core.errors import CancelledError, ClosedError, DeadlineExceededError
from gradquorum.core.rounds.waiters import (
    Handle,
    Waiter,
    cancel_closed,
    join_queue,
    leave_queue,
    wait_in_queue,
    wake_all,
)
from gradquorum.core.system.clock import Deadline, monotonic
from gradquorum.core.system.locks import AnyLock

_CANCELLED = "wait_published was cancelled"


class Publication:
    """The published step of one accumulator. It shares the lock of `AccumulatorState`.

    ``_lock`` guards ``_line``, the queue of waiters, and writes to ``step``. Reading ``step`` needs no lock.
    """

    def __init__(self, lock: AnyLock) -> None:
        self._lock = lock
        self.step = 0
        self.is_outdated = False
        """Whether the global step was lowered below `step` since it was published."""
        self.is_read = False
        """Whether anyone has asked for `step`. A program in TensorFlow's style never does, and need not publish."""
        self._line: deque[Waiter] = deque()

    @property
    def num_waiting(self) -> int:
        """The number of calls that wait for a step."""
        return len(self._line)

    def read(self) -> int:
        """Return the published step to a user."""
        self.is_read = True
        return self.step

    def publish(self, step: int) -> None:
        """Publish a step and wake all waiters. The caller holds the lock."""
        # The waiters need the lock to read the step, so they may wake first. In the other order, Ctrl-C could leave
        # some asleep after a step that nobody publishes again.
        wake_all(self._line)
        self.step, self.is_outdated = step, False

    def notify_waiters(self) -> None:
        """Make the waiters check their conditions again."""
        with self._lock:
            wake_all(self._line)

    def cancel_closed(self) -> None:
        """Cancel the waits of closed handles. The caller holds the lock."""
        cancel_closed(self._line, _CANCELLED)

    def wait(
        self, handle: Handle, step: int, deadline: Deadline, seconds_left: Callable[[], float] | None = None
    ) -> int:
        """Wait until the published step is at least `step`, and return the published step.

        With `seconds_left`, wait until it returns 0 instead. It is called under the lock; see `StepWait`.
        """
        has_waited = False
        while True:
            with self._lock:
                seconds = self._seconds_to_sleep(handle, step, deadline, seconds_left, has_waited)
                if seconds is None:
                    return self.step
                waiter = join_queue(self._line, handle)
            wait_in_queue(waiter, self._line, self._lock, seconds)
            has_waited = True

    async def wait_async(
        self, handle: Handle, step: int, deadline: Deadline, seconds_left: Callable[[], float] | None = None
    ) -> int:
        """Wait like `wait`, but as a coroutine that blocks no thread."""
        import asyncio

        loop, has_waited = asyncio.get_running_loop(), False
        while True:
            woken = asyncio.Event()
            waiter = Waiter(handle, functools.partial(loop.call_soon_threadsafe, woken.set))
            with self._lock:
                seconds = self._seconds_to_sleep(handle, step, deadline, seconds_left, has_waited)
                if seconds is None:
                    return self.step
                self._line.append(waiter)
            timer = loop.call_later(seconds, woken.set)
            try:
                await woken.wait()
            finally:
                timer.cancel()
                with self._lock:
                    leave_queue(self._line, waiter)
            waiter.raise_error()
            has_waited = True

    def _seconds_to_sleep(
        self, handle: Handle, step: int, deadline: Deadline, seconds_left: Callable[[], float] | None, has_waited: bool
    ) -> float | None:
        """Return None if the wait is over. Raise if it is canceled or timed out. The caller holds the lock."""
        # Read the clock first, because `seconds_left` may end the wait at the same deadline.
        published, remaining = self.step, deadline.at - monotonic()
        if handle.closed and not has_waited:
            raise ClosedError("this handle has been closed")
        seconds = 0.0 if published >= step else math.inf
        if seconds_left is not None:
            seconds = seconds_left()
        if not seconds:  # A call that has waited succeeds even if its handle has been closed in the meantime.
            return None
        if handle.closed:
            raise CancelledError(_CANCELLED)
        if remaining <= 0:
            raise DeadlineExceededError(
                f"wait_published: have step {published}, need step {step} after {deadline.timeout} s",
                have=published,
                need=step,
            )
        return min(seconds, remaining, threading.TIMEOUT_MAX)
