"""The native engine, which wraps the C++ kernels. Its results are bitwise identical to those of the NumPy engine.

`interface.py` documents its methods.
"""

from __future__ import annotations

import atexit
from collections.abc import Sequence
from functools import partial
from typing import Any, cast

import numpy as np
from numpy import ndarray
from numpy.typing import NDArray

from gradquorum._native import (
    AdamBatch,
    DenseReducer,
    SparseReducer,
    TensorMemory,
    UpdateBatch,
    add_keys,
    adopt_openmp,
    coo_memory,
    coo_tensors,
    current_rows,
    defer_adam_many,
    draw_uniform,
    end_calls,
    end_openmp_team,
    fence,
    find_keys,
    flush_deferred,
    flush_deferred_rows,
    gather_rows,
    group_ids,
    hash_references,
    merge_rows,
    split,
    step_adam,
    sum_bags,
    trim_memory,
    update_rows,
)
from gradquorum.core.dtypes import is_bfloat16, real_dtype
from gradquorum.core.engine.dense_adam import AdamTable, Backlog, DeferTask, Floats
from gradquorum.core.engine.interface import (
    AbstractDenseReducer,
    AbstractEngine,
    AbstractSparseReducer,
    Block,
    PlainBlock,
)
from gradquorum.core.engine.partition import PackedRows
from gradquorum.core.engine.records import DenseParts, IdGroups, ReducerSpec, SparseParts, as_plain
from gradquorum.core.engine.row_updates import RowUpdate
from gradquorum.core.system.cores import num_cores
from gradquorum.core.system.forks import at_fork, may_be_forked_child

atexit.register(end_calls)

_INT64 = np.dtype(np.int64)
_BlockOptions = tuple[tuple[int, ...], int, float, bool, bool]
"""The arguments of `plain_block` after the gradient."""

_SMALL_UPDATE = 4096
"""An update of fewer elements runs on one thread anyway, and counting the cores would take longer than the update."""


def _num_threads(asked: int | None) -> int:
    """Return the number of threads for a kernel: `asked`, or by default one for each available core."""
    return num_cores() if asked is None else asked


class _NativeReducer:
    """A base class that holds the C++ reducer and converts arrays for it."""

    __slots__ = ("_as_bits", "_dtype", "_native", "_reals")

    def __init__(self, spec: ReducerSpec, native_type: Any) -> None:
        self._dtype = spec.dtype
        # The dtypes of the gradients and of their sums. A complex dtype is replaced by the dtype of its real part.
        self._reals = real_dtype(spec.dtype), real_dtype(spec.accumulate_dtype)
        self._as_bits = is_bfloat16(spec.dtype)
        self._native = native_type(
            spec.dtype.name, spec.accumulate_dtype.name, spec.reduction_type, _num_threads(spec.num_threads)
        )

    def _as_native_input(self, values: NDArray[Any]) -> NDArray[Any]:
        """Return a contiguous, aligned array. View bfloat16, which the buffer protocol lacks, as uint16."""
        flags = values.flags
        if not flags.c_contiguous or not flags.aligned:
            values = np.array(values, order="C")
        if self._as_bits:
            return values.view(np.uint16)
        # Give C++ the exact dtype that it expects. Equal dtypes can have different type codes, as longdouble and
        # float64 do on Windows and Apple silicon.
        if values.dtype is not self._dtype:
            return values.view(self._dtype)
        return values

    def compact(self, blocks: Sequence[Block]) -> Block:
        block: Block = self._native.compact(blocks)
        return block

    def distinct_bytes(self, blocks: Sequence[Block]) -> int:
        num_bytes: int = self._native.distinct_bytes(blocks)
        return num_bytes


def _plain_block_of_bits(
    native: SparseReducer, bfloat16: np.dtype[np.generic], indices: object, values: object, *options: *_BlockOptions
) -> PlainBlock | None:
    """Run `plain_block` on bfloat16 values. C++ reads them as uint16."""
    if type(values) is not ndarray or values.dtype != bfloat16:
        return None
    return native.plain_block(indices, values.view(np.uint16), *options)


