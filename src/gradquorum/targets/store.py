"""The interface through which `Parameters` updates, saves and loads its tables.

`Parameters` validates all arguments before it calls this interface. `LocalStore` implements the interface for one
machine. `ShardStore` implements it for tables that are split across Ray actors.
"""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Callable, Mapping
from types import MappingProxyType
from typing import Any, NamedTuple, TypeVar

import numpy as np
from numpy.typing import NDArray

from gradquorum.core.errors import InvalidArgumentError, ResourceExhaustedError
from gradquorum.core.rounds.quorum import Quorum
from gradquorum.core.rounds.records import Progress, Summary
from gradquorum.tables.settings import Init, InitialRows
from gradquorum.tables.table_set import Wanted
from gradquorum.tables.view import AbstractReader, Rows

R = TypeVar("R")


class _UpdateFields(NamedTuple):
    step: int
    num_gradients: int
    workers: tuple[int | str, ...]


class Update(_UpdateFields):
    """The record of one update. It unpacks as `(step, num_gradients, workers)`.

    Attributes:
        step: the step of the parameters before the update.
        num_gradients: the number of gradients in the update.
        workers: the names of the workers that sent those gradients, as passed to `apply_grad`. The names are sorted,
            with integers before strings.
        metrics: the weighted mean of each of the workers' `metrics`, over the gradients that have it.
        norm: the norm of the round's gradient before clipping, or None without `max_norm`.
    """

    metrics: Mapping[str, float] = MappingProxyType({})
    norm: float | None = None


def to_update(summary: Summary) -> Update:
    """Return the public record of a round."""
    update = Update(summary.step, summary.num_gradients, summary.workers)
    update.metrics, update.norm = summary.metrics or {}, summary.norm
    return update


class AbstractTableStore(ABC):
    """The interface through which a process modifies the tables that it created. All methods are thread-safe."""

    reader: AbstractReader
    """The interface for reading the same tables."""
    extra: dict[Any, Any]
    """`Parameters.extra`. Every save stores it, and every load replaces its items."""

    def _restore_extra(self, saved: dict[Any, Any]) -> None:
        """Replace the items of `extra` in place, because the program may hold a reference to it."""
        self.extra.clear()
        self.extra.update(saved)

    @abstractmethod
    def start(self, inits: Mapping[str, Init], seed: int, rows: InitialRows) -> bool:
        """Load the tables from their checkpoint, or initialize them if there is none. Then publish their step number.

        The shards may still hold the tables of an earlier `Parameters` object. Such tables are reused unchanged,
        because they may be newer than any checkpoint.

        Returns:
            True if the tables were loaded or initialized, and False if they were reused.

        Raises:
            ResourceExhaustedError: the tables do not fit in memory.
        """

    def lookup(self, ids: Wanted, timeout: float | None, initialize_missing: bool = True) -> Rows:
        """Return copies of rows, as `AbstractReader.lookup` does."""
        return self.reader.lookup(ids, timeout, initialize_missing)

    @abstractmethod
    def between_updates(self, read: Callable[[], R]) -> R:
        """Call `read`, which uses `reader`, while no update can change the tables."""

    @abstractmethod
    def progress(self) -> Progress:
        """Return the workers' positions and the queue's batches, after the gradients that the tables have."""

    @abstractmethod
    def update(self, num_required: Quorum, timeout: float | None) -> Summary:
        """Wait for `num_required` gradients, update the tables with them, and publish the next step.

        If the gradient must be clipped but is not finite, only publish the step.

        Calls must not overlap.
        """

    @abstractmethod
    def assign(self, name: str, ids: NDArray[np.int64] | None, rows: NDArray[Any]) -> None:
        """Overwrite the rows of `ids`, or all rows if `ids` is None. The optimizer's state is unchanged."""

    @abstractmethod
    def remove(self, name: str, ids: NDArray[np.int64]) -> None:
        """Remove `ids` (shape `[n]`) from a keyed table, with everything that the table stores for them."""

    @abstractmethod
    def save(self, folder: str, *, is_automatic: bool) -> None:
        """Write a checkpoint between two updates.

        `is_automatic` is True unless the user requested the save. An automatic save fails if the existing checkpoint
        belongs to another training run, or if a table has gained NaNs or infinities since that checkpoint.
        """

    @abstractmethod
    def check_can_save(self, folder: str) -> None:
        """Raise now if an automatic save would fail later.

        If the group can outlive the tables, also write a checkpoint if there is none. On Ray, that restores the tables
        if a shard dies. On a server, a restarted chief would otherwise pair new tables with the old step and positions.
        """

    @abstractmethod
    def restore(self, folder: str) -> None:
        """Verify a checkpoint, load it into the tables, and reset the accumulator to the checkpoint's step."""

    @abstractmethod
    def close(self) -> None:
        """Free the tables, and close all readers."""


def check_fit(needed: int, available: int, total: int | None = None) -> None:
    """Raise if the tables need more bytes than a machine has free.

    On a cluster, `needed` is for one machine, and `total` is for all machines together.
    """
    if needed > available:
        where = "" if total in (None, needed) else f" on one machine ({total} bytes on all machines together)"
        cure = "" if total is None else "shards on more machines, "
        raise ResourceExhaustedError(
            f"Parameters: the tables and their optimizer state need {needed} bytes{where}, but only {available} bytes "
            f"of memory are free; use {cure}fewer rows, or RowWiseAdagrad, whose state is small",
            needed_bytes=needed if total is None else total,
        )


def check_round_fits(name: str, expected: tuple[int, ...], got: tuple[int, ...]) -> None:
    """Raise if a round has a different row shape than the table `name`."""
    if got != expected:
        raise InvalidArgumentError(
            f"update: {name}: expected rows of shape {list(expected)}, got {list(got)}. This step's first gradients "
            "were submitted before the Parameters were created; call take() on the accumulator group to discard them"
        )
