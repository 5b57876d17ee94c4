"""The engine interface. An engine does the arithmetic on gradients and nothing else.

An engine never waits, and knows nothing of steps, workers or locks. Blocks are opaque to the higher layers. They are
immutable, so any number of threads may merge the same blocks. Ids and shapes are validated before they reach an engine.

The engines give bitwise identical results, except for NaN payloads. They compute as follows:

* Within one gradient, the rows of an id are summed in order of appearance, in the accumulate dtype. The sum starts from
  the first row and not from zero, so -0 stays -0.
* Across a log, the rows of an id are summed in log order, again starting from the first row. With ``"MEAN_BY_WEIGHT"``,
  each row is first multiplied by the scalar `weight` that was submitted with its gradient.
* The denominator of a mean is converted to the accumulate dtype, and the sum is divided by it, never multiplied by
  a reciprocal. The quotient is then rounded once to the result dtype, to nearest even.
* A complex row is treated as a real row of twice the width.
"""

from __future__ import annotations

import gc
from abc import ABC, abstractmethod
from collections.abc import Sequence
from typing import TYPE_CHECKING, Any, Protocol, TypeAlias, TypeVar

import numpy as np
from numpy.typing import NDArray

from gradquorum.core.engine.dense_adam import AdamStep, AdamTable, Backlog, DeferTask, Floats
from gradquorum.core.engine.records import ReducerSpec
from gradquorum.core.engine.row_updates import RowUpdate

if TYPE_CHECKING:
    from gradquorum._native import AdamBatch, UpdateBatch
    from gradquorum.core.engine.partition import PackedRows
    from gradquorum.core.engine.records import DenseParts, IdGroups, SparseParts

T = TypeVar("T")

IDLE_THREADS = 0
"""A special thread count: use only the calling thread, and any OpenMP threads that are busy-waiting anyway."""


class Block(Protocol):
    """One or more gradients of one member, in the engine's own representation.

    Attributes:
        num_bytes: the memory that the block keeps alive, including borrowed memory.
        is_zero_copy: whether the block borrows the caller's array.
        finite: False if the block was made with `check_finite=True` and an element is NaN or infinite.
    """

    @property
    def num_bytes(self) -> int: ...
    @property
    def is_zero_copy(self) -> bool: ...
    @property
    def finite(self) -> bool: ...


class PlainBlock(Block, Protocol):
    """A block made by `AbstractSparseReducer.plain_block`.

    Attributes:
        packed_bytes: the number of bytes that `pack` needs.
    """

    @property
    def packed_bytes(self) -> int: ...
    def __len__(self) -> int: ...


class AbstractReducer(ABC):
    """What the reducers of sparse and dense members share."""

    @abstractmethod
    def compact(self, blocks: Sequence[Block]) -> Block:
        """Sum `blocks`, a prefix of a log, without dividing. Return one block that can replace them."""

    @abstractmethod
    def distinct_bytes(self, blocks: Sequence[Block]) -> int:
        """Estimate the size in bytes that a log would have with one row for each id, or with one dense gradient.

        The accumulator uses the estimate to decide whether to call `compact`. Each element counts as
        ``max(dtype.itemsize, accumulate_dtype.itemsize / 2)`` bytes, which is at least half of its size after
        `compact`.
        """

    def resolve(self, result: T) -> T:
        """Complete a result of `block`, `merge` or `compact`. Only a GPU's may be pending; see `core/gpu/reducers`."""
        return result