class _SparseReducer(_NativeReducer, AbstractSparseReducer):
    __slots__ = ("_merge",)

    def __init__(self, spec: ReducerSpec) -> None:
        super().__init__(spec, SparseReducer)
        self._merge = self._native.merge
        # The C++ functions themselves override these methods, because a Python wrapper would slow down the fast path.
        native: SparseReducer = self._native
        plain_block = partial(_plain_block_of_bits, native, spec.dtype) if self._as_bits else native.plain_block
        self.plain_block = plain_block  # type: ignore[method-assign]
        self.packed_block = native.packed_block  # type: ignore[method-assign]
        self.pack = native.pack  # type: ignore[method-assign, assignment]

    def block(
        self,
        indices: NDArray[np.int64],
        values: NDArray[Any],
        *,
        weight: float = 1.0,
        zero_copy: bool = False,
        check_finite: bool = False,
    ) -> Block:
        readable = self._as_native_input(values)
        # `zero_copy` lets the block borrow the caller's array. That is impossible if `_as_native_input` had to copy it.
        zero_copy = zero_copy and values.flags.c_contiguous and values.flags.aligned
        block: Block = self._native.block(indices, readable, weight, zero_copy, check_finite)
        return block

    def merge(
        self, blocks: Sequence[Block], row_shape: tuple[int, ...], num_gradients: int
    ) -> tuple[NDArray[np.int64], NDArray[Any], NDArray[np.int64]]:
        indices, values, counts = self._merge(blocks, row_shape, num_gradients)
        return indices, values.view(self._dtype) if self._as_bits else values, counts

    def consume(
        self, blocks: Sequence[Block], row_shape: tuple[int, ...], num_gradients: int, kept: list[Any]
    ) -> tuple[NDArray[np.int64], NDArray[Any], NDArray[np.int64]]:
        # C++ may free the blocks, so they can be merged only once. If this call is interrupted, a retry finds the
        # result in `kept`.
        if not kept:
            self._native.consume(blocks, row_shape, num_gradients, kept)
        indices, values, counts = kept[0]
        num_rows = len(indices) // _INT64.itemsize
        return (
            np.ndarray((num_rows,), _INT64, indices),
            np.ndarray((num_rows, *row_shape), self._dtype, values),
            np.ndarray((num_rows,), _INT64, counts),
        )

    def export_block(self, block: Block) -> SparseParts:
        # `summed` is True if the rows are stored in `accumulate_dtype` instead of the gradients' own dtype.
        num_rows, width, summed, weight, indices, rows, counts = self._native.export_block(block)
        return SparseParts(
            ndarray((num_rows,), _INT64, indices),
            ndarray((num_rows, width), self._reals[summed], rows),
            None if counts is None else ndarray((num_rows,), _INT64, counts),
            weight,
        )

    def import_block(self, parts: SparseParts, num_gradients: int) -> Block:
        summed = parts.rows.dtype != self._reals[0]
        rows = as_plain(parts.rows)
        block: Block = self._native.import_block(parts.indices, rows, summed, parts.counts, parts.weight, num_gradients)
        return block


class _DenseReducer(_NativeReducer, AbstractDenseReducer):
    __slots__ = ()

    def __init__(self, spec: ReducerSpec) -> None:
        super().__init__(spec, DenseReducer)

    def block(
        self, value: NDArray[Any] | None, *, weight: float = 1.0, zero_copy: bool = False, check_finite: bool = False
    ) -> Block:
        readable = None
        if value is not None:
            readable = self._as_native_input(value)
            zero_copy = zero_copy and value.flags.c_contiguous and value.flags.aligned
        block: Block = self._native.block(readable, weight, zero_copy, check_finite)
        return block

    def merge(self, blocks: Sequence[Block], shape: tuple[int, ...], num_gradients: int) -> NDArray[Any]:
        return ndarray(shape, self._dtype, self._native.merge(blocks, shape, num_gradients))

    def export_block(self, block: Block) -> DenseParts:
        # A block can be the sum of several gradients. A worker may omit a parameter from its gradient, so
        # `num_carriers` counts the gradients that have a value for this parameter.
        size, summed, weight, compacted, num_carriers, total = self._native.export_block(block)
        array = None if num_carriers == 0 else ndarray((size,), self._reals[summed], total)
        return DenseParts(array, num_carriers, weight, compacted)

    def import_block(self, parts: DenseParts, num_gradients: int) -> Block:
        total, summed = None, False
        if parts.total is not None:
            total, summed = as_plain(parts.total), parts.total.dtype != self._reals[0]
        block: Block = self._native.import_block(total, summed, parts.weight, parts.weighted, parts.num_carriers)
        return block


