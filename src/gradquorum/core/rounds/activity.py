"""The counts and times that a round keeps for monitoring. `stats.py` turns them into figures.

Recording is on the path of every apply and take, so it only reads the clock and appends. It follows a commit and is no
part of it: a Ctrl-C at that instant can cost one record, but never a gradient. All times are on the monotonic clock of
the round's host.
"""

from __future__ import annotations

from collections import deque

from msgspec import Struct
from msgspec.structs import replace

from gradquorum.core.rounds.arrivals import Arrivals
from gradquorum.core.rounds.membership import Worker
from gradquorum.core.system.clock import monotonic
from gradquorum.core.values.receipts import STATUSES, ApplyStatus
from gradquorum.core.values.text import to_worker

MAX_WORKERS = 4096
"""With more names, the half that has been silent for longest is forgotten. The totals still include it."""
RECENT_GRADIENTS = 64
"""Of each worker."""
RECENT_STEPS = 128
_MAX_TAKES = 2 * RECENT_STEPS
_NO_COUNTS = {status.value: 0 for status in STATUSES}

Event = tuple[float | None, float, str]
"""One gradient: when its step began (None if that is forgotten), when it arrived, and the value of its status."""


class TakeTimes(Struct, array_like=True, gc=False):
    """The phases of one step: its take was called, got its quorum and was delivered; the next step was published."""

    step: int
    called: float
    detached: float
    delivered: float | None = None
    published: float | None = None


class Totals(Struct, array_like=True, frozen=True, gc=False):
    """A number of takes, and the seconds of their phases."""

    num_takes: int = 0
    wait: float = 0.0
    merge: float = 0.0
    update: float = 0.0

    def plus(self, takes: list[TakeTimes]) -> Totals:
        """Return the totals with these takes, too."""
        wait, merge, update = self.wait, self.merge, self.update
        for times in takes:
            wait += times.detached - times.called
            if times.delivered is not None:
                merge += times.delivered - times.detached
                if times.published is not None and times.published > times.delivered:
                    update += times.published - times.delivered
        return Totals(self.num_takes + len(takes), wait, merge, update)


class WorkerRecord(Struct, array_like=True, gc=False):
    """A copy of one worker's history."""

    name: bytes
    """As `to_worker` encodes it."""
    counts: dict[str, int]
    joined: float | None
    events: list[Event]
    is_live: bool


class Recording(Struct, array_like=True, gc=False):
    """A copy of a round's activity, in a form that every target can send."""

    now: float
    is_waiting: bool
    """Whether a take waits for gradients."""
    counts: dict[str, int]
    """Gradients of workers that are unnamed or forgotten, by the value of their status."""
    workers: list[WorkerRecord]
    """In the order in which they appeared."""
    starts: list[float]
    """When the recent steps began, in any order."""
    takes: list[TakeTimes]
    """The recent ones, oldest first."""
    totals: Totals
    """Of all takes."""


class _History:
    __slots__ = ("counts", "events", "joined", "step")

    def __init__(self) -> None:
        self.counts = _NO_COUNTS.copy()
        self.events: deque[Event] = deque(maxlen=RECENT_GRADIENTS)
        self.joined: float | None = None
        """When it joined last; None if it came with its first gradient."""
        self.step: int | None = None
        """The round's step when its last gradient was judged."""

    def last_seen(self) -> float:
        return self.events[-1][1] if self.events else self.joined or 0.0


