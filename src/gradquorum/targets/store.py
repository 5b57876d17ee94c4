"""The interface of the tables behind `Parameters`, wherever they live. All arguments have been checked."""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Callable, Mapping
from typing import Any, NamedTuple, TypeVar

import numpy as np
from numpy.typing import NDArray

from gradquorum.core.errors import InvalidArgumentError, ResourceExhaustedError
from gradquorum.tables.settings import Init
from gradquorum.tables.table_set import Wanted
from gradquorum.tables.view import AbstractReader, Rows

R = TypeVar("R")


class Update(NamedTuple):
    """The record of one update.

    Attributes:
        step: the step of the round: that of the parameters before the update.
        num_gradients: the gradients in it.
        workers: the named workers that contributed, sorted, numbers before strings.
    """

    step: int
    num_gradients: int
    workers: tuple[int | str, ...]


class AbstractStore(ABC):
    """Changes the tables, for the process that made them. All methods may be called from any thread."""

    reader: AbstractReader

    @abstractmethod
    def start(self, inits: Mapping[str, Init], seed: int) -> bool:
        """Give the tables the values of their checkpoint, or else their first ones, and publish their step.

        Returns:
            False if they were there already, with values that no checkpoint may have.

        Raises:
            ResourceExhaustedError: they do not fit into memory.
        """

    def lookup(self, ids: Wanted, timeout: float | None, draws_missing: bool = True) -> Rows:
        """Return copies of rows."""
        return self.reader.lookup(ids, timeout, draws_missing)

    @abstractmethod
    def between_updates(self, read: Callable[[], R]) -> R:
        """Make a call of the `reader` while the tables do not change."""

    @abstractmethod
    def update(self, num_required: int, timeout: float | None) -> Update:
        """Take a round, step the tables by it, and publish the next step. The caller makes one call at a time."""

    @abstractmethod
    def assign(self, name: str, ids: NDArray[np.int64] | None, rows: NDArray[Any]) -> None:
        """Replace rows, or with None all. The optimizer's state stays."""

    @abstractmethod
    def remove(self, name: str, ids: NDArray[np.int64]) -> None:
        """Forget ids `[n]` of a keyed table, with row, optimizer state and count."""

    @abstractmethod
    def save(self, folder: str, *, is_automatic: bool) -> None:
        """Write a checkpoint between two updates, as `folder.save` does."""

    @abstractmethod
    def check_can_save(self, folder: str) -> None:
        """Raise what would make an automatic save fail. On Ray, also see to a checkpoint to go back to."""

    @abstractmethod
    def restore(self, folder: str) -> None:
        """Verify a checkpoint, copy it into the tables, and take the round back to its step."""

    @abstractmethod
    def close(self) -> None:
        """Free the tables, and end all readers."""


def check_fit(needed: int, available: int, total: int | None = None) -> None:
    """Refuse tables that need more bytes than a machine has left; `total` is their size on all, if there are more."""
    if needed > available:
        where = "" if total in (None, needed) else f" on one machine, of {total} on all"
        cure = "" if total is None else "shards on more machines, "
        raise ResourceExhaustedError(
            f"Parameters: expected tables that fit into the {available} bytes of memory left, got {needed} bytes with "
            f"the optimizer's state{where}; take {cure}fewer rows, or RowWiseAdagrad, whose state is small",
            needed_bytes=needed if total is None else total,
        )


def check_round_fits(name: str, expected: tuple[int, ...], got: tuple[int, ...]) -> None:
    """Refuse a round whose rows of a member have another shape than those of its table."""
    if got != expected:
        raise InvalidArgumentError(
            f"update: {name}: expected rows of shape {list(expected)}, got {list(got)} in a round that began before "
            "these Parameters were made; drop it with the group's take"
        )
