"""Each worker's position in its own shard of the data."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable, Mapping

from gradquorum.core.errors import InvalidArgumentError
from gradquorum.core.rounds.membership import Worker
from gradquorum.core.rounds.records import Contribution
from gradquorum.core.rounds.tally import add_up


class Positions:
    """The positions of one accumulator's workers. The lock of `AccumulatorState` guards all writes."""

    __slots__ = ("_defers", "_num_workers", "by_worker", "error")

    def __init__(self, num_workers: int | None, *, defers: bool) -> None:
        self._num_workers, self._defers = num_workers, defers
        self.by_worker: defaultdict[Worker, int] = defaultdict(int)
        """The number of each worker's gradients that were used or skipped, or that wait for a take."""
        self.error: str | None = None
        """Why a position does not tell a worker its next batch, or None if it does."""
        self.note_num_workers(None)

    def note_num_workers(self, num_saved: int | None) -> None:
        """Record how many workers a checkpoint's positions are for. None means that this is unknown."""
        if self._defers:
            self.error = (
                "position: expected a staleness policy that keeps each worker's batches in order, got Defer, which "
                "trains a late batch after the next one. To keep late gradients, create the group with "
                "staleness=gq.Window(1)"
            )
        elif self._num_workers is not None and num_saved not in (None, self._num_workers):
            self.error = (
                f"position: the checkpoint has the positions of {num_saved} workers, but the group expects "
                f"{self._num_workers}, so they would pick other batches. Resume with {num_saved} workers. To start "
                "again at position 0, create Parameters with a new checkpoint= folder, call load with the old one, and "
                "reset your epoch in params.extra"
            )
        else:
            self.error = None

    def of(self, worker: Worker) -> int:
        """Return a worker's position."""
        return self.by_worker.get(worker, 0)

    def read(self, worker: Worker) -> int:
        """Return a worker's position to a program.

        Raises:
            InvalidArgumentError: that number is not the index of the worker's next batch.
        """
        if self.error:
            raise InvalidArgumentError(self.error)
        return self.of(worker)

    def without_zeros(self) -> dict[Worker, int]:
        """Return a copy of the positions that are not 0."""
        return {worker: position for worker, position in self.by_worker.copy().items() if position}

    def set_back_by(self, after: Mapping[Worker, int]) -> list[Worker]:
        """Return the workers whose positions are lower in `after`."""
        return [worker for worker, position in self.by_worker.copy().items() if after.get(worker, 0) < position]


def positions_before(contributions: Iterable[Contribution]) -> dict[Worker, int]:
    """Return the position to which each worker goes back if these entries are dropped."""
    return {worker: start for worker, (start, _) in add_up(contributions).spans.items()}


def advance(positions: dict[Worker, int], reached: Mapping[Worker, int]) -> None:
    """Raise `positions` to those that a round has reached. A deferred gradient may follow its worker's later ones."""
    for worker, position in reached.items():
        if position > positions.get(worker, 0):
            positions[worker] = position
