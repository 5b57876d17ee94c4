"""The counters and timestamps that an accumulator records for monitoring. `stats.py` computes statistics from them.

To stay cheap, `Activity` only reads the clock and appends. `AccumulatorState` changes its own state first and records
afterwards, so Ctrl-C in between can lose one record, but never a gradient. All timestamps come from the monotonic clock
of the process that hosts the accumulator.
"""

from __future__ import annotations

from collections import deque

from msgspec import Struct
from msgspec.structs import replace

from gradquorum.core.rounds.arrivals import Arrivals
from gradquorum.core.rounds.membership import Worker
from gradquorum.core.system.clock import monotonic
from gradquorum.core.system.locks import AnyLock
from gradquorum.core.values.receipts import STATUSES, ApplyStatus
from gradquorum.core.values.text import to_worker

MAX_WORKERS = 4096
"""The maximum number of workers that are tracked by name.

At this limit, the least recently seen half of the workers is evicted. Their gradients still count in the totals.
"""
RECENT_GRADIENTS = 64
"""The number of recent gradients recorded for each worker."""
RECENT_STEPS = 128
_MAX_TAKES = 2 * RECENT_STEPS
_ACCEPTED = ApplyStatus.ACCEPTED  # Looking up a member on its enum class is slow.
_NO_COUNTS = {status.value: 0 for status in STATUSES}

Event = tuple[float | None, float, str]
"""One gradient's record: the start time of its step, its arrival time, and its `ApplyStatus` value.

The start time is None unless the gradient was computed for a recent step.
"""


class TakeTimes(Struct, array_like=True, gc=False):
    """The timestamps of one take.

    Attributes:
        step: the global step before the take advanced it.
        called: when the take was called.
        detached: when its quorum was reached.
        delivered: when it returned its result.
        published: when the next step was published.
    """

    step: int
    called: float
    detached: float
    delivered: float | None = None
    published: float | None = None


class Totals(Struct, array_like=True, frozen=True, gc=False):
    """Sums over a number of takes.

    Attributes:
        num_takes: the number of takes.
        wait: the seconds spent waiting for a quorum.
        merge: the seconds spent averaging gradients.
        update: the seconds spent updating parameters.
    """

    num_takes: int = 0
    wait: float = 0.0
    merge: float = 0.0
    update: float = 0.0

    def plus(self, takes: list[TakeTimes]) -> Totals:
        """Return new totals that include `takes`."""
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
    """The worker's name (an int or a string), encoded as bytes."""
    counts: dict[str, int]
    """The number of gradients by `ApplyStatus` value, such as "stale"."""
    joined: float | None
    events: list[Event]
    is_live: bool
    """Whether the worker has joined and has not left."""


class Recording(Struct, array_like=True, gc=False):
    """A copy of an `Activity`, in a form that can be sent to another process."""

    now: float
    is_waiting: bool
    """Whether a take is waiting for gradients."""
    counts: dict[str, int]
    """The gradient counts of unnamed and evicted workers, by `ApplyStatus` value."""
    workers: list[WorkerRecord]
    """The named workers, in order of first appearance."""
    starts: list[float]
    """The start times of the recent steps, in any order."""
    takes: list[TakeTimes]
    """The recent takes, oldest first."""
    totals: Totals
    """The totals over all takes."""


class _History:
    __slots__ = ("counts", "events", "joined", "step")

    def __init__(self) -> None:
        self.counts = _NO_COUNTS.copy()
        self.events: deque[Event] = deque(maxlen=RECENT_GRADIENTS)
        self.joined: float | None = None
        """The time at which the worker last joined; None if it joined implicitly with its first gradient."""
        self.step: int | None = None
        """The global step at which the worker's last gradient was processed."""

    def last_seen(self) -> float:
        return self.events[-1][1] if self.events else self.joined or 0.0


