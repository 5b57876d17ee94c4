"""The state of a round and its queue of takes: the part of the state machine that decides which take is served.

No interruption leaves a transition half done. In the main thread, a signal handler can run and raise (Ctrl-C) after
any call of a C function and on entry to any Python function, even inside a ``with self._lock``; a finalizer can run
there in any thread. So each transition first prepares everything. From the line ``# Commit.`` on, its statements call
nothing and make no tuple, list, dict or slice, for which CPython 3.11 may collect garbage. A call of ``wake()`` comes
last.

* If an exception is raised, two things can be left to do: serving a queue whose head can now be served, and taking back
  an abandoned ticket. `_settle`, with which calls begin, does both.
* If the handler or finalizer calls the same round, the lock lets it in, as it is the same thread. Each commit changes
  ``_version``, and whoever was preparing another commit then starts again.
"""

from __future__ import annotations

import itertools
import threading
import weakref
from collections import deque

from gradquorum.core.errors import ClosedError, DeadlineExceededError, InvalidArgumentError, UnavailableError
from gradquorum.core.inputs.staleness import STRICT, AbstractStaleness
from gradquorum.core.rounds.arrivals import Arrivals
from gradquorum.core.rounds.budget import Budget
from gradquorum.core.rounds.dedup import Marks
from gradquorum.core.rounds.log import Log
from gradquorum.core.rounds.membership import Membership, Worker
from gradquorum.core.rounds.publication import Publication
from gradquorum.core.rounds.records import Batch, Forms, Prefix
from gradquorum.core.rounds.waiters import Handle, RLock, Ticket, check_may_wait, leave_line

__all__ = ["MAX_STEP", "Takes"]

MAX_STEP = 2**63 - 1