class Activity:
    """The activity of one round, in bounded memory. Guarded by the lock of that round.

    A step begins when it is published; until then, and in programs that never publish, when the round reached it.
    """

    __slots__ = (
        "_expired_seconds", "_forgotten", "_histories", "_older", "_published_step", "_starts", "_takes", "arrivals",
    )  # fmt: skip

    def __init__(self) -> None:
        self.arrivals: Arrivals | None = None
        """The arrival times of whole rounds, if somebody asked for them."""
        self._histories: dict[Worker | None, _History] = {}
        self._forgotten = _NO_COUNTS.copy()
        self._starts = [(0, monotonic())] * RECENT_STEPS
        """A step and when it began, at the index ``step % RECENT_STEPS``."""
        self._published_step: int | None = None
        self._takes: list[TakeTimes] = []
        """The recent ones, oldest first."""
        self._older = Totals()
        """The takes before those. Adding them up in batches costs less than doing so in each take."""
        self._expired_seconds = 0.0
        """The waits of the takes that timed out since the last quorum. They belong to the step that is open."""

    # Workers

    def joined(self, worker: Worker) -> None:
        """Record a worker that may not have sent anything yet."""
        history = self._histories.get(worker) or self._add(worker)
        history.joined = monotonic()

    def judged(self, worker: Worker | None, status: ApplyStatus, step: int, lag: int | None) -> None:
        """Record a gradient that was judged at a step, and was so many steps late; None if it named no step."""
        try:
            history = self._histories[worker]
        except KeyError:
            history = self._add(worker)
        if lag is None:  # it is taken to be of the step after the one in which its worker was last heard from
            lag = 0 if worker is None or history.step is None else max(step - history.step - 1, 0)
        history.step = step
        value, local_step = status._value_, step - lag  # `value` is a slow property, and so is the hash of a status
        history.counts[value] += 1
        known, start = self._starts[local_step % RECENT_STEPS]
        history.events.append((start if known == local_step else None, monotonic(), value))
        if self.arrivals is not None and (status is ApplyStatus.ACCEPTED or status is ApplyStatus.STALE):
            self.arrivals.record(step if status is ApplyStatus.ACCEPTED else local_step)

    def _add(self, worker: Worker | None) -> _History:
        if len(self._histories) >= MAX_WORKERS:
            histories = self._histories.copy()
            for name in sorted(histories, key=lambda name: histories[name].last_seen())[: MAX_WORKERS // 2]:
                if self._histories.pop(name, None) is not None:
                    for value, count in histories[name].counts.items():
                        self._forgotten[value] += count
        return self._histories.setdefault(worker, _History())

    # Steps

    def expired(self, called: float) -> None:
        """Record that a take has timed out."""
        self._expired_seconds += monotonic() - called

    def detached(self, step: int, called: float, num_here: int) -> TakeTimes:
        """Record that a take has got the round of a step, and that the next begins with so many gradients."""
        now, takes, following = monotonic(), self._takes, step + 1
        times = TakeTimes(step, called - self._expired_seconds, now)
        self._expired_seconds = 0.0
        self._starts[following % RECENT_STEPS] = following, now
        takes.append(times)
        if len(takes) > _MAX_TAKES:
            self._takes, self._older = takes[-RECENT_STEPS:], self._older.plus(takes[:-RECENT_STEPS])
        if self.arrivals is not None:
            self.arrivals.begin(following, num_here)
        return times

    def published(self, step: int) -> None:
        """Record the publication of a step. If it follows the last take, that ends an update."""
        if step != self._published_step:
            self._published_step, now = step, monotonic()
            self._starts[step % RECENT_STEPS] = step, now
            if self._takes and (times := self._takes[-1]).step == step - 1 and times.published is None:
                times.published = now

    def updated(self, step: int) -> None:
        """Record the end of an update that went on after its step was published, as on Ray."""
        now, times = monotonic(), self._takes[-1] if self._takes else None
        if times is not None and times.published is not None and step == times.step + 1:
            times.published, self._starts[step % RECENT_STEPS] = now, (step, now)

    def restarted(self, step: int, num_here: int) -> None:
        """Record that a step begins anew, with so many gradients: it was set, restored or emptied."""
        self._starts[step % RECENT_STEPS] = step, monotonic()
        if self.arrivals is not None:
            self.arrivals.restart(step, num_here)

    def copy(self, members: dict[Worker, bool], is_waiting: bool) -> Recording:
        """Return all that is recorded, given which workers are live and whether a take waits."""
        counts, workers = self._forgotten.copy(), []
        for name, history in self._histories.copy().items():
            if name is None:
                counts = {value: count + history.counts[value] for value, count in counts.items()}
            else:
                copies = history.counts.copy(), history.joined, list(history.events)
                workers.append(WorkerRecord(to_worker(name), *copies, members.get(name, False)))
        starts = [start for _, start in self._starts]
        older, takes = self._older, [replace(times) for times in self._takes.copy()]
        return Recording(monotonic(), is_waiting, counts, workers, starts, takes[-RECENT_STEPS:], older.plus(takes))
