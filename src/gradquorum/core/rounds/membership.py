"""Membership: the workers of a round, and how many gradients the live ones can still add."""

from __future__ import annotations

from collections.abc import Collection

from gradquorum.core.rounds.log import Log
from gradquorum.core.values.text import in_digits

Worker = int | str


class Membership:
    """The workers that joined, and those among them that are still there.

    Joining, leaving and `most_in` take constant time: each change updates `Log.num_from_left` of the round's two logs,
    in one commit (see `Round`). Guarded by the lock of the round that it belongs to.
    """

    def __init__(self, expected_workers: int | None, max_per_worker: int | None) -> None:
        self._live: dict[Worker, bool] = {}
        """Every worker that ever joined, and whether it is there now."""
        self.num_live = 0
        self._version = 0
        """Counts the changes."""
        self._why: dict[Worker, str] = {}
        """The reason why a worker left, where one was given."""
        self._expected = expected_workers
        self._max_per_worker = max_per_worker
        self.most = None if expected_workers is None or max_per_worker is None else expected_workers * max_per_worker
        """The most gradients that one round can hold; None if there is no bound. Never changes."""

    def join(self, worker: Worker, log: Log, deferred: Log) -> None:
        if worker not in self._live or not self._live[worker]:
            self._set(worker, True, log, deferred)
        if self._why:
            self._why.pop(worker, None)

    def leave(self, worker: Worker, why: str | None, log: Log, deferred: Log) -> None:
        if worker in self._live:
            self._set(worker, False, log, deferred)
            if why is not None:
                self._why[worker] = why

    def _set(self, worker: Worker, is_live: bool, log: Log, deferred: Log) -> None:
        # Commit.
        change = is_live - (worker in self._live and self._live[worker])
        self._version += 1
        self._live[worker] = is_live
        self.num_live += change
        if log.num_from_left is not None and worker in log.by_worker:
            log.num_from_left -= change * log.by_worker[worker]
        if deferred.num_from_left is not None and worker in deferred.by_worker:
            deferred.num_from_left -= change * deferred.by_worker[worker]

    def replace(self, members: dict[Worker, bool], log: Log, deferred: Log) -> None:
        """Replace all workers by what `all` has returned."""
        live, num_live = dict(members), sum(members.values())
        # Commit.
        self._version += 1
        self._live, self.num_live = live, num_live
        log.num_from_left = deferred.num_from_left = None

    @property
    def all(self) -> dict[Worker, bool]:
        """Every worker that ever joined, and whether it is live; a copy."""
        return dict(self._live)

    @property
    def live(self) -> tuple[Worker, ...]:
        """The workers that are there, in `sort_workers` order."""
        return sort_workers([worker for worker, live in self.all.items() if live])

    @property
    def left(self) -> tuple[Worker, ...]:
        """The workers that have left, in `sort_workers` order."""
        return sort_workers([worker for worker, live in self.all.items() if not live])

    @property
    def left_in_words(self) -> str:
        """Those that have left, and why, where that is known."""
        names = {worker: repr(worker) if isinstance(worker, str) else in_digits(worker) for worker in self.left}
        words = [f"{name} {self._why[worker]}" if worker in self._why else name for worker, name in names.items()]
        return ", ".join(words) or "nobody"

    def most_in(self, log: Log) -> int | None:
        """Return how many gradients a log of the round holds once the live workers have added all that they may.

        Returns:
            None as long as there is no bound: a worker that is expected has not joined yet, or may apply
            any number of times.
        """
        if self._max_per_worker is None or self._expected is None or len(self._live) < self._expected:
            return None
        while log.num_from_left is None:
            version, accepted = self._version, log.by_worker.copy()
            count = sum(number for worker, number in accepted.items() if not self._live.get(worker))
            if version == self._version:
                log.num_from_left = count
        return self._max_per_worker * self.num_live + log.num_from_left


def sort_workers(workers: Collection[Worker]) -> tuple[Worker, ...]:
    """Sort workers: numbers first, then names."""
    return tuple(sorted(workers, key=worker_key)) if workers else ()


def worker_key(worker: Worker) -> tuple[bool, int, str]:
    """Return the sort key of a worker: numbers first, then names."""
    return (True, 0, worker) if isinstance(worker, str) else (False, worker, "")
