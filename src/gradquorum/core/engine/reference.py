"""The reference engine: all of the library's arithmetic, in slow and simple NumPy code.

The native engine does the same arithmetic in C++. The tests compare it with this code, which is also the fallback if
the C++ extension is missing.

`interface.py` documents the methods.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from typing import Any, NamedTuple, cast

import numpy as np
from numpy.typing import NDArray

from gradquorum.core.dtypes import convert, real_dtype, with_ieee_floats
from gradquorum.core.engine import dense_adam, keys
from gradquorum.core.engine.dense_adam import AdamStep, AdamTable, Backlog, DeferTask, Floats
from gradquorum.core.engine.interface import AbstractDenseReducer, AbstractEngine, AbstractSparseReducer, Block
from gradquorum.core.engine.partition import split
from gradquorum.core.engine.records import DenseParts, IdGroups, ReducerSpec, SparseParts, total_weight
from gradquorum.core.engine.row_updates import RowUpdate, check_state, step_rows


class _SparseBlock(NamedTuple):
    """One sparse gradient, or the sum of several. `is_zero_copy` means that `rows` is the caller's array."""

    indices: NDArray[np.int64]
    """The ids, `[n]`, ascending and unique."""
    rows: NDArray[Any]
    """The rows, `[n, width]`. They have the gradients' dtype, or the accumulate dtype if anything was summed."""
    counts: NDArray[np.int64] | None
    """The number of gradients that touched each row, `[n]`; None for a single gradient."""
    weight: float
    """The gradient's weight in a weighted mean. A sum has the total weight, and its rows are already weighted."""
    is_zero_copy: bool
    finite: bool
    """False if a value is NaN or infinite. It is always True if the block was created without `check_finite`."""

    @property
    def num_bytes(self) -> int:
        return self.indices.nbytes + self.rows.nbytes + (0 if self.counts is None else self.counts.nbytes)


class _DenseBlock(NamedTuple):
    """One gradient, or the running sum of several."""

    total: NDArray[Any] | None
    """The flattened values, `[n]`, in a real dtype; None if no worker has sent a value for this parameter yet."""
    num_carriers: int
    """The number of gradients in `total`. A worker that omitted this parameter does not count."""
    weight: float
    weighted: bool
    """Whether the weights have already been applied to `total`."""
    is_zero_copy: bool
    finite: bool

    @property
    def num_bytes(self) -> int:
        return 0 if self.total is None else self.total.nbytes


