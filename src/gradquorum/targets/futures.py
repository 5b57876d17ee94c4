"""Futures, coroutine results and wait logging for the takes of all targets."""

from __future__ import annotations

import concurrent.futures
import contextlib
import logging
import time
from collections.abc import Callable, Iterator
from typing import TYPE_CHECKING, Any, TypeVar

from gradquorum.core.rounds.round import Round
from gradquorum.core.system.clock import monotonic
from gradquorum.core.system.locks import Condition

if TYPE_CHECKING:
    import asyncio

T = TypeVar("T")

FIRST_LOG_SECONDS = 60.0
"""A wait is first logged after so long."""
NEXT_LOG_SECONDS = 600.0
"""Interval between its later log lines."""

_HAND_OUT_SECONDS = 1e-3

_logger = logging.getLogger("gradquorum")


class LongWait:
    """The logging schedule of a wait that begins now."""

    __slots__ = ("_since", "log_at")

    def __init__(self) -> None:
        self._since = monotonic()
        self.log_at = self._since + FIRST_LOG_SECONDS
        """On the monotonic clock."""

    @property
    def seconds(self) -> float:
        """How long it has lasted."""
        return monotonic() - self._since

    @property
    def log_after(self) -> float:
        """Seconds from now to the next line of the log, 0 if it is due."""
        return max(self.log_at - monotonic(), 0.0)

    def is_due(self) -> bool:
        """Tell whether to log the wait now. Then the next line is due `NEXT_LOG_SECONDS` later."""
        if self.log_after:
            return False
        self.log_at += NEXT_LOG_SECONDS
        return True


class SteadyFuture(concurrent.futures.Future[T]):
    """A future that is resolved by a library thread, which must survive whatever a user's callback raises."""

    def __init__(self) -> None:
        super().__init__()
        self._condition: Any = Condition()  # Ctrl-C can leave that of the base class held, and that thread would hang

    def set_result(self, result: T) -> None:
        with _logging_errors():
            super().set_result(result)

    def set_exception(self, exception: BaseException | None) -> None:
        with _logging_errors():
            super().set_exception(exception)


@contextlib.contextmanager
def _logging_errors() -> Iterator[None]:
    """Log the exceptions that `Future` lets escape from callbacks, such as SystemExit."""
    try:
        yield
    except BaseException:
        _logger.exception("a callback of a future failed")


class TakeFuture(SteadyFuture[T]):
    """The future of `submit_take`. Its `cancel` works until the round is detached."""

    def __init__(self, withdraw: Callable[[], bool]) -> None:
        """Make a future. `cancel` calls `withdraw`, which returns whether it removed the take from the queue."""
        super().__init__()
        self.withdraw = withdraw
        self.is_handed_out: bool | None = None
        """Whether the caller of `submit_take` has this future; None until that is decided. `submit_take` assigns True
        right before it returns, and False if an exception, such as Ctrl-C, ends it instead."""

    def cancel(self) -> bool:
        if not self.done() and self.withdraw():
            self.end()
        return self.cancelled()

    def end(self) -> None:
        """Mark the future cancelled once its take has left the queue. Idempotent."""
        if super().cancel():
            with self._condition:  # several threads may cancel at once, and Ctrl-C may have interrupted another
                self._condition.notify_all()
                if self._state == "CANCELLED":
                    self.set_running_or_notify_cancel()

    def wait_until_handed_out(self) -> bool:
        """Wait until it is decided whether the caller has this future. Only if so may its round count as delivered."""
        while self.is_handed_out is None:
            time.sleep(_HAND_OUT_SECONDS)
        return self.is_handed_out


async def outcome_of(arrived: asyncio.Future[T]) -> T:
    """Await a future that `try_to_resolve` resolves: return the result or raise the error.

    The future does not keep the error. Its traceback refers to frames that refer to the future: they, and all that the
    caller has, would live until the garbage collector runs.
    """
    outcome: Any = await arrived
    if len(outcome) == 2:
        raise outcome.pop()
    result: T = outcome[0]
    return result


def try_to_resolve(loop: Any, arrived: Any, result: Any, error: BaseException | None) -> bool:
    """Give a coroutine that awaits `outcome_of` a result or an error, from any thread; False if its loop is closed.

    A future that was cancelled stays so.
    """
    try:
        loop.call_soon_threadsafe(_resolve, arrived, result, error)
    except RuntimeError:  # the loop is closed: nobody waits any more
        return False
    return True


def _resolve(arrived: Any, result: Any, error: BaseException | None) -> None:
    if not arrived.done():  # else it was cancelled
        arrived.set_result([result] if error is None else [result, error])


def log_waiting(get_stats: Callable[[], Any], num_required: int, wait: LongWait) -> None:
    """Log how long a take has waited, and for what.

    `get_stats` returns a `WaitStats`. An error in it, or in a user's log handler, does not end the take.
    """
    with contextlib.suppress(Exception):
        wait_stats = get_stats()
        _logger.warning(
            "a take has waited %.0f s: have %d, need %d at step %d; %d dropped as stale since the round began",
            wait.seconds,
            wait_stats.have,
            num_required,
            wait_stats.step,
            wait_stats.num_stale,
        )


def reclaim_abandoned(round_: Round) -> None:
    """Roll back abandoned takes, and log the gradients that are lost because the round had closed."""
    orphaned = round_.reclaim_abandoned()
    if orphaned:
        _logger.warning("%d gradients were discarded: their take was cut off after the accumulator closed", orphaned)
