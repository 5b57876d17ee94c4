"""The non-blocking forms of `take_grad` (`submit_take` and `take_async`), for an accumulator in this process.

Once enough gradients have arrived, a background thread merges them.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Generic, TypeVar

from gradquorum.core.accumulator.control import ExplainStall
from gradquorum.core.accumulator.core import AccumulatorCore
from gradquorum.core.rounds.records import Merged
from gradquorum.core.rounds.stalls import expire
from gradquorum.core.rounds.waiters import QueuedTake
from gradquorum.core.system.background import Timer, background
from gradquorum.core.system.clock import Deadline, monotonic
from gradquorum.targets.futures import LongWait, log_waiting

T = TypeVar("T")

_POLL_SECONDS = 5.0
"""How often `take_async` checks whether its caller is gone, that is, whether its event loop has been closed."""

Finish = Callable[[QueuedTake, T | None, BaseException | None], None]
"""The callback that ends a take. It receives the take, and either the result or the error."""


class Withdrawn(Exception):
    """The error that is set on a take when it is canceled.

    Setting this error wakes a background thread, which finishes the cancellation. So the take ends even if Ctrl-C
    interrupts the thread that requested the cancellation.
    """


class BackgroundTake(Generic[T]):
    """A non-blocking take. A background thread calls this object when `take` has gradients or an error."""

    def __init__(
        self,
        core: AccumulatorCore,
        build: Callable[[Merged], T],
        finish: Finish[T],
        is_orphan: Callable[[], bool] | None = None,
    ) -> None:
        self._core = core
        self._callers_streams = core.callers_streams()
        self._work: tuple[Callable[[Merged], T], Finish[T]] | None = (build, finish)
        """The two callbacks, or None after the take has ended. `build` converts merged gradients into the result."""
        self.is_orphan = is_orphan
        """A function that returns whether the take's caller is gone."""
        self.take: QueuedTake | None = None
        """The take's entry in the queue of waiting takes, or None after the take has ended."""
        self._timer: Timer | None = None
        self._wait = LongWait()
        """Tracks when to log the next message about a long wait."""

    def start(self, take: QueuedTake, deadline: Deadline) -> None:
        """Queue the take, and start a timer for its deadline."""
        background.start()
        self.take = take
        self._core.state.enqueue(take)
        self._watch(deadline)

    def withdraw(self, take: QueuedTake) -> bool:
        """Dequeue the take and fail it with `Withdrawn`. Return False if it already has gradients or an error."""
        return self._core.state.withdraw(take, Withdrawn())

    def stop(self) -> None:
        """Drop the references of a take that has ended."""
        self.take = self._work = None
        self._core.coroutines.discard(self)
        if self._timer is not None:
            background.cancel(self._timer)

    def _watch(self, deadline: Deadline) -> None:
        """Schedule `_on_time` for the earliest of the deadline, the next log message and the next `is_orphan` check."""
        poll_at = float("inf") if self.is_orphan is None else monotonic() + _POLL_SECONDS
        self._timer = background.call_at(min(deadline.at, self._wait.log_at, poll_at), lambda: self._on_time(deadline))
        if self.take is None:  # The take ended before there was a timer to cancel.
            background.cancel(self._timer)

    def _on_time(self, deadline: Deadline) -> None:
        """End the take if its deadline has passed or its caller is gone. Otherwise, log if due and keep waiting."""
        take = self.take
        if take is None or take.decided:
            return
        if deadline.passed:
            expire(self._core.state, take)
            return
        if self.is_orphan is not None and self.is_orphan():
            self.withdraw(take)  # Otherwise the takes queued behind it might wait forever.
            return
        if self._wait.is_due():
            log_waiting(lambda: ExplainStall().run(self._core.state, take.handle), take.num_required, self._wait)
        self._watch(deadline)

    def __call__(self) -> None:
        """Merge the take's gradients, and pass the result or the error to `finish`."""
        take, work = self.take, self._work
        if take is None or work is None:
            return
        build, finish = work
        if self._timer is not None:
            background.cancel(self._timer)
        try:
            take.raise_error()
            assert take.round is not None
            with self._callers_streams:
                result = build(self._core.merge(take.round))
        except BaseException as error:
            finish(take, None, error)
        else:
            finish(take, result, None)
        finally:
            # An error's traceback keeps this frame alive, and the frame must not keep the gradients alive.
            del take, work, build, finish
