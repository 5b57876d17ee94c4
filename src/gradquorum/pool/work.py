"""What a pool's loop needs from the code for one framework."""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Generator, Hashable, Mapping, Sequence
from typing import Any, Generic, TypeVar

from gradquorum.pool.pickling import copy_by_pickle
from gradquorum.pool.worker import Parcel, Task

S = TypeVar("S")
R = TypeVar("R")


class AbstractWork(ABC, Generic[S, R]):
    """The chief's side of one loop. `S` is the type of a step's result, and `R` that of a batch's."""

    job: Parcel
    """The job that the workers need for the current step."""

    @abstractmethod
    def pack(self, batch: Any, what: str) -> bytes:
        """Serialize a batch. `what` names the batch in error messages."""

    def copy(self, batch: Any, what: str) -> object:
        """Return a copy of a batch that stays in the chief."""
        return copy_by_pickle(batch, what)

    @abstractmethod
    def unpack(self, result: bytes) -> R:
        """Deserialize a worker's result."""

    def weigh(self, weights: list[float]) -> list[float]:
        """Adjust the weights that the user gave a step's batches, for example by normalizing them to sum to 1."""
        return weights

    @abstractmethod
    def begin(self, *, is_here: bool) -> int:
        """Prepare a step for the workers or for `run_here`, and drop the gradients of an unfinished one.

        Returns:
            The `local_step`, the step number with which the gradients are tagged.
        """

    @abstractmethod
    def run_here(self, tasks: Sequence[Task], batches: Sequence[object], *, is_single: bool) -> Generator[R]:
        """Compute a step's batches in order, on the user's own objects. The workers then need a new job.

        `is_single` means that the next step tries the workers again.
        """

    def parcels(self, wanted: set[Hashable]) -> Mapping[Hashable, Parcel]:
        """Return the parcels whose data has changed since the job was pickled.

        Also return a parcel for each key in `wanted`. These keys name data that a worker has modified and must reload.
        """
        return {}

    @abstractmethod
    def finish(self, number: int, results: list[R], weights: list[float]) -> S | None:
        """Combine the tasks' results into the step's result. Return None to skip the loop's body for this step."""

    @abstractmethod
    def abort(self) -> None:
        """Ensure that no gradient of the current step is ever counted."""

    def after_body(self) -> None:
        """Run checks after each iteration of the user's loop body."""

    def after_last_step(self) -> None:
        """Run checks after the batches are exhausted. A ``break`` skips this, because it could not raise."""
