"""The accumulator's workers, and how many more gradients they can add.

`AccumulatorState` uses this module to fail a take if the live workers can no longer reach its quorum.
"""

from __future__ import annotations

from collections.abc import Collection

from gradquorum.core.errors import UnavailableError
from gradquorum.core.rounds.log import Log
from gradquorum.core.values.text import in_digits

Worker = int | str


class Membership:
    """The workers that have joined, and which of them are still live.

    Several methods take `log`, the open round, and `deferred`, the gradients kept for the next round. Each join or
    leave updates `num_from_departed` in `log` and `deferred`, so that `max_gradients` need not recount. All state is
    guarded by the `AccumulatorState`'s lock.
    """

    def __init__(self, expected_workers: int | None, max_per_worker: int | None) -> None:
        self._live: dict[Worker, bool] = {}
        """Every worker that ever joined, and whether it is live."""
        self.num_live = 0
        self.num_left = 0
        """The number of workers that have left. While it is 0, every quorum up to `max_quorum` can be reached."""
        self._version = 0
        """A counter that increases with every change."""
        self.reasons: dict[Worker, str] = {}
        """The reason why each worker left, if a reason was given."""
        self._expected = expected_workers
        self._max_per_worker = max_per_worker
        self.max_quorum = (
            None if expected_workers is None or max_per_worker is None else expected_workers * max_per_worker
        )
        """The most gradients that one step can collect, or None if there is no bound. It is constant."""

    def join(self, worker: Worker, log: Log, deferred: Log) -> None:
        if worker not in self._live or not self._live[worker]:
            self._set(worker, True, log, deferred)
        if self.reasons:
            self.reasons.pop(worker, None)

    def leave(self, worker: Worker, why: str | None, log: Log, deferred: Log) -> None:
        if worker in self._live:
            self._set(worker, False, log, deferred)
            if why is not None:
                self.reasons[worker] = why

    def _set(self, worker: Worker, is_live: bool, log: Log, deferred: Log) -> None:
        # Commit.
        change = is_live - (worker in self._live and self._live[worker])
        self._version += 1
        if worker in self._live:
            self.num_left -= change
        self._live[worker] = is_live
        self.num_live += change
        if log.num_from_departed is not None and worker in log.by_worker:
            log.num_from_departed -= change * log.by_worker[worker]
        if deferred.num_from_departed is not None and worker in deferred.by_worker:
            deferred.num_from_departed -= change * deferred.by_worker[worker]

    def replace(self, workers: dict[Worker, bool], log: Log, deferred: Log) -> None:
        """Replace all workers. `workers` maps each new worker to whether it is live."""
        live, num_live = dict(workers), sum(workers.values())
        num_left = len(live) - num_live
        # Commit.
        self._version += 1
        self._live, self.num_live, self.num_left = live, num_live, num_left
        log.num_from_departed = deferred.num_from_departed = None

    @property
    def all(self) -> dict[Worker, bool]:
        """A new dict of every worker that ever joined, and whether it is live."""
        return dict(self._live)

    def unreachable_error(self, num_required: int, num_possible: int, num_arrived: int) -> UnavailableError:
        """Return the error of a take whose quorum the live workers cannot reach."""
        left = sort_workers([worker for worker, live in self.all.items() if not live])
        names = {worker: repr(worker) if isinstance(worker, str) else in_digits(worker) for worker in left}
        words = [f"{name} {self.reasons[worker]}" if worker in self.reasons else name for worker, name in names.items()]
        return UnavailableError(
            f"take: {self.num_live} workers live, {num_required} gradients needed, but at most {num_possible} are "
            f"possible ({num_arrived} have arrived); left: {', '.join(words)}",
            live=self.num_live,
            needed=num_required,
            left=left,
        )

    def max_gradients(self, log: Log) -> int | None:
        """Return the most gradients that `log` can end up with, unless another worker joins.

        This is `max_per_worker` for each live worker, plus the log's gradients from workers that have left.

        Returns:
            None if there is no bound: an expected worker has not joined yet, or `expected_workers` or `max_per_worker`
                is not set.
        """
        if self._max_per_worker is None or self._expected is None or len(self._live) < self._expected:
            return None
        while log.num_from_departed is None:
            version, accepted = self._version, log.by_worker.copy()
            count = sum(number for worker, number in accepted.items() if not self._live.get(worker))
            if version == self._version:  # A signal handler or finalizer may have changed the workers meanwhile.
                log.num_from_departed = count
        return self._max_per_worker * self.num_live + log.num_from_departed


def sort_workers(workers: Collection[Worker]) -> tuple[Worker, ...]:
    """Sort workers, with integers before strings."""
    return tuple(sorted(workers, key=worker_key)) if workers else ()


def worker_key(worker: Worker) -> tuple[bool, int, str]:
    """Return the sort key of a worker. Integers sort before strings."""
    return (True, 0, worker) if isinstance(worker, str) else (False, worker, "")
