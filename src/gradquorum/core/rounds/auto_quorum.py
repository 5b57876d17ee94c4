"""The quorum ``"auto"``: which workers a round waits for, and for how long.

* A round waits for the workers that are *due*: those that were idle when it opened, and are not slow.
* A worker is *slow* if leaving it out gives clearly more gradients per second. It keeps trying, so it can come back.
* The round stops waiting once the due workers have taken `_PATIENCE` times as long as expected. In the first rounds,
  when little is known, it waits for as long as their gradients could still raise its gradients per second.
* A worker that becomes idle in the middle of a round waits for the next. Otherwise it would be late in every round.
* A batch that was late may simply be long, so its next try gets more time. If late batches keep turning out to be long,
  all batches get that time.

This module reads no clock and does no I/O. All times are in seconds, on a clock of the caller's choice.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Collection
from statistics import median_low

from gradquorum.core.rounds.membership import Worker

_PATIENCE = 1.3
_WORTHWHILE_GAIN = 1.2
"""The gain in gradients per second for which workers are left out. A smaller one may be noise."""
_BACKOFF = 8
"""The factor on a batch's time limit for each round that it has missed."""
_MIN_SLACK = 0.1
"""The share of a round's time for which it stays open to more workers, however many are due."""
_NUM_TIMES = 5
_MIN_EVIDENCE, _ENOUGH_EVIDENCE, _MAX_EVIDENCE = -3, 3, 4
_FORGET_ROUNDS = 50
"""The evidence for long batches fades, because rounds that wait for them find no evidence against it."""


