"""A worker pool's scheduling decisions: which worker gets which batch, when to repeat a batch, and when to give up.

A slot is *open* until it has a result. To *repeat* a slow batch is to send it to an additional worker.

A batch goes to the worker that would finish it first. If there are more idle workers than batches, the slowest workers
*rest*. If a slow worker does get a batch, an idle worker that would finish sooner *overtakes* it: it repeats the batch
without waiting until the batch is late. No batch is held back for a busy worker, so a wrong estimate stalls no step.

This module reads no clock and does no I/O. The caller, `Dispatcher` in dispatcher.py, carries out the decisions.
"""

from __future__ import annotations

import heapq
import math
import statistics
from collections import Counter, deque
from typing import NamedTuple

MAX_DEATHS = 3
"""Give up after this many deaths on one batch, or after this many consecutive failures to start the same worker."""
_FIRST_REPEAT_SECONDS = 5.0
"""How long to wait before repeating a batch, if no batch has finished yet and so the usual duration is unknown."""
_SLACK = 0.002
"""Extra seconds to wait before repeating a batch. Without them, timing noise would trigger repeats of short batches."""
_MAX_REQUEST_SECONDS = 1.0
"""The maximum total duration of the batches sent to a worker at once. Longer requests would balance the load poorly."""
_HUNG_SECONDS = 10.0
"""Once its batch is no longer needed, a worker gets at least this long to answer before it counts as hung."""
_PREPARE_SECONDS = 600.0
"""The time that a worker may take to load a job, before it counts as hung."""
_SLOW_FACTOR = 1.25
"""One duration must be this many times another, plus `_SLACK`, to count as longer."""
_NUM_RECENT = 6
"""A worker's speed is estimated from this many requests. With fewer, long batches would look like a slow worker."""
_REST_STEPS = 16
"""A slow worker gets a batch again after resting for this many steps, to show whether it has recovered."""


class PoolWorkerStats(NamedTuple):
    """The statistics of one worker of a pool. A replacement worker continues the counts of its predecessor.

    Attributes:
        batches: the number of batches whose result came from this worker.
        median_seconds: the median time from sending a batch to receiving its result, over the last 31 batches; None if
            there were none.
        repeats: the number of batches that it received after another worker had already received them.
        restarts: the number of times that it was replaced because it died or hung.
    """

    batches: int
    median_seconds: float | None
    repeats: int
    restarts: int


class Death(NamedTuple):
    """The reason to give up a step: too many workers died on the batch in `slot`.

    If `slot` is None, one worker died too often while it was loading the job.
    """

    slot: int | None


class _Work(NamedTuple):
    """The request that a busy worker is handling."""

    slots: tuple[int, ...]
    """The request's slots. There are none while the worker is loading the job."""
    began: float
    serial: int
    """The serial number of the step, or of the job if the worker is loading the job."""


def _is_longer(seconds: float, other: float) -> bool:
    return seconds > _SLOW_FACTOR * other + _SLACK


class _Speed:
    """The recent speed of one worker. All durations are per batch."""

    def __init__(self) -> None:
        self._recent = deque[float](maxlen=_NUM_RECENT)
        self.step = 0
        """The step of the worker's last answered request."""
        self.last = 0.0
        """The duration in that request."""
        self.least = 0.0
        """The shortest recent duration, or 0 if there are too few to tell."""
        self.usual = math.inf
        """A cautious estimate of the next duration."""
        self.slowness = 1.0
        """`last` divided by the pool's shortest duration at that time, or 1 if it was not clearly longer."""

    def record(self, seconds: float, shortest: float, step: int) -> None:
        """Record the duration in a request of `step`. `shortest` is the shortest recent duration of any worker."""
        self._recent.append(seconds)
        self.step = step
        self.last = seconds
        if len(self._recent) == _NUM_RECENT:
            self.least = min(self._recent)
        self.usual = max(seconds, statistics.median(self._recent))
        self.slowness = seconds / max(shortest, _SLACK) if _is_longer(seconds, shortest) else 1.0

    def rank(self, step: int) -> float:
        """Return the worker's sort key. The idle worker with the lowest gets the next batch."""
        return self.slowness if step <= self.step + _REST_STEPS else 1.0


