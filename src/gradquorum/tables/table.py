"""A parameter table with its optimizer state. It expects validated input, and does no locking."""

from __future__ import annotations

import math
from abc import ABC, abstractmethod
from collections.abc import Iterator, Mapping
from typing import Any, NamedTuple

import numpy as np
from numpy.typing import NDArray

from gradquorum.core.engine.interface import IDLE_THREADS, AbstractEngine
from gradquorum.core.engine.keys import INIT_CHUNK_ELEMENTS
from gradquorum.core.engine.partition import ALIGNMENT
from gradquorum.core.engine.row_updates import RowUpdate
from gradquorum.tables.initializers import Initializer, Uniform, key_of, write_initial_rows
from gradquorum.tables.optimizers import RowOptimizer, Statistic, is_custom
from gradquorum.tables.settings import Keying, TableSpec
from gradquorum.tables.share import Share, Slots, slices

Part = dict[str, NDArray[Any]]
"""A chunk of n rows of a table. It maps "ids" to an array `[n]`, and each column's name to an array `[n, width]`."""


class TableLayout(NamedTuple):
    """Everything that is needed to create a table."""

    spec: TableSpec
    optimizer: RowOptimizer | None = None
    """The optimizer, or None for a read-only table."""
    share: Share = Share()
    keying: Keying | None = None
    """The settings of a keyed table."""

    @property
    def kind(self) -> str:
        """The name of the optimizer in checkpoints."""
        return "" if self.optimizer is None else self.optimizer.kind

    @property
    def is_statistic(self) -> bool:
        """Whether the table holds a running statistic, which is never clipped, and which a checkpoint may lack."""
        return type(self.optimizer) is Statistic

    @property
    def widths(self) -> dict[str, int]:
        """The number of elements per id in each column: `rows`, and each array of the optimizer state."""
        width, optimizer = math.prod(self.spec.shape[1:]), self.optimizer
        state = {} if optimizer is None else dict.fromkeys(optimizer.state_names, 1 if optimizer.is_rowwise else width)
        return {"rows": width, **state}

    @property
    def num_bytes(self) -> int:
        """The total size of all columns. It is 0 for a keyed table, which starts empty."""
        if self.spec.is_keyed:
            return 0
        return len(Slots(self.spec.shape[0], self.share)) * sum(self.widths.values()) * self.spec.dtype.itemsize


class AbstractTable(ABC):
    """The rows of one table, or a shard's share of them, with their optimizer state. Callers use ids, not slots.

    Attributes:
        layout: the table's layout. Its optimizer may be replaced by another of the same type.
        num_updates: the number of updates so far, which is Adam's t.
    """

    def __init__(self, layout: TableLayout, engine: AbstractEngine) -> None:
        self.layout, self.num_updates, self._engine = layout, 0, engine  # The engine (C++ or NumPy) does the math.

    @abstractmethod
    def __len__(self) -> int:
        """Return the number of rows stored in this table."""

    @abstractmethod
    def lookup(self, ids: NDArray[np.int64] | None, initialize_missing: bool = True) -> NDArray[Any]:
        """Return copies of rows, with shape `[*ids.shape, *row_shape]`, or all rows if `ids` is None.

        For an id that is absent from a keyed table, return its initial values, or zeros if not `initialize_missing`.
        """

    @abstractmethod
    def assign(self, ids: NDArray[np.int64] | None, rows: NDArray[Any]) -> None:
        """Overwrite rows, or all rows if `ids` is None. The optimizer state does not change."""

    def next_step(self, lr: float, *, dense: bool) -> RowUpdate:
        """Return the optimizer's coefficients for the next `update`. Validate them, so that `update` need not."""
        optimizer = self.layout.optimizer
        assert optimizer is not None
        step = optimizer.row_update(lr, self.num_updates + 1, dense=dense)
        if is_custom(optimizer):  # Validate a user-defined optimizer by applying its update to an empty table.
            rows, *state = (np.empty((0, width), self.layout.spec.dtype) for width in self.layout.widths.values())
            self._engine.update_rows(step, rows, tuple(state), np.empty(0, np.int64), rows.copy(), 1)
        return step

    def reserve(self, count: int) -> None:  # noqa: B027
        """Reserve memory for an `update` or `assign` of `count` ids, or raise `ResourceExhaustedError`."""

    @abstractmethod
    def update(self, step: RowUpdate, ids: NDArray[np.int64] | None, values: NDArray[Any], threads: int | None) -> None:
        """Update the rows with the gradient `values`, which is dense if `ids` is None. `step` is from `next_step`."""

    @abstractmethod
    def parts(self, num_rows: int) -> Iterator[Part]:
        """Yield all `ids` with their columns, at most `num_rows` at a time. The arrays may be views of the table."""

    @abstractmethod
    def restore(self, part: Mapping[str, NDArray[Any]]) -> None:
        """Copy a part into the table. The part may come from any shard; ids outside this table's share are skipped."""


