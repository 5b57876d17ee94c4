"""Helpers for waiting on an accumulator: futures, results for coroutines, and warnings about long waits."""

from __future__ import annotations

import concurrent.futures
import contextlib
import logging
import time
from collections.abc import Callable, Iterator
from typing import TYPE_CHECKING, Any, TypeVar

from gradquorum.core.rounds.quorum import Quorum
from gradquorum.core.rounds.records import WaitStats
from gradquorum.core.rounds.stalls import describe_progress
from gradquorum.core.rounds.state import AccumulatorState
from gradquorum.core.system.clock import monotonic
from gradquorum.core.system.locks import Condition

if TYPE_CHECKING:
    import asyncio

T = TypeVar("T")

FIRST_LOG_SECONDS = 60.0
"""How long a take waits before it first logs a warning."""
NEXT_LOG_SECONDS = 600.0
"""The interval between later warnings."""

_HAND_OUT_SECONDS = 1e-3
"""The polling interval of `TakeFuture.wait_until_handed_out`."""

_logger = logging.getLogger("gradquorum")


class LongWait:
    """The logging schedule of a wait that started at the time `since`, or else now."""

    __slots__ = ("_since", "log_at")

    def __init__(self, since: float | None = None) -> None:
        self._since = monotonic() if since is None else since
        self.log_at = self._since + FIRST_LOG_SECONDS
        """When the next warning is due, on the monotonic clock."""

    @property
    def seconds(self) -> float:
        """The duration of the wait so far."""
        return monotonic() - self._since

    @property
    def log_after(self) -> float:
        """The seconds until the next warning is due, or 0 if it is due now."""
        return max(self.log_at - monotonic(), 0.0)

    def is_due(self) -> bool:
        """Return whether a warning is due. If so, schedule the next one `NEXT_LOG_SECONDS` later."""
        if self.log_after:
            return False
        self.log_at += NEXT_LOG_SECONDS
        return True


class BackgroundFuture(concurrent.futures.Future[T]):
    """A future that one of our background threads resolves. No exception from a user's callback ends that thread."""

    def __init__(self) -> None:
        super().__init__()
        # Ctrl-C can leave the base class's `threading.Condition` locked, which would hang the background thread.
        # Our `Condition` is safe against Ctrl-C.
        self._condition: Any = Condition()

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


class TakeFuture(BackgroundFuture[T]):
    """The future returned by `submit_take`, which is the non-blocking form of `take_grad`.

    It can be canceled only while its take is still waiting for a round.
    """

    def __init__(self, withdraw: Callable[[], bool]) -> None:
        """Create the future. `cancel` calls `withdraw`, which returns whether it removed the take from the queue."""
        super().__init__()
        self.withdraw = withdraw
        self.is_handed_out: bool | None = None
        """Whether `submit_take` returned this future to its caller, or None while that is unknown.

        `submit_take` sets it to True just before it returns, and to False if it ends with an exception such as Ctrl-C.
        """

    def cancel(self) -> bool:
        if not self.done() and self.withdraw():
            self.end()
        return self.cancelled()

    def end(self) -> None:
        """Mark the future as canceled after its take has left the queue. This is idempotent."""
        if super().cancel():
            with self._condition:  # Several threads may cancel at once.
                self._condition.notify_all()  # Ctrl-C may have stopped an earlier `cancel` before it woke the waiters.
                if self._state == "CANCELLED":
                    self.set_running_or_notify_cancel()

    def wait_until_handed_out(self) -> bool:
        """Wait until `is_handed_out` is known, and return it.

        If it is False, nobody holds this future, so the round must go to the next take.
        """
        while self.is_handed_out is None:
            time.sleep(_HAND_OUT_SECONDS)
        return self.is_handed_out


async def outcome_of(arrived: asyncio.Future[T]) -> T:
    """Await a future that `try_to_resolve` resolves, and return its result or raise its error.

    The future holds `[result]` or `[result, error]`. The error is popped from that list to avoid a reference cycle
    through its traceback. The cycle would keep the caller's frames alive until the garbage collector runs.
    """
    outcome: Any = await arrived
    if len(outcome) == 2:
        raise outcome.pop()
    result: T = outcome[0]
    return result


def try_to_resolve(loop: Any, arrived: Any, result: Any, error: BaseException | None) -> bool:
    """Pass a result or an error to a coroutine that awaits `outcome_of`. Return False if its loop is closed.

    Any thread may call this. A canceled future stays canceled.
    """
    try:
        loop.call_soon_threadsafe(_resolve, arrived, result, error)
    except RuntimeError:  # The loop is closed, so nothing awaits the future.
        return False
    return True


def _resolve(arrived: Any, result: Any, error: BaseException | None) -> None:
    if not arrived.done():  # The future may have been canceled.
        arrived.set_result([result] if error is None else [result, error])


def log_waiting(explain: Callable[[], tuple[WaitStats, str]], num_required: Quorum, wait: LongWait) -> None:
    """Log how long a take has waited, and why.

    `explain` returns the result of `ExplainStall`. An error there or in a user's log handler does not end the take.
    """
    with contextlib.suppress(Exception):
        stats, explanation = explain()
        progress = describe_progress(stats, num_required)
        _logger.warning("a take request has waited %.0f s: %s%s", wait.seconds, progress, explanation)


def reclaim_abandoned(state: AccumulatorState) -> None:
    """Put the gradients of interrupted takes back into the accumulator. If it is closed, warn that they are lost."""
    orphaned = state.reclaim_abandoned()
    if orphaned:
        _logger.warning(
            "%d gradients were discarded: their take request was interrupted after the accumulator closed", orphaned
        )