class AutoQuorum:
    """The policy of one accumulator. `keeps_late` says whether a gradient can still count after its round."""

    def __init__(self, *, keeps_late: bool) -> None:
        self._keeps_late = keeps_late
        self._times: dict[Worker, deque[float]] = {}
        """How long each worker took for its recent gradients."""
        self._busy_since: dict[Worker, float] = {}
        self._gaps = deque[float](maxlen=_NUM_TIMES)
        """The recent times between two rounds, in which the chief updates the parameters."""
        self._closed_at: float | None = None
        self._evidence = 0
        """How many more of the recent late batches were long again than were not."""
        self._long_times = deque[float](maxlen=_NUM_TIMES)
        """The times of the late batches that were long again."""
        self._num_rounds = 0

        # The open round
        self.is_open = False
        self.due: set[Worker] = set()
        """The workers that the round still waits for."""
        self._extended: dict[Worker, int] = {}
        """Those of them that began late or whose batch was late, each with the rounds that its batch has missed."""
        self._num_arrived = 0
        """The number of due workers whose gradients have arrived."""
        self._slow: set[Worker] = set()
        self._opened_at = self._gap = self._slack = 0.0
        self._usual = 0.0
        """The usual time of the slowest due worker."""
        self._expected = 0.0
        """The time that a due worker may need. It grows with each gradient that has taken longer."""

    def open(self, workers: Collection[Worker], now: float) -> None:
        """Open a round for the live workers."""
        if self._closed_at is not None:
            self._gaps.append(now - self._closed_at)
        self._gap = median_low(self._gaps) if self._gaps else 0.0
        usual = {worker: median_low(self._times[worker]) for worker in workers if worker in self._times}
        # A worker that hangs must not make the others look slow.
        current = [max(seconds, now - self._busy_since.get(worker, now)) for worker, seconds in usual.items()]
        longest = _longest_worth_waiting_for(current, self._gap)
        self._slow = {worker for worker, seconds in usual.items() if seconds > longest}
        self._extended = {}
        self.due = {worker for worker in workers if worker not in self._slow and worker not in self._busy_since}
        self._busy_since |= dict.fromkeys(self.due, now)
        self._usual = self._expected = max([usual.get(worker, 0.0) for worker in self.due], default=0.0)
        if self._evidence >= _ENOUGH_EVIDENCE:
            self._expected = max(self._usual, *self._long_times)
        # One more worker is worth a delay of at most its share of the round.
        self._slack = (self._usual + self._gap) * max(0.5 / max(len(self.due), 1), _MIN_SLACK)
        self._opened_at = now
        self._num_arrived, self.is_open = 0, True

    def close(self, now: float) -> list[Worker]:
        """End the round, and return the due workers that it has left out."""
        late, self.due, self._extended = list(self.due), set(), {}
        self._closed_at, self.is_open = now, False
        self._num_rounds += 1
        if self._evidence > 0 and self._num_rounds % _FORGET_ROUNDS == 0:
            self._evidence -= 1
        return late

    def admit(self, worker: Worker, now: float, *, has_gradient: bool) -> float:
        """Return 0 if an idle worker may begin in the open round, and otherwise the time until it should ask again."""
        if worker in self.due or worker in self._slow:
            return 0.0
        self._busy_since.pop(worker, None)
        stuck_at = self._deadline(self._expected) + self._expected
        if now >= stuck_at or not (self.due or has_gradient):  # The round will not end without more workers.
            self._opened_at = now
            if worker in self._times:
                self._usual = max(self._usual, median_low(self._times[worker]))
                self._expected = max(self._expected, self._usual)
        elif now > self._opened_at + self._slack:
            return 0.0 if self._keeps_late else stuck_at - now
        self._busy_since[worker], self._extended[worker] = now, 0
        self.due.add(worker)
        return 0.0

    def begin(self, worker: Worker, now: float, num_late: int = 0) -> None:
        """Record that a worker begins a gradient, for a batch that has missed `num_late` rounds."""
        if worker not in self.due:
            self._busy_since[worker] = now
        elif num_late:
            self._extended[worker] = num_late

    def arrive(self, worker: Worker, now: float) -> None:
        """Record that a worker's gradient has arrived, whether or not it counts."""
        was_due, num_late, since = worker in self.due, self._extended.get(worker), self._busy_since.get(worker)
        self._release(worker)
        if since is None:
            return
        seconds = now - since
        self._times.setdefault(worker, deque(maxlen=_NUM_TIMES)).append(seconds)
        if was_due:
            self._expected = max(self._expected, seconds)
            self._num_arrived += 1
        if num_late and seconds > _PATIENCE * self._usual:
            self._long_times.append(seconds)
            self._evidence = min(self._evidence + 1, _MAX_EVIDENCE)
        elif num_late:
            self._evidence = max(self._evidence - 1, _MIN_EVIDENCE)

    def forget(self, worker: Worker) -> None:
        """Forget a worker that has left."""
        self._release(worker)
        self._times.pop(worker, None)
        self._slow.discard(worker)

    def _release(self, worker: Worker) -> None:
        self.due.discard(worker)
        self._extended.pop(worker, None)
        self._busy_since.pop(worker, None)

    def ends_at(self, now: float, *, has_gradient: bool) -> float:
        """Return when the round stops waiting. It needs a gradient, so without one, assume that one arrives now."""
        if has_gradient:
            return self._deadline(self._expected)
        return self._deadline(max(self._expected, now - self._opened_at))

    def _deadline(self, expected: float) -> float:
        patience = _PATIENCE
        if self._num_arrived and self._num_rounds < _NUM_TIMES:
            patience = max(patience, 1 + len(self.due) / self._num_arrived)
        # The gap is part of a step's cost. The longer it is, the less a round gains by ending early.
        seconds = patience * (expected + self._gap)
        num_excused = 1 if self._evidence < 0 else 0  # Being late once has been bad luck, and not the batch's fault.
        deadline = self._opened_at + seconds
        for worker, num_late in self._extended.copy().items():
            since = self._busy_since.get(worker, self._opened_at)
            deadline = max(deadline, since + seconds * _BACKOFF ** max(num_late - num_excused, 0))
        return deadline - self._gap


def _longest_worth_waiting_for(times: list[float], gap: float) -> float:
    """Return the longest of the workers' times for which a round's gradients per second are near their best."""
    times = sorted(times)
    costs = [(seconds + gap) / count for count, seconds in enumerate(times, 1)]
    acceptable = _WORTHWHILE_GAIN * min(costs, default=0.0)
    return max([seconds for seconds, cost in zip(times, costs, strict=True) if cost <= acceptable], default=0.0)
