"""The published step, and the workers that wait for the next one."""

from __future__ import annotations

import functools
from collections import deque

from gradquorum.core.errors import CancelledError, ClosedError, DeadlineExceededError
from gradquorum.core.rounds.waiters import Handle, Waiter, cancel_closed, join_line, leave_line, wait_in_line, wake_all
from gradquorum.core.system.clock import Deadline
from gradquorum.core.system.locks import AnyLock

_CANCELLED = "wait_published was cancelled"


class Publication:
    """The published step of a round, under the round's lock.

    Guarded by ``_lock``: ``step`` (may be read without) and ``_line``.
    """

    def __init__(self, lock: AnyLock) -> None:
        self._lock = lock
        self.step = 0
        self._line: deque[Waiter] = deque()

    def publish(self, step: int) -> None:
        """Publish a step and wake who waits. The caller holds the lock."""
        self.step = step
        wake_all(self._line)

    def cancel_closed(self) -> None:
        """End the waits of closed handles. The caller holds the lock."""
        cancel_closed(self._line, _CANCELLED)

    def wait(self, handle: Handle, step: int, deadline: Deadline) -> int:
        """Wait until a step is published, and return the published one."""
        has_waited = False
        while True:
            with self._lock:
                if self._has_come(handle, step, deadline, has_waited):
                    return self.step
                waiter = join_line(self._line, handle)
            wait_in_line(waiter, self._line, self._lock, deadline)
            has_waited = True

    async def wait_async(self, handle: Handle, step: int, deadline: Deadline) -> int:
        """Do the same as `wait` without a thread."""
        import asyncio

        loop, has_waited = asyncio.get_running_loop(), False
        while True:
            woken = asyncio.Event()
            waiter = Waiter(handle, functools.partial(loop.call_soon_threadsafe, woken.set))
            with self._lock:
                if self._has_come(handle, step, deadline, has_waited):
                    return self.step
                self._line.append(waiter)
            timer = loop.call_later(deadline.left(), woken.set)
            try:
                await woken.wait()
            finally:
                timer.cancel()
                with self._lock:
                    leave_line(self._line, waiter)
            waiter.raise_error()
            has_waited = True

    def _has_come(self, handle: Handle, step: int, deadline: Deadline, has_waited: bool) -> bool:
        """Tell whether a step is published; raise if the wait for it is over. The caller holds the lock."""
        published = self.step
        if handle.closed and not has_waited:
            raise ClosedError("this handle has been closed")
        if published >= step:  # also if the handle was closed right after that
            return True
        if handle.closed:
            raise CancelledError(_CANCELLED)
        if deadline.passed:
            raise DeadlineExceededError(
                f"wait_published: have step {published}, need step {step} after {deadline.timeout} s",
                have=published,
                need=step,
            )
        return False
