"""The engine interface: the arithmetic on gradients, and nothing else.

An engine makes *blocks* of gradients and merges a log of them. It never waits, knows no step, no worker
and no lock. Blocks are opaque to everything above and immutable once made, so any number of threads may
merge the same ones. All ids and shapes that come in have been checked.

Both engines give the same bits (NaN payloads apart). What they compute:

* Rows of one id within one gradient are added in order of appearance, in the accumulate dtype, starting
  from the first row (so that -0 stays -0).
* Rows of one id in a log are added in the order of the log, again starting from the first, each first
  multiplied by the weight of its gradient under ``"MEAN_BY_WEIGHT"``.
* The sum is *divided* (never multiplied by a reciprocal) by the denominator of the reduction, converted to
  the accumulate dtype, and then converted once to the dtype, round to nearest even.
* A complex row is a real row of twice the width.
"""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Sequence
from typing import TYPE_CHECKING, Any, Protocol

import numpy as np
from numpy.typing import NDArray

from gradquorum.core.engine.dense_adam import AdamStep, AdamTable, Backlog, DeferTask, Floats
from gradquorum.core.engine.records import ReducerSpec
from gradquorum.core.engine.row_updates import RowUpdate

if TYPE_CHECKING:
    from gradquorum.core.engine.partition import PackedRows
    from gradquorum.core.engine.records import DenseParts, IdGroups, SparseParts

IDLE_THREADS = 0
"""As a number of threads: the caller's, and those of OpenMP while they spin. That takes no core from a worker."""


class Block(Protocol):
    """One or several gradients of one member, in the form its engine likes.

    Attributes:
        num_bytes: memory that the block keeps alive, lent memory included.
        lent: whether it reads the caller's array.
        finite: False if `check_finite` was asked for and a row is NaN or infinite.
    """

    @property
    def num_bytes(self) -> int: ...
    @property
    def lent(self) -> bool: ...
    @property
    def finite(self) -> bool: ...


class PlainBlock(Block, Protocol):
    """The block that the fast path, `plain_block`, returns.

    Attributes:
        packed_bytes: memory that `pack` needs.
    """

    @property
    def packed_bytes(self) -> int: ...
    def __len__(self) -> int: ...


class AbstractSparseReducer(ABC):
    """The arithmetic of one sparse member."""

    @abstractmethod
    def block(
        self,
        indices: NDArray[np.int64],
        values: NDArray[Any],
        *,
        weight: float = 1.0,
        lend: bool = False,
        check_finite: bool = False,
    ) -> Block:
        """Put one gradient in order and copy it.

        Args:
            indices: int64 `[n]`, private to the engine from here on.
            values: `[n, *row]` of the dtype, any layout, native byte order.
            weight: the weight of the gradient, already rounded to the accumulate dtype.
            lend: read `values` until the block dies instead of copying them. Only done for C-contiguous
                values whose ids ascend without repeats.
            check_finite: judge the rows, after repeats are summed, in the accumulate dtype.

        Raises:
            MemoryError: there is no room.
        """

    def plain_block(
        self,
        indices: Any,
        values: Any,
        row_shape: tuple[int, ...],
        num_table_rows: int,
        weight: float,
        lend: bool,
        check_finite: bool,
    ) -> PlainBlock | None:
        """Check one gradient and do what `block` does, if it is as plain as can be.

        Plain are int64 ids `[n]` from 0 to below `num_table_rows`, and values `[n, *row_shape]` of the dtype, n above
        0, both in contiguous NumPy arrays or from `coo_memory`. None for all others, right or wrong: they need a
        closer look. With -1 for `num_table_rows` all ids are plain.

        Raises:
            MemoryError: there is no room.
        """
        return None

    def pack(self, block: PlainBlock, memory: Any) -> None:
        """Write a plain block to memory with room for it: ids, then values at the next multiple of 64 bytes.

        The dtype must be that of the sums, too.
        """
        raise NotImplementedError("an engine whose plain_block returns blocks packs them, too")

    def packed_block(
        self,
        memory: Any,
        num_rows: int,
        row_shape: tuple[int, ...],
        num_table_rows: int,
        weight: float,
        lend: bool,
        check_finite: bool,
    ) -> PlainBlock | None:
        """Do what `plain_block` does with the gradient of `num_rows` rows that lies in memory as `pack` writes it.

        The memory may change meanwhile, and nothing that is said of it is trusted. Also None if there is not so much.
        """
        return None

    @abstractmethod
    def merge(
        self, blocks: Sequence[Block], row_shape: tuple[int, ...], num_gradients: int
    ) -> tuple[NDArray[np.int64], NDArray[Any], NDArray[np.int64]]:
        """Return the reduced gradient of a log: ids `[r]`, ascending, values `[r, *row]`, counts `[r]`."""

    def consume(
        self, blocks: Sequence[Block], row_shape: tuple[int, ...], num_gradients: int, kept: list[Any]
    ) -> tuple[NDArray[np.int64], NDArray[Any], NDArray[np.int64]]:
        """Do what `merge` does, in less memory if possible: the blocks, which nobody else may have, may be lost.

        What takes their place is in `kept` at once, and makes a second call return the same. One that fails loses
        nothing.
        """
        return self.merge(blocks, row_shape, num_gradients)

    @abstractmethod
    def compact(self, blocks: Sequence[Block]) -> Block:
        """Merge a prefix of a log, undivided, into one block that can stand in its place."""

    @abstractmethod
    def distinct_bytes(self, blocks: Sequence[Block]) -> int:
        """Estimate the bytes of the distinct rows of a log: an id and a row each.

        An element counts as in the dtype, but at least as half of one in the accumulate dtype.
        """

    @abstractmethod
    def export_block(self, block: Block) -> SparseParts:
        """Return copies of what a block holds, the same for all engines."""

    @abstractmethod
    def import_block(self, parts: SparseParts, num_gradients: int) -> Block:
        """Return a block of that content, which is copied and has been checked; it merges to the same bits.

        Raises:
            MemoryError: there is no room.
        """