class Activity:
    """The activity of one `AccumulatorState`, recorded in bounded memory. The accumulator's lock guards it.

    A step's start time is first set when the global step advances to that step. If the step is published later, the
    time of publication becomes its start time.
    """

    __slots__ = (
        "_evicted_counts", "_expired_seconds", "_histories", "_lock", "_older", "_published_step", "_starts", "_takes",
        "arrivals", "num_rejected", "num_stale_from_zero",
    )  # fmt: skip

    def __init__(self, lock: AnyLock) -> None:
        self._lock = lock
        self.num_rejected: dict[ApplyStatus, int] = {}
        """The number of gradients with each other status than ACCEPTED, since the open round began."""
        self.num_stale_from_zero = 0
        """The number of those that were stale and had ``local_step=0``, the default."""
        self.arrivals: Arrivals | None = None
        """The arrival times of the gradients of recent steps. None unless the user has called `observe_arrivals`."""
        self._histories: dict[Worker | None, _History] = {}
        self._evicted_counts = _NO_COUNTS.copy()
        self._starts = [(0, monotonic())] * RECENT_STEPS
        """A ring buffer of `(step, start time)`, indexed by ``step % RECENT_STEPS``."""
        self._published_step: int | None = None
        self._takes: list[TakeTimes] = []
        """The recent takes, oldest first."""
        self._older = Totals()
        """The totals of the takes that have left `_takes`. They are added to the totals in batches, for speed."""
        self._expired_seconds = 0.0
        """The total wait of the takes that timed out since the last quorum. It is added to the next take's wait."""

    # Workers

    def joined(self, worker: Worker) -> None:
        """Record that a worker has joined, even if it has not sent a gradient yet."""
        history = self._histories.get(worker) or self._add(worker)
        history.joined = monotonic()

    def record_apply(self, worker: Worker | None, status: ApplyStatus, step: int, lag: int | None) -> None:
        """Record whether a gradient that arrived at global step `step` was accepted, stale, and so on.

        `lag` is None if the worker did not pass `local_step`.
        """
        try:
            history = self._histories[worker]
        except KeyError:
            history = self._add(worker)
        if lag is None:  # Assume that the gradient is for the step that follows the worker's last submission.
            lag = 0 if worker is None or history.step is None else max(step - history.step - 1, 0)
        history.step = step
        value, local_step = status._value_, step - lag  # `status.value` and `hash(status)` are both slow.
        history.counts[value] += 1
        known, start = self._starts[local_step % RECENT_STEPS]
        history.events.append((start if known == local_step else None, monotonic(), value))
        if status is not _ACCEPTED:
            self.num_rejected[status] = self.num_rejected.get(status, 0) + 1
            if status is ApplyStatus.STALE and lag and not local_step:
                self.num_stale_from_zero += 1
        if self.arrivals is not None and (status is _ACCEPTED or status is ApplyStatus.STALE):
            self.arrivals.record(step if status is _ACCEPTED else local_step)

    def _add(self, worker: Worker | None) -> _History:
        """Return a new history for a worker. If too many workers are tracked, first evict half of them."""
        if len(self._histories) >= MAX_WORKERS:
            histories = self._histories.copy()
            for name in sorted(histories, key=lambda name: histories[name].last_seen())[: MAX_WORKERS // 2]:
                if self._histories.pop(name, None) is not None:
                    for value, count in histories[name].counts.items():
                        self._evicted_counts[value] += count
        return self._histories.setdefault(worker, _History())

    # Steps

    def expired(self, called: float) -> None:
        """Record that a take has timed out."""
        self._expired_seconds += monotonic() - called

    def detached(self, step: int, called: float, num_initial: int) -> TakeTimes:
        """Record that a take reached its quorum in `step`. The next round starts with `num_initial` gradients."""
        now, takes, following = monotonic(), self._takes, step + 1
        times = TakeTimes(step, called - self._expired_seconds, now)
        self._expired_seconds, self.num_rejected, self.num_stale_from_zero = 0.0, {}, 0
        self._starts[following % RECENT_STEPS] = following, now
        takes.append(times)
        if len(takes) > _MAX_TAKES:
            self._takes, self._older = takes[-RECENT_STEPS:], self._older.plus(takes[:-RECENT_STEPS])
        if self.arrivals is not None:
            self.arrivals.begin(following, num_initial)
        return times

    def published(self, step: int) -> None:
        """Record that a step was published. This ends the timing of the parameter update for the step before."""
        if step != self._published_step:
            self._published_step, now = step, monotonic()
            self._starts[step % RECENT_STEPS] = step, now
            if self._takes and (times := self._takes[-1]).step == step - 1 and times.published is None:
                times.published = now

    def updated(self, step: int) -> None:
        """Record that the parameter update for `step` has finished, by moving the step's time of publication to now.

        Only Ray needs this. It publishes a step early, and makes the workers' reads wait until the update finishes.
        """
        now, times = monotonic(), self._takes[-1] if self._takes else None
        if times is not None and times.published is not None and step == times.step + 1:
            times.published, self._starts[step % RECENT_STEPS] = now, (step, now)

    def restarted(self, step: int, num_initial: int) -> None:
        """Record that a step restarts with `num_initial` gradients, for example after a checkpoint is restored."""
        self._starts[step % RECENT_STEPS] = step, monotonic()
        self.num_rejected, self.num_stale_from_zero = {}, 0
        if self.arrivals is not None:
            self.arrivals.restart(step, num_initial)

    # The methods above expect their caller to hold the lock. Those below take it.

    def observe(self, num_rounds: int | None, step: int, num_initial: int) -> None:
        """Record arrival times from the round of `step` on, and keep the last `num_rounds` rounds. None stops this."""
        arrivals = None if num_rounds is None else Arrivals(num_rounds)
        if arrivals is not None:
            arrivals.restart(step, num_initial)
        with self._lock:
            self.arrivals = arrivals

    def arrival_times(self) -> list[list[float]]:
        """Return the arrival times of the recorded rounds, oldest first."""
        with self._lock:
            return [] if self.arrivals is None else self.arrivals.times()

    def copy(self, is_live: dict[Worker, bool], is_waiting: bool) -> Recording:
        """Return a copy of all records. `is_live` maps each worker to True, or to False if the worker has left."""
        with self._lock:
            return self._copy(is_live, is_waiting)

    def _copy(self, is_live: dict[Worker, bool], is_waiting: bool) -> Recording:
        counts, workers = self._evicted_counts.copy(), []
        for name, history in self._histories.copy().items():
            if name is None:
                counts = {value: count + history.counts[value] for value, count in counts.items()}
            else:
                copies = history.counts.copy(), history.joined, list(history.events)
                workers.append(WorkerRecord(to_worker(name), *copies, is_live.get(name, False)))
        starts = [start for _, start in self._starts]
        older, takes = self._older, [replace(times) for times in self._takes.copy()]
        return Recording(monotonic(), is_waiting, counts, workers, starts, takes[-RECENT_STEPS:], older.plus(takes))