class NativeEngine(AbstractEngine):
    """The engine whose reducers run in C++ without the GIL, on up to `ReducerSpec.num_threads` threads."""

    name = "native"
    tensor_memory = (TensorMemory,)
    coo_memory = staticmethod(coo_memory)  # A Python wrapper would slow down the fast path.
    coo_tensors = staticmethod(coo_tensors)
    fence = staticmethod(fence)
    hash_references = staticmethod(hash_references)
    step_adam = staticmethod(step_adam)
    trim_memory = staticmethod(trim_memory)
    update_batch = UpdateBatch
    adam_batch = AdamBatch

    def sparse_reducer(self, spec: ReducerSpec) -> AbstractSparseReducer:
        return _SparseReducer(spec)

    def dense_reducer(self, spec: ReducerSpec) -> AbstractDenseReducer:
        return _DenseReducer(spec)

    def split(
        self, indices: NDArray[np.int64], values: NDArray[Any], num_parts: int, bounds: tuple[int, ...] | None
    ) -> list[PackedRows]:
        firsts = None if bounds is None else np.array(bounds, _INT64)
        return [PackedRows(*part) for part in split(indices, as_plain(values), num_parts, firsts)]

    def update_rows(
        self,
        update: RowUpdate,
        table: NDArray[Any],
        state: tuple[NDArray[Any], ...],
        indices: NDArray[np.int64] | None,
        values: NDArray[Any],
        num_threads: int | None = None,
    ) -> None:
        num_threads = 1 if values.size < _SMALL_UPDATE else _num_threads(num_threads)
        update_rows(*update, table, state, indices, values, num_threads)

    def gather_rows(
        self, table: NDArray[Any], indices: NDArray[np.int64], num_threads: int | None = None
    ) -> NDArray[Any]:
        return cast("NDArray[Any]", gather_rows(table, indices, _num_threads(num_threads)))

    def group_ids(self, ids: NDArray[np.int64]) -> IdGroups:
        return IdGroups(*group_ids(ids))

    def sum_bags(
        self,
        table: NDArray[Any],
        ids: NDArray[np.int64],
        bounds: NDArray[np.int64],
        weights: NDArray[Any] | None,
        num_threads: int | None = None,
    ) -> NDArray[Any]:
        return cast("NDArray[Any]", sum_bags(table, ids, bounds, weights, _num_threads(num_threads)))

    def merge_rows(self, ids: NDArray[np.int64], rows: Floats, num_threads: int) -> tuple[NDArray[np.int64], Floats]:
        if rows.strides[1] != rows.itemsize or rows.strides[0] < rows.shape[1] * rows.itemsize:
            rows = rows.copy()
        return merge_rows(ids, rows, num_threads)

    def defer_adam_many(self, tasks: Sequence[DeferTask], num_threads: int) -> list[bool]:
        return defer_adam_many(tuple(tasks), num_threads)

    def flush_deferred(self, table: AdamTable, backlog: Backlog, num_threads: int) -> None:
        flush_deferred(table, *backlog, num_threads)

    def flush_deferred_rows(self, table: AdamTable, backlog: Backlog, ids: NDArray[np.int64]) -> None:
        flush_deferred_rows(table, *backlog, ids)

    def current_rows(self, table: AdamTable, backlog: Backlog, ids: NDArray[np.int64], num_threads: int) -> Floats:
        return cast("Floats", current_rows(table, *backlog, ids, num_threads))

    def find_keys(
        self, cells: NDArray[np.int64], salt: int, entries: NDArray[np.int64], ids: NDArray[np.int64], oldest: int
    ) -> tuple[NDArray[np.int64], NDArray[np.int64]]:
        return cast("tuple[Any, Any]", find_keys(cells, salt, entries, ids, oldest))

    def add_keys(self, cells: NDArray[np.int64], salt: int, ids: NDArray[np.int64], numbers: NDArray[np.int64]) -> None:
        add_keys(cells, salt, ids, numbers)

    def draw_uniform(
        self, key: int, low: float, span: float, ids: NDArray[np.int64], table: NDArray[Any], slots: NDArray[np.int64]
    ) -> None:
        draw_uniform(key, low, span, ids, table, slots)

    def share_openmp_threads(self) -> None:
        if not may_be_forked_child() and adopt_openmp():
            at_fork(before=end_openmp_team)
