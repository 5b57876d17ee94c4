"""A take that nobody blocks on, in this process: its merge runs in the library's background threads."""

from __future__ import annotations

from collections.abc import Callable
from typing import Generic, TypeVar

from gradquorum.core.host.host import RoundHost
from gradquorum.core.rounds.records import Merged
from gradquorum.core.rounds.waiters import Ticket
from gradquorum.core.system.background import Timer, background
from gradquorum.core.system.clock import Deadline, monotonic
from gradquorum.targets.futures import LongWait, log_waiting

T = TypeVar("T")

_POLL_SECONDS = 5.0
"""How often a take looks whether anybody can still wait for it."""

Finish = Callable[[Ticket, T | None, BaseException | None], None]
"""Gets the ticket with the result, or with the error that ended the take."""


class Withdrawn(Exception):
    """The take was cancelled. So a thread hears of it even if Ctrl-C cuts off who cancels."""


class BackgroundTake(Generic[T]):
    """A take whose merge runs in the background: called there when its ticket is decided."""

    def __init__(
        self,
        host: RoundHost,
        build: Callable[[Merged], T],
        finish: Finish[T],
        is_orphan: Callable[[], bool] | None = None,
    ) -> None:
        self._host = host
        self._work: tuple[Callable[[Merged], T], Finish[T]] | None = (build, finish)
        """None when the take has ended."""
        self.is_orphan = is_orphan
        """Tells whether nobody can wait for it any more."""
        self.ticket: Ticket | None = None
        """Until the take has ended."""
        self._timer: Timer | None = None
        self._wait = LongWait()

    def start(self, ticket: Ticket, deadline: Deadline) -> None:
        """Queue the ticket, then watch its deadline."""
        background.start()
        self.ticket = ticket
        self._host.round.enqueue(ticket)
        self._watch(deadline)

    def withdraw(self, ticket: Ticket) -> bool:
        """Take the ticket out of the queue; False if it has been decided already. This runs then, as after any end."""
        return self._host.round.withdraw(ticket, Withdrawn())

    def stop(self) -> None:
        """Forget the take: it has ended, and what waited for it may be freed."""
        self.ticket = self._work = None
        self._host.coroutines.discard(self)
        if self._timer is not None:
            background.cancel(self._timer)

    def _watch(self, deadline: Deadline) -> None:
        look_at = float("inf") if self.is_orphan is None else monotonic() + _POLL_SECONDS
        self._timer = background.call_at(min(deadline.at, self._wait.log_at, look_at), lambda: self._on_time(deadline))
        if self.ticket is None:  # it ended meanwhile, before there was a timer to cancel
            background.cancel(self._timer)

    def _on_time(self, deadline: Deadline) -> None:
        ticket = self.ticket
        if ticket is None or ticket.decided:
            return
        if deadline.passed:
            self._host.round.expire(ticket)
            return
        if self.is_orphan is not None and self.is_orphan():
            self.withdraw(ticket)  # else those behind it might wait for ever
            return
        if self._wait.is_due():
            log_waiting(self._host.round.wait_stats, ticket.num_required, self._wait)
        self._watch(deadline)

    def __call__(self) -> None:
        ticket, work = self.ticket, self._work
        if ticket is None or work is None:
            return
        build, finish = work
        if self._timer is not None:
            background.cancel(self._timer)
        try:
            ticket.raise_error()
            assert ticket.batch is not None
            result = build(self._host.merge(ticket.batch))
        except BaseException as error:
            finish(ticket, None, error)
        else:
            finish(ticket, result, None)
        finally:
            del ticket, work, build, finish  # an error's traceback keeps this frame alive
