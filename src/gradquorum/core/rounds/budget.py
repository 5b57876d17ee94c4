"""The accumulator's memory budget (`max_bytes`), and the `apply_grad` calls that wait for memory.

Gradients hold memory until a take has returned their mean. With ``on_full="block"``, an apply whose gradient does not
fit waits until a take frees enough memory.
"""

from __future__ import annotations

from collections import deque

from gradquorum.core.errors import DeadlineExceededError, ResourceExhaustedError
from gradquorum.core.rounds.waiters import Handle, Waiter, cancel_closed, join_queue, wait_in_queue, wake_all
from gradquorum.core.system.clock import Deadline
from gradquorum.core.system.locks import AnyLock


class Budget:
    """The memory budget of one accumulator. The accumulator counts the bytes in use, and passes in its own lock.

    ``_line`` is the queue of waiting applies, and is guarded by ``_lock``. Each entry of the queue is a `Waiter`.
    """

    def __init__(self, lock: AnyLock, max_bytes: int | None, *, block: bool) -> None:
        self._lock = lock
        self._max_bytes = max_bytes
        self._block = block
        self._line: deque[Waiter] = deque()

    def has_room(self, num_bytes: int, held_bytes: int) -> bool:
        """Return whether `num_bytes` more bytes fit in the budget."""
        return self._max_bytes is None or held_bytes + num_bytes <= self._max_bytes

    def notify_waiters(self) -> None:
        """Wake the waiting applies, so that each checks the budget again. The caller holds the lock."""
        if self._line:
            wake_all(self._line)

    def cancel_closed(self) -> None:
        """Cancel the waiting applies of closed handles. The caller holds the lock."""
        cancel_closed(self._line, "apply was cancelled while it waited for memory")

    def enqueue(self, handle: Handle, num_bytes: int, held_bytes: int, deadline: Deadline, stuck: str | None) -> Waiter:
        """Queue an apply that needs memory, and return its waiter. The caller holds the lock.

        Args:
            handle: the handle of the object on which `apply_grad` was called.
            num_bytes: the bytes that the gradient needs.
            held_bytes: the bytes that the accumulator holds.
            deadline: the deadline of the apply.
            stuck: the reason why `take_grad` cannot free any memory, or None if waiting may help.

        Raises:
            ResourceExhaustedError: `on_full` is not "block", or no take can free enough memory.
            DeadlineExceededError: the deadline has passed.
        """
        assert self._max_bytes is not None
        why = rejection_reason(num_bytes, self._max_bytes, block=self._block, stuck=stuck)
        usage = f"{held_bytes} of max_bytes={self._max_bytes} bytes are held"
        check_may_wait(why, deadline, usage, needed_bytes=num_bytes, held_bytes=held_bytes, max_bytes=self._max_bytes)
        return self.add_waiter(handle)

    def add_waiter(self, handle: Handle) -> Waiter:
        """Queue and return a waiter, without the checks that `enqueue` makes. The caller holds the lock."""
        return join_queue(self._line, handle)

    def end_wait(self, deadline: Deadline) -> None:
        """Expire the deadline of a waiting apply, so that the apply times out now."""
        with self._lock:
            deadline.at = 0.0
            self.notify_waiters()

    def wait(self, waiter: Waiter, deadline: Deadline) -> None:
        """Wait until woken or until the deadline. The caller must then check the budget again.

        Raises:
            CancelledError: the handle was closed meanwhile.
        """
        wait_in_queue(waiter, self._line, self._lock, deadline.left())


def rejection_reason(num_bytes: int, max_bytes: int, *, block: bool, stuck: str | None = None) -> str | None:
    """Return why a gradient that does not fit must fail instead of waiting, or None if it may wait.

    `stuck` is the reason why no take can free memory, or None.
    """
    if num_bytes > max_bytes:
        return "the gradient alone exceeds max_bytes"
    if not block:
        return "call take_grad first, or use on_full='block'"
    return None if stuck is None else f"take_grad cannot free memory: {stuck}"


def check_may_wait(
    why: str | None, deadline: Deadline, usage: str, *, needed_bytes: int, held_bytes: int, max_bytes: int
) -> None:
    """Raise unless a gradient that does not fit may keep waiting. `usage` describes how full the budget is.

    Raises:
        ResourceExhaustedError: `why`, a result of `rejection_reason`, is not None.
        DeadlineExceededError: the deadline has passed.
    """
    figures = f"{usage} and the gradient needs {needed_bytes}"
    if why is not None:
        raise ResourceExhaustedError(
            f"no room for the gradient: {figures}; {why}",
            needed_bytes=needed_bytes,
            held_bytes=held_bytes,
            max_bytes=max_bytes,
        )
    if deadline.passed:
        raise DeadlineExceededError(
            f"apply: timed out after {deadline.timeout} s waiting for memory: {figures}",
            have=held_bytes,
            need=needed_bytes,
        )