class AbstractSparseReducer(AbstractReducer):
    """The arithmetic of one sparse member."""

    @abstractmethod
    def block(
        self,
        indices: NDArray[np.int64],
        values: NDArray[Any],
        *,
        weight: float = 1.0,
        zero_copy: bool = False,
        check_finite: bool = False,
    ) -> Block:
        """Make a block from one gradient: sort it by id, sum repeated ids and copy the rows.

        Args:
            indices: the ids, int64 `[n]`. The engine takes ownership of this array.
            values: the rows, `[n, *row]`, in the member's dtype and native byte order, with any strides.
            weight: the gradient's factor in a weighted mean, already rounded to the accumulate dtype.
            zero_copy: whether to borrow `values` for the lifetime of the block instead of copying them. Values are
                borrowed only if they are C-contiguous and their ids are strictly ascending.
            check_finite: whether to check that the rows are finite in the accumulate dtype, after repeats are summed.

        Raises:
            MemoryError: an allocation failed.
        """

    def plain_block(
        self,
        indices: object,
        values: object,
        row_shape: tuple[int, ...],
        num_table_rows: int,
        weight: float,
        zero_copy: bool,
        check_finite: bool,
    ) -> PlainBlock | None:
        """Validate one gradient and make its block in a single call. This is the fast path of `block`.

        The fast path takes int64 ids `[n]` in `[0, num_table_rows)`, and values `[n, *row_shape]` in the member's
        dtype, with n > 0. Both must be contiguous NumPy arrays, or come from `AbstractEngine.coo_memory`. If
        `num_table_rows` is -1, any id is in range.

        Returns:
            The block, or None if the fast path does not apply. The caller must then validate the gradient itself.

        Raises:
            MemoryError: an allocation failed.
        """
        return None

    def pack(self, block: PlainBlock, memory: Any) -> None:
        """Serialize a block for another process. `memory` must have room for `block.packed_bytes` bytes.

        The ids come first, and the values start at the next multiple of 64 bytes. The member's dtype must equal its
        accumulate dtype.
        """
        raise NotImplementedError("an engine that implements plain_block must also implement pack")

    def packed_block(
        self,
        memory: NDArray[np.uint8],
        num_rows: int,
        row_shape: tuple[int, ...],
        num_table_rows: int,
        weight: float,
        zero_copy: bool,
        check_finite: bool,
    ) -> PlainBlock | None:
        """Run `plain_block` on a gradient of `num_rows` rows that `pack` has written to `memory`.

        The arguments come from another process and are untrusted. That process may write to `memory` during the call.
        Return None if the buffer is too small, or if `plain_block` would return None.
        """
        return None

    @abstractmethod
    def merge(
        self, blocks: Sequence[Block], row_shape: tuple[int, ...], num_gradients: int
    ) -> tuple[NDArray[np.int64], NDArray[Any], NDArray[np.int64]]:
        """Return the sum or mean of a log: ascending ids `[r]`, values `[r, *row]`, and counts `[r]`.

        A row's count is the number of gradients that touched the row.
        """

    def consume(
        self, blocks: Sequence[Block], row_shape: tuple[int, ...], num_gradients: int, kept: list[Any]
    ) -> tuple[NDArray[np.int64], NDArray[Any], NDArray[np.int64]]:
        """Merge like `merge`, but possibly free the blocks' values to save memory. Nothing else may use the blocks.

        Pass an empty list as `kept`. Freed blocks cannot be merged again, so this method saves its result in `kept`. If
        the call fails or is interrupted, no gradient is lost: call again with the same `kept` to get the result.
        """
        return self.merge(blocks, row_shape, num_gradients)

    @abstractmethod
    def export_block(self, block: Block) -> SparseParts:
        """Return a copy of a block's content, in a format that all engines share."""

    @abstractmethod
    def import_block(self, parts: SparseParts, num_gradients: int) -> Block:
        """Make a block from a copy of validated `parts`. This is the exact inverse of `export_block`.

        Raises:
            MemoryError: an allocation failed.
        """


class AbstractDenseReducer(AbstractReducer):
    """The arithmetic of one dense member."""

    @abstractmethod
    def block(
        self, value: NDArray[Any] | None, *, weight: float = 1.0, zero_copy: bool = False, check_finite: bool = False
    ) -> Block:
        """Make a block from one gradient, like the sparse reducer. None means that the gradient omits this member."""

    @abstractmethod
    def merge(self, blocks: Sequence[Block], shape: tuple[int, ...], num_gradients: int) -> NDArray[Any]:
        """Return the sum or mean of a log, with the given shape. It is all zeros if no block has a value."""

    @abstractmethod
    def export_block(self, block: Block) -> DenseParts:
        """Return a copy of a block's content, like the sparse reducer."""

    @abstractmethod
    def import_block(self, parts: DenseParts, num_gradients: int) -> Block:
        """Make a block from a copy of validated `parts`, like the sparse reducer."""


Reducer: TypeAlias = AbstractSparseReducer | AbstractDenseReducer
"""The arithmetic of one member. `native.py`, `reference.py` and `weighting.py` have the implementations."""