class Schedule:
    """Assigns the slots of one step at a time to workers, until each slot has a result.

    A worker is *prepared* before it gets a slot: it receives the job, and answers to show that it is alive. A worker
    gets up to `max_slots` slots in one request. A slot that has been tried before is sent alone, so that a slow or
    crashing batch does not delay other batches again. All times are in seconds, on a clock of the caller's choice.
    """

    def __init__(self, num_workers: int, max_slots: int = 1) -> None:
        self._max_slots = max_slots
        self._idle = deque[int]()
        self._unprepared = deque(range(num_workers))
        """Idle workers that must be prepared before they get a slot."""
        self._working: dict[int, _Work] = {}
        self._hung_at: dict[int, float] = {}
        """The time at which each busy worker counts as hung.

        A worker that is computing an open slot has no time limit. If it is slow, its batch is repeated instead.
        """
        self._job = self._step = 0
        self._jobs = [0] * num_workers
        """The job for which each worker was last prepared."""
        self._times = deque[float](maxlen=31)
        self._own_times = [deque[float](maxlen=31) for _ in range(num_workers)]
        self._speeds = [_Speed() for _ in range(num_workers)]
        self._batches, self._repeats, self._restarts = Counter[int](), Counter[int](), Counter[int]()
        self._early_deaths = Counter[int]()
        """How often each worker has died while being prepared, since the last result from any worker."""
        self._longest = 0.0
        """The duration of the slowest request so far.

        That request may have included one-time work, such as compilation, which a new worker must redo. So a worker
        gets several times this long before it counts as hung.
        """
        self._hangs = Counter[int]()
        """How often each worker was replaced as hung since its last result. Each replacement doubles its time limit."""
        self._open: dict[int, set[int]] = {}
        """The slots without a result, each with the workers that are computing it."""
        self.begin(0, 0.0)

    @property
    def is_complete(self) -> bool:
        """Whether every slot has a result."""
        return not self._open

    @property
    def open_slots(self) -> list[int]:
        """The slots without a result."""
        return list(self._open)

    @property
    def is_in_progress(self) -> bool:
        """Whether any slot of the step has been assigned to a worker."""
        return bool(self._tries)

    @property
    def is_handed_out(self) -> bool:
        """Whether every open slot is assigned to a worker."""
        return not self._queue

    def is_suspect(self, slot: int) -> bool:
        """Return whether a worker has died while it had this slot's batch."""
        return slot in self._deaths

    def prepare_again(self) -> None:
        """Require each worker to be prepared again before its next slot."""
        self._job += 1
        self._unprepared += self._idle
        self._idle.clear()

    def begin(self, num_slots: int, now: float) -> None:
        """Begin a step. Results of earlier steps no longer count."""
        for workers in self._open.values():
            self._start_hang_timers(workers, now)
        self._step += 1
        self._open = {slot: set() for slot in range(num_slots)}
        self._queue = deque(range(num_slots))
        self._repeat_at: list[tuple[float, int, int]] = []
        """A heap of (time at which to repeat, slot, number of the slot's last attempt)."""
        self._tries, self._deaths = Counter[int](), Counter[int]()
        """For each slot, the number of attempts, and the number of workers that died on it."""
        self._median = math.inf
        """The median time of a batch."""
        self._repeat_after = _FIRST_REPEAT_SECONDS
        if self._times:
            self._median = statistics.median(self._times)
            self._repeat_after = 2 * self._median * self._slots_per_request() + _SLACK

    def _slots_per_request(self) -> int:
        """Return how many of the queued slots one worker should get at once."""
        share = min(math.ceil(len(self._queue) / len(self._jobs)), self._max_slots)
        if share > 1 and share * self._median > _MAX_REQUEST_SECONDS:
            share = int(_MAX_REQUEST_SECONDS / self._median)
        return max(share, 1)

    def _start_hang_timers(self, workers: set[int], now: float) -> None:
        for worker in workers:
            limit = max(_HUNG_SECONDS, 10 * max(self._times, default=0), 3 * self._longest)
            self._hung_at[worker] = now + limit * 2 ** self._hangs[worker]

    def hand_out(self, now: float) -> list[tuple[int, int | None]]:
        """Assign work, and return (worker, first slot) pairs. The slot is None if the worker must be prepared."""
        given: list[tuple[int, int | None]] = []
        share = self._slots_per_request()
        if len(self._idle) > len(self._queue) and (self._queue or self._next_repeat() <= now):
            # The sort is stable, so equal workers take turns.
            self._idle = deque(sorted(self._idle, key=lambda worker: self._speeds[worker].rank(self._step)))
        while self._idle and (first := self._next_slot(now)) is not None:
            worker = self._idle[0]
            self._assign(worker, self._fill_request(first, worker, share), now)
            given.append((worker, first))
        while (overtaking := self._next_overtaking(now)) is not None:
            worker, slot = overtaking
            self._assign(worker, (slot,), now)
            given.append(overtaking)
        while self._unprepared:
            worker = self._unprepared.popleft()
            self._working[worker], self._hung_at[worker] = _Work((), now, self._job), now + _PREPARE_SECONDS
            self._jobs[worker] = self._job
            given.append((worker, None))
        return given

    def _assign(self, worker: int, slots: tuple[int, ...], now: float) -> None:
        self._idle.remove(worker)
        self._working[worker] = _Work(slots, now, self._step)
        for slot in slots:
            self._open[slot].add(worker)
            self._repeats[worker] += self._tries[slot] > 0
            # Back off exponentially, so that a batch that is merely slow does not occupy all workers.
            moment = now + self._repeat_after * 2 ** self._tries[slot]
            self._tries[slot] += 1
            heapq.heappush(self._repeat_at, (moment, slot, self._tries[slot]))

    def _next_overtaking(self, now: float) -> tuple[int, int] | None:
        """Return the fastest idle worker, and a slot that it would finish before the slow workers that have it."""
        if not self._idle:
            return None
        worker = min(self._idle, key=lambda worker: self._speeds[worker].usual)
        speed = self._speeds[worker]
        # A needless repeat may keep the worker from the next step. That matters little if this step did not need the
        # worker, so then one slow request is evidence enough.
        is_spare = speed.step != self._step

        def seconds_left(other: int) -> float:
            work, its = self._working[other], self._speeds[other]
            return work.began + len(work.slots) * (its.last if is_spare else its.least) - now

        slow = [other for other in self._working if self._speeds[other].slowness > 1]
        for other in sorted(slow, key=seconds_left, reverse=True):
            slots = self.awaited_slots(other)
            for slot in slots:
                # A request is answered as a whole, so the step gains only if all of its batches can be overtaken.
                if _is_longer(min(map(seconds_left, self._open[slot])), len(slots) * speed.usual):
                    return worker, slot
        return None

    def slots_of(self, worker: int) -> tuple[int, ...]:
        """Return all slots assigned to a busy worker, in the order in which it runs them."""
        return self._working[worker].slots

    def _fill_request(self, first: int, worker: int, share: int) -> tuple[int, ...]:
        """Return `first` and the queued slots to send with it. A slow worker gets fewer slots."""
        if share == 1 or self._tries[first]:
            return (first,)
        if self._own_times[worker] and (own := statistics.median(self._own_times[worker])) > self._median:
            share = math.ceil(share * self._median / own)
        slots = [first]
        while len(slots) < share and self._queue and not self._tries[self._queue[0]]:
            slots.append(self._queue.popleft())
        return tuple(slots)

    def _next_slot(self, now: float) -> int | None:
        """Remove and return a queued slot, or else a slot that is due to be repeated, or else None."""
        if self._queue:
            return self._queue.popleft()
        return heapq.heappop(self._repeat_at)[1] if self._next_repeat() <= now else None

    def _next_repeat(self) -> float:
        """Return the time at which the next repeat is due, and drop obsolete heap entries."""
        while self._repeat_at:
            moment, slot, tries = self._repeat_at[0]
            if slot in self._open and tries == self._tries[slot]:
                return moment
            heapq.heappop(self._repeat_at)
        return math.inf

    def wake_at(self) -> float:
        """Return the time at which to call `hand_out` and `hung` again if no worker has answered by then."""
        return min(self._next_repeat() if self._idle else math.inf, *self._hung_at.values(), math.inf)

    def hung(self, now: float) -> list[int]:
        """Return the workers that count as hung and must be replaced."""
        return [worker for worker, moment in self._hung_at.items() if moment <= now]

    def excuse(self, seconds: float) -> None:
        """Postpone all hang deadlines by `seconds`, the time during which the pool was not reading answers."""
        self._hung_at = {worker: moment + seconds for worker, moment in self._hung_at.items()}

    def is_awaited(self, worker: int) -> bool:
        """Return whether a worker's answer is still needed, for an open slot or for the current job's setup."""
        work = self._working[worker]
        if not work.slots:
            return work.serial == self._job
        return bool(self.awaited_slots(worker))

    def awaited_slots(self, worker: int) -> list[int]:
        """Return a worker's slots that have no result yet."""
        work = self._working.get(worker)
        if work is None or work.serial != self._step:
            return []
        return [slot for slot in work.slots if slot in self._open]

    def answered(self, worker: int, now: float, *, num_results: int = 1, has_failed: bool = False) -> list[int]:
        """Record that a worker has finished its first `num_results` slots. Return the newly completed slots."""
        awaited = self.awaited_slots(worker)
        work = self._working.pop(worker)
        self._hung_at.pop(worker, None)
        (self._idle if self._jobs[worker] == self._job and not has_failed else self._unprepared).append(worker)
        if has_failed or not work.slots:
            self._requeue(worker, awaited)
            return []
        self._early_deaths.clear()
        self._hangs[worker] = 0
        self._longest = max(self._longest, now - work.began)
        seconds = (now - work.began) / num_results
        for times in self._times, self._own_times[worker]:
            times.extend([seconds] * num_results)
        self._speeds[worker].record(seconds, min(self._times), work.serial)
        done = [slot for slot in awaited if slot in work.slots[:num_results]]
        for slot in done:
            others = self._open.pop(slot) - {worker}
            self._start_hang_timers({other for other in others if not self.is_awaited(other)}, now)
        untried = awaited[len(done) :]
        self._requeue(worker, untried)
        self._tries.subtract(slot for slot in untried if not self._open[slot])
        self._batches[worker] += len(done)
        return done

    def _requeue(self, worker: int, slots: list[int]) -> None:
        """Put a worker's open slots back into the queue, unless another worker is also computing them."""
        for slot in slots:
            self._open[slot].remove(worker)
            if not self._open[slot]:
                self._queue.append(slot)

    def replaced(self, worker: int, *, has_died: bool) -> Death | None:
        """Record that a dead or killed worker was replaced. Return a `Death` if the step should be given up."""
        awaited = self.awaited_slots(worker)
        work = self._working.pop(worker, None)
        if self._hung_at.pop(worker, None) is not None and not has_died:
            self._hangs[worker] += 1
        self._restarts[worker] += 1
        if has_died:
            # Idle workers may have died too. Preparing them again shows which are alive. Otherwise their deaths would
            # be blamed on their next batches.
            self.prepare_again()
        if worker in self._idle:
            self._idle.remove(worker)
        if worker not in self._unprepared:
            self._unprepared.append(worker)
        if work is not None and not work.slots and has_died:
            self._early_deaths[worker] += 1
            if self._early_deaths[worker] >= MAX_DEATHS:
                self._early_deaths.clear()
                return Death(None)
        self._requeue(worker, awaited)
        if has_died:
            self._deaths.update(awaited)
        return next((Death(slot) for slot in awaited if self._deaths[slot] >= MAX_DEATHS), None)

    def start_over(self) -> None:
        """Forget all assignments, after every worker has been replaced."""
        self._idle, self._unprepared = deque(), deque(range(len(self._jobs)))
        self._working, self._hung_at, self._open = {}, {}, {}
        self._restarts.update(self._unprepared)

    def stats(self) -> dict[int, PoolWorkerStats]:
        """Return each worker's statistics."""
        return {
            worker: PoolWorkerStats(
                self._batches[worker],
                statistics.median(times) if times else None,
                self._repeats[worker],
                self._restarts[worker],
            )
            for worker, times in enumerate(self._own_times)
        }