class Takes:
    """The state of a round and its takes. `Round` is the only class made from it, and adds all other calls.

    Guarded by ``_lock``: every attribute that is assigned outside ``__init__``. The public ones may be read
    without it, and ``abandoned`` may be appended to without it.

    It has slots because CPython 3.11 finds attributes and methods more slowly if an object has 30 attributes or more.
    """

    __slots__ = (
        "__weakref__",
        "_closed",
        "_compact_from_bytes",
        "_compaction",
        "_deferred",
        "_handles",
        "_in_flight",
        "_is_bounded",
        "_lock",
        "_marks",
        "_max_per_worker",
        "_membership",
        "_no_forms",
        "_num_orphaned",
        "_num_stale",
        "_num_stale_before",
        "_num_taken",
        "_open",
        "_queue",
        "_raises_nonfinite",
        "_serial",
        "_staleness",
        "_undelivered",
        "_version",
        "_weighs",
        "abandoned",
        "arrivals",
        "budget",
        "compact_above_bytes",
        "publication",
        "step",
    )

    def __init__(
        self,
        num_members: int,
        *,
        expected_workers: int | None = None,
        max_per_worker: int | None = None,
        max_bytes: int | None = None,
        block_when_full: bool = False,
        compact_from_bytes: int = 0,
        staleness: AbstractStaleness = STRICT,
        raise_nonfinite: bool = False,
    ) -> None:
        self._lock: RLock = threading.RLock()
        self._version = 0
        """Counts the commits."""
        self._no_forms: Forms = (None,) * num_members
        self._max_per_worker = max_per_worker
        self._is_bounded = max_bytes is not None
        """Whether there is a budget of memory."""
        self._compact_from_bytes = compact_from_bytes
        self._staleness = staleness
        self._weighs = staleness.weighs
        self._raises_nonfinite = raise_nonfinite

        self.step = 0
        self.publication = Publication(self._lock)
        self.budget = Budget(self._lock, max_bytes, block=block_when_full)
        self._membership = Membership(expected_workers, max_per_worker)
        self._marks: dict[Worker, Marks] = {}
        self.arrivals: Arrivals | None = None
        """The times at which gradients come, if somebody asked for them."""

        self._open = Log(self._no_forms)
        """The open round."""
        self._num_stale = 0
        """Gradients dropped as stale since the open round began."""
        self._num_stale_before = 0
        """Those before."""
        self._num_taken = 0
        """Gradients of the rounds that takes have detached."""
        self._deferred = Log(self._no_forms)
        """Late gradients that wait for the next round."""
        self._serial = 0
        """Counts the rounds that were detached or discarded."""
        self.compact_above_bytes = compact_from_bytes
        """Size of the log from which a compaction is worth a look."""
        self._compaction: weakref.ref[Prefix] | None = None

        # Takes
        self._queue: deque[Ticket] = deque()
        """The waiting ones, oldest first. Between calls the head cannot be served."""
        self._undelivered: list[Batch] = []
        """Rounds that were detached and whose take was cut off, oldest first."""
        self._in_flight: dict[Ticket, Batch] = {}
        """Rounds that a take is about to deliver."""
        self.abandoned: deque[Ticket] = deque()
        """Tickets of interrupted takes. To append one, a single C call, is all that such a take must still manage."""

        self._handles: weakref.WeakSet[Handle] = weakref.WeakSet()
        self._closed = False
        self._num_orphaned = 0
        """Gradients of rounds that came back after the close."""

    def _check_open(self, handle: Handle) -> None:
        if handle.closed:
            raise ClosedError("this handle has been closed; make a new accumulator or group to go on")

    @property
    def detached_bytes(self) -> int:
        """Memory of the rounds that are detached and not delivered. May be read without the lock."""
        return sum([batch.num_bytes for batch in [*self._undelivered, *self._in_flight.values()]])

    @property
    def held_bytes(self) -> int:
        """Memory of all gradients that have not been delivered. May be read without the lock."""
        return self._open.num_bytes + self._deferred.num_bytes + self.detached_bytes

    @property
    def num_in_flight(self) -> int:
        """The rounds that a take is about to deliver."""
        return len(self._in_flight)

    @property
    def num_undelivered(self) -> int:
        """The rounds that wait for a next take to deliver them."""
        with self._lock:
            self._settle()
            return len(self._undelivered)

    @property
    def serial(self) -> int:
        """The serial of the open round: how many were detached or discarded before it."""
        return self._serial

    @property
    def oldest_serial(self) -> int:
        """The serial of the oldest round whose gradients have been neither delivered nor discarded."""
        with self._lock:
            batches = [*self._undelivered, *self._in_flight.values()]
            return min([batch.serial for batch in batches], default=self._serial)

    def enqueue(self, ticket: Ticket) -> None:
        """Put a take in the queue; it may be served at once.

        Raises:
            InvalidArgumentError: it could never be served.
            ClosedError: the handle has been closed.
        """
        with self._lock:
            if self.abandoned or self._queue:
                self._settle()
            if ticket.handle.closed:
                self._check_open(ticket.handle)
            most = self._membership.most
            if most is not None and ticket.num_required > most:
                raise InvalidArgumentError(
                    f"num_required: expected at most expected_workers x max_per_worker = {most}, "
                    f"got {ticket.num_required}"
                )
            self._queue.append(ticket)  # a commit in itself
            self._serve()
            if self._queue:
                if ticket.wake is None and not ticket.decided:
                    ticket.prepare_to_wait()
                self.budget.look_again()  # perhaps no take can free memory any more

    def expire(self, ticket: Ticket) -> None:
        """End a take whose time is over, unless it has been decided."""
        with self._lock:
            self._settle()
            have, need = self._open.num_gradients, ticket.num_required
            error = DeadlineExceededError(
                f"take: have {have}, need {need} at step {self.step}; {self._num_stale} dropped as stale "
                f"since the round began{self._deferred_in_words()}{self._older_in_words(ticket)}",
                have=have,
                need=need,
                step=self.step,
                num_stale=self._num_stale,
            )
            self._remove(ticket, error)
            self._serve()

    def _deferred_in_words(self) -> str:
        waiting = len(self._deferred.contributions)
        return f", {waiting} deferred to the next one" if waiting else ""

    def _older_in_words(self, ticket: Ticket) -> str:
        older = itertools.takewhile(lambda other: other is not ticket, list(self._queue))
        needs = [other.num_required for other in older]
        return f"; older takes come first: {len(needs)}, of which the oldest needs {needs[0]}" if needs else ""

    def withdraw(self, ticket: Ticket, error: Exception | None = None) -> bool:
        """Take a ticket out of the queue, and decide it with the error if there is one; False if it was decided."""
        with self._lock:
            self._settle()
            withdrawn = self._remove(ticket, error)
            self._serve()
            return withdrawn

    def deliver(self, ticket: Ticket) -> None:
        """Record that a take returns its result. If this is interrupted, abandoning the ticket still takes it back."""
        with self._lock:
            # Commit.
            self._version += 1
            del self._in_flight[ticket]
            if self._is_bounded:
                self.budget.look_again()

    @property
    def is_entered(self) -> bool:
        """Whether this thread is in a call on this round, which a signal handler or finalizer has interrupted."""
        return bool(self._lock._is_owned())

    def check_may_wait(self) -> None:
        """Refuse to wait in a signal handler that interrupted a call on this round."""
        check_may_wait(self._lock)

    def settle(self) -> int:
        """Take back the rounds of abandoned tickets; return how many gradients were lost, as the round had closed."""
        with self._lock:
            self._settle()
            orphaned = self._num_orphaned
            self._num_orphaned = 0
        return orphaned

    def _settle(self) -> None:
        """Do what an exception may have left undone: abandoned tickets, then a servable queue."""
        while self.abandoned:
            ticket = self.abandoned[0]
            if ticket.batch is not None:
                self._take_back(ticket, ticket.batch)
            elif not self._remove(ticket) and self.abandoned and self.abandoned[0] is ticket:
                del self.abandoned[0]
        if self._queue:
            self._serve()

    def _take_back(self, ticket: Ticket, batch: Batch) -> None:
        """Keep the round of an abandoned ticket for the next take, in front of newer ones."""
        version = self._version
        older = sum(other.serial < batch.serial for other in self._undelivered)
        place, kept = slice(older, older), (batch,)
        if version != self._version or ticket.batch is None:
            return
        # Commit.
        self._version += 1
        del self.abandoned[0]
        ticket.batch = None
        if ticket in self._in_flight:  # else `deliver` was interrupted at its end
            del self._in_flight[ticket]
        if self._closed:
            self._num_orphaned += batch.num_gradients
        else:
            self._undelivered[place] = kept

    def _remove(self, ticket: Ticket, error: Exception | None = None) -> bool:
        """Take a ticket out of the queue and, with an error, end its wait; False if it is not there."""
        self._version += 1
        return leave_line(self._queue, ticket, error)

    def _serve(self) -> None:
        """Serve the oldest takes as long as that is possible, and end those that never can be."""
        while self._queue:
            version, ticket = self._version, self._queue[0]
            if self._undelivered:
                batch = self._undelivered[0]
                # Commit.
                self._version += 1
                del self._undelivered[0], self._queue[0]
                self._in_flight[ticket] = batch
                ticket.batch = batch
                if ticket.wake is not None:
                    ticket.wake()
            elif self._open.num_gradients >= ticket.num_required:
                self._detach_for(ticket, version)
            elif not self._end_hopeless():
                return

    def _detach_for(self, ticket: Ticket, version: int) -> None:
        """Detach the round, or an exact part of it, for the head of the queue, and advance the step.

        Args:
            ticket: the head of the queue, which can be served,
            version: of the round when that was found out; if it has changed, nothing happens.
        """
        if self.step == MAX_STEP:
            error = InvalidArgumentError(f"global_step is {MAX_STEP}: a take would pass int64; set_global_step first")
            self._remove(ticket, error)
            return
        taken, rest, late = self._open, Log(self._no_forms), self._deferred
        if ticket.exact:
            taken, rest = taken.split(ticket.num_required, self._no_forms)
        batch = Batch(
            taken.contributions,
            taken.forms,
            taken.num_gradients,
            taken.num_bytes,
            self.step,
            self._serial,
            taken.by_worker,
        )
        if late.contributions:
            rest, late = rest.followed_by(late, self._max_per_worker, self._no_forms)
        if version != self._version:
            return  # `_serve` looks again
        # Commit.
        self._version += 1
        self._open, self._deferred = rest, late
        self._num_stale_before += self._num_stale
        self._num_stale = 0
        self._num_taken += batch.num_gradients
        self._serial += 1
        self.compact_above_bytes = self._compact_from_bytes
        self.step += 1
        del self._queue[0]
        self._in_flight[ticket] = batch
        ticket.batch = batch
        if ticket.wake is not None:
            ticket.wake()
        if self.arrivals is not None:
            self.arrivals.begin(self.step, self._open.num_gradients)
        if self._is_bounded:
            self.budget.look_again()  # what waits for room may be late now, and need none

    def _end_hopeless(self) -> bool:
        """End the takes that the live workers cannot satisfy; True if there were any."""
        ended = False
        num_deferred = len(self._deferred.contributions)
        fresh = self._membership.capacity(self._deferred.by_worker)
        now, have = self._membership.capacity(self._open.by_worker), self._open.num_gradients
        if fresh is None or now is None:
            return False
        for ticket in list(self._queue):
            is_head = bool(self._queue) and self._queue[0] is ticket
            # One further back gets this round if those before it end, else a later one.
            possible = have + now if is_head else max(have + now, fresh + num_deferred)
            if ticket.num_required <= possible:
                continue
            live, left = self._membership.num_live, self._membership.left
            error = UnavailableError(
                f"take: {live} workers live, {ticket.num_required} gradients needed, {possible} can come at "
                f"most ({have} are here); left: {self._membership.left_in_words}",
                live=live,
                needed=ticket.num_required,
                left=left,
            )
            ended = self._remove(ticket, error) or ended
        return ended