class _Arithmetic:
    """The base class of the sparse and dense reducers. It handles weights, denominators and dtype conversion."""

    def __init__(self, spec: ReducerSpec) -> None:
        self._dtype = real_dtype(spec.dtype)
        self._accumulate = real_dtype(spec.accumulate_dtype)
        self._result_dtype = spec.dtype
        self._reduction = spec.reduction_type
        self._element_bytes = max(self._dtype.itemsize, self._accumulate.itemsize // 2)
        """The bytes per value in the size estimate of `distinct_bytes`. `interface.py` specifies the formula."""

    def _weighted(self, rows: NDArray[Any], weight: float) -> NDArray[Any]:
        if self._reduction != "MEAN_BY_WEIGHT":
            return rows
        return cast("NDArray[Any]", rows * self._accumulate.type(weight))

    def _reduced(
        self, sums: NDArray[Any], counts: NDArray[np.int64] | int, num_gradients: int, weight: float
    ) -> NDArray[Any]:
        """Divide the sums `[r, width]` by their denominators, and round them once to the result dtype."""
        if self._reduction == "MEAN":
            sums = sums / np.asarray(counts).reshape(-1, 1).astype(self._accumulate)
        elif self._reduction == "MEAN_BY_COUNT":
            sums = sums / self._accumulate.type(num_gradients)
        elif self._reduction == "MEAN_BY_WEIGHT":
            sums = sums / self._accumulate.type(weight)
        return convert(sums, self._dtype).view(self._result_dtype)


class _SparseReducer(_Arithmetic, AbstractSparseReducer):
    @with_ieee_floats
    def block(
        self,
        indices: NDArray[np.int64],
        values: NDArray[Any],
        *,
        weight: float = 1.0,
        zero_copy: bool = False,
        check_finite: bool = False,
    ) -> Block:
        width = math.prod(values.shape[1:]) * (values.itemsize // self._dtype.itemsize)
        zero_copy = zero_copy and values.flags.c_contiguous and _ascends(indices)
        if not values.flags.c_contiguous:
            values = np.ascontiguousarray(values)
        rows = values.view(self._dtype).reshape(len(indices), width)
        if not zero_copy:
            indices, rows = _coalesce(indices, rows, self._accumulate)
        finite = not check_finite or bool(np.isfinite(rows.astype(self._accumulate, copy=False)).all())
        return _SparseBlock(indices, rows, None, weight, zero_copy, finite)

    @with_ieee_floats
    def merge(
        self, blocks: Sequence[Block], row_shape: tuple[int, ...], num_gradients: int
    ) -> tuple[NDArray[np.int64], NDArray[Any], NDArray[np.int64]]:
        indices, sums, counts, weight = self._sum(cast("Sequence[_SparseBlock]", blocks))
        values = self._reduced(sums, counts, num_gradients, weight)
        return indices, values.reshape(len(indices), *row_shape), counts

    @with_ieee_floats
    def compact(self, blocks: Sequence[Block]) -> Block:
        indices, sums, counts, weight = self._sum(cast("Sequence[_SparseBlock]", blocks))
        return _SparseBlock(indices, sums, counts, weight, is_zero_copy=False, finite=True)

    def distinct_bytes(self, blocks: Sequence[Block]) -> int:
        sparse = cast("Sequence[_SparseBlock]", blocks)
        distinct = len(np.unique(np.concatenate([block.indices for block in sparse])))
        return distinct * (8 + _width(sparse) * self._element_bytes)

    def export_block(self, block: Block) -> SparseParts:
        sparse = cast("_SparseBlock", block)
        counts = None if sparse.counts is None else sparse.counts.copy()
        return SparseParts(sparse.indices.copy(), sparse.rows.copy(), counts, sparse.weight)

    def import_block(self, parts: SparseParts, num_gradients: int) -> Block:
        counts = None if parts.counts is None else parts.counts.copy()
        return _SparseBlock(
            parts.indices.copy(), parts.rows.copy(), counts, parts.weight, is_zero_copy=False, finite=True
        )

    def _sum(self, blocks: Sequence[_SparseBlock]) -> tuple[NDArray[np.int64], NDArray[Any], NDArray[np.int64], float]:
        """Sum the rows of each id in the order of `blocks`.

        Each sum starts from its first row instead of 0.0, because adding 0.0 would turn -0.0 into 0.0.
        """
        indices = np.unique(np.concatenate([block.indices for block in blocks]))
        width = _width(blocks)
        sums = np.empty((len(indices), width), self._accumulate)
        counts = np.zeros(len(indices), np.int64)
        for block in blocks:
            if not len(block.indices):
                continue  # An empty gradient may have a different row shape.
            rows = block.rows.astype(self._accumulate, copy=False)
            if block.counts is None:
                rows = self._weighted(rows, block.weight)
            at = np.searchsorted(indices, block.indices)
            first = counts[at] == 0
            sums[at[first]] = rows[first]
            sums[at[~first]] += rows[~first]
            counts[at] += 1 if block.counts is None else block.counts
        return indices, sums, counts, total_weight(blocks)


class _DenseReducer(_Arithmetic, AbstractDenseReducer):
    @with_ieee_floats
    def block(
        self, value: NDArray[Any] | None, *, weight: float = 1.0, zero_copy: bool = False, check_finite: bool = False
    ) -> Block:
        if value is None:
            return _DenseBlock(None, 0, weight, weighted=False, is_zero_copy=False, finite=True)
        zero_copy = zero_copy and value.flags.c_contiguous
        total = np.ascontiguousarray(value).reshape(-1).view(self._dtype)
        if not zero_copy:
            total = total.copy()
        finite = not check_finite or bool(np.isfinite(total.astype(self._accumulate, copy=False)).all())
        return _DenseBlock(total, 1, weight, weighted=False, is_zero_copy=zero_copy, finite=finite)

    @with_ieee_floats
    def merge(self, blocks: Sequence[Block], shape: tuple[int, ...], num_gradients: int) -> NDArray[Any]:
        summed = self._sum(cast("Sequence[_DenseBlock]", blocks))
        if summed.total is None:
            return np.zeros(shape, self._result_dtype)
        values = self._reduced(summed.total.reshape(1, -1), summed.num_carriers, num_gradients, summed.weight)
        return values.reshape(shape)

    @with_ieee_floats
    def compact(self, blocks: Sequence[Block]) -> Block:
        return self._sum(cast("Sequence[_DenseBlock]", blocks))

    def distinct_bytes(self, blocks: Sequence[Block]) -> int:
        sizes = (block.total.size for block in cast("Sequence[_DenseBlock]", blocks) if block.total is not None)
        return max(sizes, default=0) * self._element_bytes

    def export_block(self, block: Block) -> DenseParts:
        dense = cast("_DenseBlock", block)
        total = None if dense.total is None else dense.total.copy()
        return DenseParts(total, dense.num_carriers, dense.weight, dense.weighted)

    def import_block(self, parts: DenseParts, num_gradients: int) -> Block:
        total = None if parts.total is None else parts.total.copy()
        return _DenseBlock(total, parts.num_carriers, parts.weight, parts.weighted, is_zero_copy=False, finite=True)

    def _sum(self, blocks: Sequence[_DenseBlock]) -> _DenseBlock:
        total: NDArray[Any] | None = None
        for block in blocks:
            if block.total is None:
                continue
            value = block.total.astype(self._accumulate, copy=False)
            if not block.weighted:
                value = self._weighted(value, block.weight)
            if total is None:
                total = value.copy()
            else:
                total += value
        count = sum(block.num_carriers for block in blocks)
        return _DenseBlock(total, count, total_weight(blocks), weighted=True, is_zero_copy=False, finite=True)


class ReferenceEngine(AbstractEngine):
    """The engine whose reducers use only NumPy."""

    name = "reference"
    split = staticmethod(split)

    def sparse_reducer(self, spec: ReducerSpec) -> AbstractSparseReducer:
        # `np.unique` imports numpy.ma on first use. Ctrl-C during that import would leave the import lock held and make
        # later calls hang, so import it now.
        import numpy.ma  # noqa: F401

        return _SparseReducer(spec)

    def dense_reducer(self, spec: ReducerSpec) -> AbstractDenseReducer:
        return _DenseReducer(spec)

    @with_ieee_floats
    def update_rows(
        self,
        update: RowUpdate,
        table: NDArray[Any],
        state: tuple[NDArray[Any], ...],
        indices: NDArray[np.int64] | None,
        values: NDArray[Any],
        num_threads: int | None = None,
    ) -> None:
        check_state(update, table, state)
        if indices is not None:
            _check_in_table(indices, table)
            indices, values = _coalesce(indices, values, table.dtype)
        if values.size:
            step_rows(update, table, state, slice(None) if indices is None else indices, values)

    def gather_rows(
        self, table: NDArray[Any], indices: NDArray[np.int64], num_threads: int | None = None
    ) -> NDArray[Any]:
        _check_in_table(indices, table)
        rows: NDArray[Any] = table[indices]
        return rows

    def group_ids(self, ids: NDArray[np.int64]) -> IdGroups:
        distinct, places, counts = np.unique(ids, return_inverse=True, return_counts=True)
        return IdGroups(distinct, places, ids.argsort(kind="stable"), np.append(0, counts.cumsum()))

    @with_ieee_floats
    def sum_bags(
        self,
        table: NDArray[Any],
        ids: NDArray[np.int64],
        bounds: NDArray[np.int64],
        weights: NDArray[Any] | None,
        num_threads: int | None = None,
    ) -> NDArray[Any]:
        _check_in_table(ids, table)
        if not len(bounds) or bounds[0] != 0 or bounds[-1] != len(ids) or (bounds[1:] < bounds[:-1]).any():
            raise ValueError("bounds: expected ascending offsets from 0 to the number of ids")
        rows = table[ids] if weights is None else table[ids] * weights[:, None]
        sums = np.zeros((len(bounds) - 1, table.shape[1]), table.dtype)
        np.add.at(sums, np.arange(len(sums)).repeat(np.diff(bounds)), rows)  # `add.at` adds sequentially, in order.
        return sums

    def merge_rows(self, ids: NDArray[np.int64], rows: Floats, num_threads: int) -> tuple[NDArray[np.int64], Floats]:
        groups = self.group_ids(ids)
        return groups.distinct, self.sum_bags(rows, groups.order, groups.bounds, None)

    @with_ieee_floats
    def step_adam(
        self, step: AdamStep, table: AdamTable, ids: NDArray[np.int64] | None, values: Floats, num_threads: int
    ) -> None:
        gradient = values
        if ids is not None:
            _check_merged(ids, table.weight)
            gradient = np.zeros_like(table.weight)
            gradient[ids] = values
        dense_adam.step_rows(step, table, slice(None), gradient)

    @with_ieee_floats
    def defer_adam_many(self, tasks: Sequence[DeferTask], num_threads: int) -> list[bool]:
        for _, table, _, ids, _ in tasks:
            _check_merged(ids, table.weight)
        return [dense_adam.defer(*task) for task in tasks]

    @with_ieee_floats
    def flush_deferred(self, table: AdamTable, backlog: Backlog, num_threads: int) -> None:
        dense_adam.flush_deferred(table, backlog)

    @with_ieee_floats
    def flush_deferred_rows(self, table: AdamTable, backlog: Backlog, ids: NDArray[np.int64]) -> None:
        _check_in_table(ids, table.weight)
        dense_adam.flush_deferred_rows(table, backlog, ids)

    @with_ieee_floats
    def current_rows(self, table: AdamTable, backlog: Backlog, ids: NDArray[np.int64], num_threads: int) -> Floats:
        _check_in_table(ids, table.weight)
        return dense_adam.current(table, backlog, ids).weight

    def find_keys(
        self, cells: NDArray[np.int64], salt: int, entries: NDArray[np.int64], ids: NDArray[np.int64], oldest: int
    ) -> tuple[NDArray[np.int64], NDArray[np.int64]]:
        return keys.find_keys(cells, salt, entries, ids, oldest)

    def add_keys(self, cells: NDArray[np.int64], salt: int, ids: NDArray[np.int64], numbers: NDArray[np.int64]) -> None:
        keys.add_keys(cells, salt, ids, numbers)

    def draw_uniform(
        self, key: int, low: float, span: float, ids: NDArray[np.int64], table: NDArray[Any], slots: NDArray[np.int64]
    ) -> None:
        _check_in_table(slots, table)
        at_once = max(keys.INIT_CHUNK_ELEMENTS // max(table.shape[1], 1), 1)
        for start in range(0, len(ids), at_once):
            part = slice(start, start + at_once)
            table[slots[part]] = keys.uniform(keys.random_bits(key, ids[part], table.shape[1]), low, span)


def _check_merged(ids: NDArray[np.int64], table: Floats) -> None:
    """Raise unless the ids are in the table and strictly ascending."""
    _check_in_table(ids, table)
    if not _ascends(ids):
        raise ValueError("indices: expected strictly ascending ids")


def _check_in_table(indices: NDArray[np.int64], table: NDArray[Any]) -> None:
    if len(indices) and not 0 <= indices.min() <= indices.max() < len(table):
        raise IndexError("an id is outside the table")


def _width(blocks: Sequence[_SparseBlock]) -> int:
    """Return the width of the rows. Skip empty gradients, whose width may be unknown."""
    return next((block.rows.shape[1] for block in blocks if len(block.indices)), 0)


def _ascends(indices: NDArray[np.int64]) -> bool:
    return bool((indices[1:] > indices[:-1]).all())


def _coalesce(
    indices: NDArray[np.int64], rows: NDArray[Any], accumulate: np.dtype[Any]
) -> tuple[NDArray[np.int64], NDArray[Any]]:
    """Sort the rows by id, and sum the rows of each repeated id in order, in the accumulate dtype."""
    if _ascends(indices):
        return indices, rows.copy()
    unique, first, inverse = np.unique(indices, return_index=True, return_inverse=True)
    if len(unique) == len(indices):
        return unique, rows[first]
    rows = rows.astype(accumulate)
    sums = rows[first]  # Starting from 0.0 instead would turn -0.0 into 0.0.
    repeats = np.ones(len(indices), np.bool_)
    repeats[first] = False
    np.add.at(sums, inverse[repeats], rows[repeats])  # `add.at` adds sequentially, in order.
    return unique, sums