class Columns:
    """The arrays of a fixed-size table, or of a shard of one, as a checkpoint reads and writes them."""

    def __init__(self, layout: TableLayout, columns: Part) -> None:
        self.layout = layout
        self.columns = columns
        self.num_updates = 0
        self._slots = Slots(layout.spec.shape[0], layout.share)

    def parts(self, num_rows: int) -> Iterator[Part]:
        for slots in slices(len(self._slots), num_rows):
            yield {"ids": self._slots.ids(slots), **{name: array[slots] for name, array in self.columns.items()}}

    def restore(self, part: Mapping[str, NDArray[Any]]) -> None:
        ours = self.layout.share.find(part["ids"])
        slots = self._slots.of(part["ids"][ours])
        for name, array in self.columns.items():
            array[slots] = part[name][ours]


class Table(AbstractTable):
    """A fixed-size table, whose ids range from 0 to its size minus 1."""

    def __init__(self, layout: TableLayout, engine: AbstractEngine, memory: NDArray[np.uint8] | None = None) -> None:
        """Allocate zero-filled rows or, if `memory` is given, use its first bytes as the rows."""
        super().__init__(layout, engine)
        self._slots = Slots(layout.spec.shape[0], layout.share)
        self._columns: dict[str, NDArray[Any]] = {}
        for name, width in layout.widths.items():
            if memory is None or name != "rows":
                memory = aligned_zeros(len(self) * width * layout.spec.dtype.itemsize)
            self._columns[name] = np.ndarray((len(self), width), layout.spec.dtype.name, memory)
        self._rows, self._state = self._columns["rows"], tuple(self._columns.values())[1:]
        self._shaped = self._rows.reshape(len(self), *layout.spec.shape[1:])
        for array in self._state:
            # Skip the fill if the initial value is 0. The array is already zeroed, and uses no memory until written.
            if first := layout.optimizer and layout.optimizer.initial_state:
                array.fill(first)

    def __len__(self) -> int:
        return len(self._slots)

    def lookup(self, ids: NDArray[np.int64] | None, initialize_missing: bool = True) -> NDArray[Any]:
        if ids is None:
            return self._shaped.copy()
        rows = self._engine.gather_rows(self._rows, self._slots.of(ids.ravel()), IDLE_THREADS)
        return rows.reshape(ids.shape + self._shaped.shape[1:])

    def view(self, span: slice) -> NDArray[Any]:
        """Return the rows of this share whose ids are in `span`, in order. The result may be a view of the table."""
        if self.layout.share.num_shards == 1:
            return self._shaped[span]
        ids = np.arange(span.start, span.stop, dtype=np.int64)
        return self.lookup(ids[self.layout.share.find(ids)])

    def assign(self, ids: NDArray[np.int64] | None, rows: NDArray[Any]) -> None:
        self._shaped[... if ids is None else self._slots.of(ids)] = rows

    def has_nan(self) -> bool:
        """Return whether any element is NaN."""
        return bool(np.isnan(self._rows.max(initial=0)))

    def draw(self, initializer: Initializer, seed: int, member: str) -> None:
        """Fill all rows with their initial values. `member` is the table's name, which is part of the random seed."""
        for slots in slices(len(self), 1 << 16):
            ids, rows = self._slots.ids(slots), self._rows[slots]
            if type(initializer) is Uniform:
                places = np.arange(len(ids), dtype=np.int64)
                write_initial_rows(initializer, self._engine, key_of(seed, member), ids, rows, places)
            else:  # This includes subclasses of `Uniform`, because they may override `draw`.
                for some in slices(len(ids), INIT_CHUNK_ELEMENTS // max(rows.shape[1], 1)):
                    rows[some] = initializer.draw(seed, member, ids[some], rows.shape[1])

    def update(self, step: RowUpdate, ids: NDArray[np.int64] | None, values: NDArray[Any], threads: int | None) -> None:
        slots = None if ids is None else self._slots.of(ids)
        self._engine.update_rows(step, self._rows, self._state, slots, as_matrix(values), threads)
        self.num_updates += 1

    def parts(self, num_rows: int) -> Iterator[Part]:
        return Columns(self.layout, self._columns).parts(num_rows)

    def restore(self, part: Mapping[str, NDArray[Any]]) -> None:
        Columns(self.layout, self._columns).restore(part)


def as_matrix(values: NDArray[Any]) -> NDArray[Any]:
    """Reshape contiguous `values` from `[n, *row_shape]` to `[n, width]`. The result is a plain `ndarray` view."""
    return np.asarray(values).reshape(len(values), math.prod(values.shape[1:]))


def aligned_zeros(num_bytes: int) -> NDArray[np.uint8]:
    """Return zeros that are aligned to a cache line, so that each row spans as few lines as possible."""
    memory = np.zeros(num_bytes + ALIGNMENT, np.uint8)
    return memory[-memory.ctypes.data % ALIGNMENT :]