class AbstractEngine(ABC):
    """A factory of reducers for an accumulator's members, plus the kernels for tables and optimizers."""

    name: str
    tensor_memory: tuple[type, ...] = ()
    """The types of the objects that `coo_memory` returns."""

    @abstractmethod
    def sparse_reducer(self, spec: ReducerSpec) -> AbstractSparseReducer: ...

    @abstractmethod
    def dense_reducer(self, spec: ReducerSpec) -> AbstractDenseReducer: ...

    def coo_memory(self, indices: Any, values: Any, format: str) -> tuple[Any, Any] | None:
        """Return zero-copy buffers of a COO tensor's indices and values, for `plain_block`.

        The indices `[1, n]` are exposed as `[n]`. Both results support the buffer protocol and keep the tensors alive.
        Return None if the tensors need full validation, for example if the values' dtype does not match `format`, which
        is a NumPy dtype character.
        """
        return None

    def coo_tensors(self, type: Any, indices: Any, values: Any) -> tuple[Any, Any] | None:
        """Wrap a reducer's result in tensors of the given type, without a copy. The ids get the shape `[1, n]`.

        Return None if this fast path does not apply.
        """
        return None

    def update_batch(self) -> UpdateBatch | None:
        """Return an empty batch of updates, or None if this engine has no such fast path."""
        return None

    def adam_batch(self) -> AdamBatch | None:
        """Return an empty batch of Adam's updates, or None if this engine has no such fast path."""
        return None

    @abstractmethod
    def split(
        self, indices: NDArray[np.int64], values: NDArray[Any], num_parts: int, bounds: tuple[int, ...] | None
    ) -> list[PackedRows]:
        """Partition a gradient by id. Each part is a copy, and keeps the order of its rows.

        Args:
            indices: the ids, int64 `[n]`, contiguous.
            values: the rows, `[n, *row]`, contiguous, of any dtype.
            num_parts: the number of parts.
            bounds: the ascending ids at which parts 1, 2, ... begin; None to partition by hash.

        Raises:
            MemoryError: an allocation failed.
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
        """Apply a sparse update in place to the rows that a gradient touches, and to their optimizer state.

        All arrays are contiguous, have the table's dtype, and do not overlap.

        Args:
            update: the update rule and its coefficients.
            table: the weights, float32 or float64 `[rows, width]`.
            state: the optimizer state: arrays of shape `[rows, width]`, or `[rows, 1]` for one scalar per row.
            indices: the ids, int64 `[n]`, in any order; repeats are summed first. None means all rows.
            values: the gradient's rows, `[n, width]`.
            num_threads: a thread count, None for all cores, or `IDLE_THREADS`. The result does not depend on it.

        Raises:
            IndexError: an id is outside the table. Nothing has changed.
            MemoryError: an allocation failed.
        """

    @abstractmethod
    def gather_rows(
        self, table: NDArray[Any], indices: NDArray[np.int64], num_threads: int | None = None
    ) -> NDArray[Any]:
        """Return a copy of a table's rows, `[n, width]`. The arguments and errors are as for `update_rows`."""

    @abstractmethod
    def group_ids(self, ids: NDArray[np.int64]) -> IdGroups:
        """Group a contiguous vector of arbitrary ids by value."""

    @abstractmethod
    def sum_bags(
        self,
        table: NDArray[Any],
        ids: NDArray[np.int64],
        bounds: NDArray[np.int64],
        weights: NDArray[Any] | None,
        num_threads: int | None = None,
    ) -> NDArray[Any]:
        """Return the sum of each bag's rows, `[bags, width]`. A sum starts from zero and follows the order of the ids.

        Args:
            table: the weights, float32 or float64 `[rows, width]`. All arrays must be contiguous.
            ids: the ids of all bags, concatenated, `[n]`.
            bounds: the offset of each bag in `ids`, followed by the end of the last bag, `[bags + 1]`.
            weights: the factor for each id's row, `[n]`, in the table's dtype; or None.
            num_threads: see `update_rows`.

        Raises:
            IndexError: an id is outside the table.
            ValueError: the bounds do not ascend from 0 to `n`.
        """

    @abstractmethod
    def merge_rows(self, ids: NDArray[np.int64], rows: Floats, num_threads: int) -> tuple[NDArray[np.int64], Floats]:
        """Return the distinct ids in ascending order, and the sum of each id's rows, computed as in `sum_bags`.

        `rows` is `[n, width]`, with any strides. A column slice of a wider matrix is read without a copy.
        """

    @abstractmethod
    def step_adam(
        self, step: AdamStep, table: AdamTable, ids: NDArray[np.int64] | None, values: Floats, num_threads: int, /
    ) -> None:
        """Apply a full Adam update in place to all rows and their moments. The thread count does not affect the result.

        `values` is the gradient of the rows `ids`, or of all rows if `ids` is None. Other rows have a zero gradient.

        Raises:
            IndexError: an id is outside the table. Nothing has changed.
            ValueError: the ids are not strictly ascending. Nothing has changed.
        """

    @abstractmethod
    def defer_adam_many(self, tasks: Sequence[DeferTask], num_threads: int) -> list[bool]:
        """Run `defer_adam` on several tables. After an error, each table is either fully updated or unchanged."""

    def defer_adam(
        self,
        step: AdamStep,
        table: AdamTable,
        backlog: Backlog,
        ids: NDArray[np.int64],
        values: Floats,
        num_threads: int,
    ) -> bool:
        """Apply an Adam step to the rows `ids`, and defer it for all other rows by adding it to the backlog.

        The *backlog* records a table's deferred steps. When a row is needed, a power series computes the combined
        effect of the steps that the row has missed. Its relative truncation error is at most 2**-24 in float32, and
        1e-14 in float64.

        Returns:
            False if the backlog is full, or if the series would lose that accuracy. Then nothing has changed.
        """
        return self.defer_adam_many([(step, table, backlog, ids, values)], num_threads)[0]

    @abstractmethod
    def flush_deferred(self, table: AdamTable, backlog: Backlog, num_threads: int) -> None:
        """Bring all rows and their moments up to date, which empties the backlog."""

    @abstractmethod
    def flush_deferred_rows(self, table: AdamTable, backlog: Backlog, ids: NDArray[np.int64]) -> None:
        """Bring only the rows `ids` up to date, before the caller writes to them. Other rows' steps stay deferred."""

    @abstractmethod
    def current_rows(self, table: AdamTable, backlog: Backlog, ids: NDArray[np.int64], num_threads: int) -> Floats:
        """Return copies of the rows `ids`, exactly as they would be after `flush_deferred`. Write nothing."""

    @abstractmethod
    def find_keys(
        self, cells: NDArray[np.int64], salt: int, entries: NDArray[np.int64], ids: NDArray[np.int64], oldest: int
    ) -> tuple[NDArray[np.int64], NDArray[np.int64]]:
        """Look up ids in a keyed table's hash index. Another thread or process may be inserting concurrently.

        Args:
            cells: the hash table, whose cells point into `entries`. Its length is a power of two from 2 to 2**32.
            salt: the table's hash salt, in `[0, 2**64)`.
            entries: one entry per known id, `[m, 3]`. The columns are the id, the time of its last update, and its
                *place*. Time is counted in updates of the table. A positive place is the id's row number. An id with a
                negative place has no row yet.
            ids: the ids to look up, `[n]`.
            oldest: the expiry limit. An id that was last updated before this time has expired.

        Returns:
            Two arrays. The first holds the index of each id's entry, or -1 if the id is missing. The second holds each
            id's place, or 0 if the id is missing or has expired.
        """

    @abstractmethod
    def add_keys(self, cells: NDArray[np.int64], salt: int, ids: NDArray[np.int64], numbers: NDArray[np.int64]) -> None:
        """Insert distinct new ids into the hash index. `numbers` are the indices of their entries.

        Raises:
            IndexError: an entry index needs more than 32 bits, or the hash index is full.
        """

    @abstractmethod
    def draw_uniform(
        self, key: int, low: float, span: float, ids: NDArray[np.int64], table: NDArray[Any], slots: NDArray[np.int64]
    ) -> None:
        """Fill the rows `slots` with uniform values in ``[low, low + span)``.

        `ids` holds the id of each of those rows. A row's values depend only on its id and on the random seed `key`.

        Raises:
            IndexError: a slot is outside the table.
        """

    def fence(self) -> None:  # noqa: B027
        """Issue a memory fence. Without the C++ engine, this is a no-op, which is safe only on x86."""

    def hash_references(self, containers: list[object]) -> int:
        """Return a hash of the addresses of the objects that some Python containers hold, in order.

        Only hashes from one engine in one process are comparable.
        """
        keys = [key for container in containers if isinstance(container, dict) for key in dict.keys(container)]
        held = [one for container in containers for one in (container, *gc.get_referents(container))]
        return hash(tuple(map(id, keys + held)))

    def share_openmp_threads(self) -> None:  # noqa: B027
        """Let kernels run on busy-waiting OpenMP threads, such as PyTorch's.

        This applies only to kernels that are called from the main thread.
        """

    def trim_memory(self, min_bytes: int = 0) -> int:
        """Release cached buffers of at least `min_bytes` bytes to the system, and return the bytes released."""
        return 0