class AbstractDenseReducer(ABC):
    """The arithmetic of one dense member."""

    @abstractmethod
    def block(
        self, value: NDArray[Any] | None, *, weight: float = 1.0, lend: bool = False, check_finite: bool = False
    ) -> Block:
        """Copy one gradient, as for the sparse reducer. None is a gradient without this member."""

    @abstractmethod
    def merge(self, blocks: Sequence[Block], shape: tuple[int, ...], num_gradients: int) -> NDArray[Any]:
        """Return the reduced gradient of a log: `shape`, zeros if no block has a value."""

    @abstractmethod
    def compact(self, blocks: Sequence[Block]) -> Block:
        """Add up a prefix of a log, undivided, into one block that can stand in its place."""

    @abstractmethod
    def distinct_bytes(self, blocks: Sequence[Block]) -> int:
        """Return the bytes of one gradient of a log, counted as for sparse members."""

    @abstractmethod
    def export_block(self, block: Block) -> DenseParts:
        """Return copies of what a block holds, as for the sparse reducer."""

    @abstractmethod
    def import_block(self, parts: DenseParts, num_gradients: int) -> Block:
        """Return a block of that content, as for the sparse reducer."""


class AbstractEngine(ABC):
    """Makes the reducers of the members of a round."""

    name: str
    tensor_memory: tuple[type, ...] = ()
    """The types of what `coo_memory` returns."""

    @abstractmethod
    def sparse_reducer(self, spec: ReducerSpec) -> AbstractSparseReducer: ...

    @abstractmethod
    def dense_reducer(self, spec: ReducerSpec) -> AbstractDenseReducer: ...

    def coo_memory(self, indices: Any, values: Any, format: str) -> tuple[Any, Any] | None:
        """Return the memory of a sparse tensor's ids `[1, n]`, as `[n]`, and values, for `plain_block`.

        None where that takes a closer look, as for values of another format (NumPy's character of a dtype). Both export
        their memory by the buffer protocol and keep the tensors alive.
        """
        return None

    def coo_tensors(self, type: Any, indices: Any, values: Any) -> tuple[Any, Any] | None:
        """Return a reducer's result as tensors of a framework's type, ids as `[1, n]`, on the same memory.

        None where that takes a closer look.
        """
        return None

    @abstractmethod
    def split(
        self, indices: NDArray[np.int64], values: NDArray[Any], num_parts: int, bounds: tuple[int, ...] | None
    ) -> list[PackedRows]:
        """Split a gradient by its ids; each part is a copy, its rows in the order in which they are.

        Args:
            indices: int64 `[n]`, contiguous.
            values: `[n, *row]`, contiguous, of any dtype.
            num_parts: how many there are.
            bounds: as for `parts_of`.

        Raises:
            MemoryError: there is no room.
        """

    @abstractmethod
    def update_rows(
        self,
        update: RowUpdate,
        table: NDArray[Any],
        state: tuple[NDArray[Any], ...],
        indices: NDArray[np.int64] | None,
        values: NDArray[Any],
        num_threads: int | None = None,
    ) -> None:
        """Step the rows of a table that a gradient touches, and their optimizer state, in place.

        All arrays are contiguous, have the table's dtype, and do not overlap.

        Args:
            update: the rule and its numbers.
            table: float32 or float64 `[rows, width]`.
            state: the rule's arrays, `[rows, width]`; `[rows, 1]` for a row-wise rule.
            indices: int64 `[n]` in any order; repeats are summed first. None for all rows.
            values: `[n, width]`.
            num_threads: None for all cores, or `IDLE_THREADS`. The bits do not depend on it.

        Raises:
            IndexError: an id is outside the table. Nothing has changed.
            MemoryError: there is no room.
        """

    @abstractmethod
    def gather_rows(
        self, table: NDArray[Any], indices: NDArray[np.int64], num_threads: int | None = None
    ) -> NDArray[Any]:
        """Return a copy of a table's rows, `[n, width]`. Arguments and errors are those of `update_rows`."""

    @abstractmethod
    def group_ids(self, ids: NDArray[np.int64]) -> IdGroups:
        """Group a contiguous vector of any ids by value."""

    @abstractmethod
    def sum_bags(
        self,
        table: NDArray[Any],
        ids: NDArray[np.int64],
        bounds: NDArray[np.int64],
        weights: NDArray[Any] | None,
        num_threads: int | None = None,
    ) -> NDArray[Any]:
        """Return each bag's sum of rows, `[bags, width]`: from zero, and in the order of its ids.

        Args:
            table: float32 or float64 `[rows, width]`. All arrays are contiguous.
            ids: `[n]`, bag after bag.
            bounds: `[bags + 1]`: where each bag begins among the ids, and where the last one ends.
            weights: `[n]` in the table's dtype: what each id's row is multiplied by; or None.
            num_threads: as for `update_rows`.

        Raises:
            IndexError: an id is outside the table.
            ValueError: the bounds do not ascend from 0 to `n`.
        """

    @abstractmethod
    def merge_rows(self, ids: NDArray[np.int64], rows: Floats, num_threads: int) -> tuple[NDArray[np.int64], Floats]:
        """Return the distinct ids in ascending order, and the sum of each one's rows, as `sum_bags` adds them.

        `rows` is `[n, width]`, with any strides. Some columns of a wider matrix are read without a copy.
        """

    @abstractmethod
    def step_adam(
        self, step: AdamStep, table: AdamTable, ids: NDArray[np.int64] | None, values: Floats, num_threads: int
    ) -> None:
        """Step all rows of a table and their moments, in place. The bits do not depend on the number of threads.

        `values` is the gradient of the rows `ids`, or of all rows if that is None. Other rows have a gradient of zero.

        Raises:
            IndexError: an id is outside the table. Nothing has changed.
            ValueError: the ids do not ascend without repeats. Nothing has changed.
        """

    @abstractmethod
    def defer_adams(self, tasks: Sequence[DeferTask], num_threads: int) -> list[bool]:
        """Do `defer_adam` for several tables. After an error, each has made its step wholly or not at all."""

    def defer_adam(
        self,
        step: AdamStep,
        table: AdamTable,
        backlog: Backlog,
        ids: NDArray[np.int64],
        values: Floats,
        num_threads: int,
    ) -> bool:
        """Do what `step_adam` does to the rows `ids`, and add the step to the backlog of the others.

        Returns:
            False if the backlog is full, or would be too inexact with this step. Then nothing has changed.
        """
        return self.defer_adams([(step, table, backlog, ids, values)], num_threads)[0]

    @abstractmethod
    def catch_up(self, table: AdamTable, backlog: Backlog, num_threads: int) -> None:
        """Bring all rows and their moments up to date, which empties the backlog."""

    @abstractmethod
    def catch_up_some(self, table: AdamTable, backlog: Backlog, ids: NDArray[np.int64]) -> None:
        """Bring only the rows of any ids up to date, so that they may be written. The others go on waiting."""

    @abstractmethod
    def current_rows(self, table: AdamTable, backlog: Backlog, ids: NDArray[np.int64], num_threads: int) -> Floats:
        """Return the rows of any ids with the bits that `catch_up` would give them, and write nothing."""

    @abstractmethod
    def find_keys(
        self, cells: NDArray[np.int64], salt: int, entries: NDArray[np.int64], ids: NDArray[np.int64], oldest: int
    ) -> tuple[NDArray[np.int64], NDArray[np.int64]]:
        """Look ids up in the index of a keyed table, which another thread or process may be adding to.

        Args:
            cells: a power of two of them, from 2 to 2**32.
            salt: that of the table, from 0 to below 2**64.
            entries: `[m, 3]`: id, last update and place.
            ids: `[n]`.
            oldest: an id whose last update is below it has no place.

        Returns:
            The number of each id's entry, or -1; and its place, or 0.
        """

    @abstractmethod
    def add_keys(self, cells: NDArray[np.int64], salt: int, ids: NDArray[np.int64], numbers: NDArray[np.int64]) -> None:
        """Give distinct ids that have no cell one each, with the numbers of their entries.

        Raises:
            IndexError: a number needs more than 32 bits, or no cell is left.
        """

    @abstractmethod
    def draw_uniform(
        self, key: int, low: float, span: float, ids: NDArray[np.int64], table: NDArray[Any], slots: NDArray[np.int64]
    ) -> None:
        """Draw the rows of ids into slots of a table, as `keys.uniform` does from `keys.random_bits`.

        Raises:
            IndexError: a slot is outside the table.
        """

    def fence(self) -> None:  # noqa: B027
        """Keep this thread's reads and writes of shared memory in order. Without the native engine only x86 does."""

    def share_openmp_threads(self) -> None:  # noqa: B027
        """Run the main thread's work on the threads of an OpenMP runtime that is loaded by now, while those spin."""

    def trim_memory(self, from_bytes: int = 0) -> int:
        """Give the memory kept for reuse back to the system, in pieces from that size on; return how many bytes."""
        return 0
