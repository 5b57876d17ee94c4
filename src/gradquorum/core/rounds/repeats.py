"""Recognizes a finished worker that runs an interrupted epoch again.

After a death or a timeout, the chief may restart all workers, and not only the missing ones. One that had finished then
finishes again, at the same position. If that counted for the next epoch, that epoch could end before the worker has
joined it. Such a *repeat* may come after its own epoch has ended.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable


class Repeats:
    """The repeats that may still come. The `AccumulatorState`'s lock guards all state."""

    def __init__(self) -> None:
        self.positions: dict[int | str, int | None] = {}
        """Where each worker finished an interrupted epoch, or None until it has."""
        self.epoch = 0
        """The chief's number for the current epoch."""
        self._num_restarts = Counter[int | str]()
        """How many of the chief's errors may still be followed by a repeat."""
        self._newcomers: set[int | str] = set()
        """The workers that were started in the current epoch, so that they cannot be repeating an earlier one."""

    def note_restarts(self, workers: Iterable[int | str]) -> None:
        """Record that the chief has got an error, after which it may start these finished workers once more."""
        self._num_restarts.update(workers)

    def note_start(self, worker: int | str, epoch: int) -> None:
        """Record the epoch in which a worker's thread or process was started. It has not finished the current one."""
        if epoch == self.epoch:
            self._newcomers.add(worker)

    def note_rollback(self, worker: int | str) -> None:
        """Forget where a worker finished an earlier epoch, because it must train up to there again."""
        if self.positions.get(worker) is not None:
            self._forget(worker)

    def note_finish(self, worker: int | str, position: int) -> bool:
        """Record that a worker has finished at the position that it has last seen. Return whether that is a repeat."""
        is_newcomer = worker in self._newcomers
        self._newcomers.discard(worker)
        if worker in self.positions and self.positions[worker] is None:
            self.positions[worker] = position
            return False
        if not position:  # The worker has no batches at all, or the chief has given them up.
            return False
        is_repeat = self.positions.get(worker) == position
        if is_repeat and is_newcomer:  # The real repeat may still come.
            return False
        if is_repeat and self._num_restarts[worker] > 1:
            self._num_restarts[worker] -= 1
        else:
            self._forget(worker)
        return is_repeat

    def _forget(self, worker: int | str) -> None:
        self.positions.pop(worker, None)
        self._num_restarts.pop(worker, None)
