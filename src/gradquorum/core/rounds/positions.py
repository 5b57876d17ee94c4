"""Each worker's position in its own shard of the data."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable, Mapping

from gradquorum.core.errors import InvalidArgumentError
from gradquorum.core.rounds.membership import Worker
from gradquorum.core.rounds.records import Contribution
from gradquorum.core.rounds.tally import add_up

HOW_TO_FINE_TUNE = (
    "create a new group, and Parameters with a new checkpoint= folder and "
    "init={name: gq.load_tables(old_folder).export(name)}. For a keyed member, assign its export_rows instead"
)


def resume_or_fine_tune(what: str, folder: str) -> str:
    """Return the error for a program whose result depends on why it has loaded another job's checkpoint."""
    return (
        f"{what}: expected a checkpoint of this job, but load got another job's, {folder}, which may be meant for "
        "resuming or for fine-tuning. Remove that call. To resume, copy that folder to a new one, and pass the copy as "
        f"checkpoint=. To fine-tune, {HOW_TO_FINE_TUNE}"
    )


class Positions:
    """The positions of one accumulator's workers. The lock of `AccumulatorState` guards all writes."""

    __slots__ = ("_defers", "_num_workers", "by_worker", "error", "other_job")

    def __init__(self, num_workers: int | None, *, defers: bool) -> None:
        self._num_workers, self._defers = num_workers, defers
        self.by_worker: defaultdict[Worker, int] = defaultdict(int)
        """The number of each worker's gradients that were used or skipped, or that wait for a take."""
        self.error: str | None = None
        """Why a position does not tell a worker its next batch, or None if it does."""
        self.other_job: str | None = None
        """See `Progress.other_job`."""
        self.note_load(None, None)

    def note_load(self, num_saved: int | None, other_job: str | None) -> None:
        """Record how many workers a checkpoint's positions are for, if that is known, and its `other_job`."""
        self.other_job = other_job
        if self._defers:
            self.error = (
                "position: expected a staleness policy that keeps each worker's batches in order, got Defer, which "
                "trains a late batch after the next one. To keep late gradients, create the group with "
                "staleness=gq.Window(1)"
            )
        elif other_job is not None:
            self.error = resume_or_fine_tune("position", other_job)
        elif self._num_workers is not None and num_saved not in (None, self._num_workers):
            self.error = (
                f"position: the checkpoint has the positions of {num_saved} workers, but the group expects "
                f"{self._num_workers}, so they would pick other batches. Resume with {num_saved} workers. To start "
                f"again at position 0, {HOW_TO_FINE_TUNE}"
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
