"""Reducers for ``staleness=Weighted(...)``, which gives stale gradients less weight instead of dropping them.

A gradient from an earlier step is called *late* here. A *reducer* sums and averages the gradients of one parameter. A
*block* holds one gradient, or the sum of several. The *engine* is the C++ or NumPy code that does the arithmetic. The
reducers here wrap the engine's plain reducers, so their floating-point rounding is the same.

The rows of each gradient are multiplied by its weight, and then summed. The denominator depends on `reduction_type`:

* ``"SUM"`` has no denominator.
* ``"MEAN"`` divides each row by the total weight of the gradients that touched it. An on-time gradient has
  weight 1. The total is computed in float64, in the order of the blocks, and then converted to the dtype of the sums.
* ``"MEAN_BY_COUNT"`` divides by the total weight of all gradients.
* ``"MEAN_BY_WEIGHT"`` is like ``"MEAN_BY_COUNT"``, but first multiplies each weight by the worker's ``weight=``.

If a step has no late gradient, the plain reducer computes the result.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any, NamedTuple, cast

import numpy as np
from numpy.typing import NDArray

from gradquorum.core.dtypes import convert, real_dtype, with_ieee_floats
from gradquorum.core.engine.interface import AbstractDenseReducer, AbstractEngine, AbstractSparseReducer, Block
from gradquorum.core.engine.records import DenseParts, ReducerSpec, SparseParts
from gradquorum.core.errors import InvalidArgumentError


def weighing_sparse_reducer(engine: AbstractEngine, spec: ReducerSpec) -> AbstractSparseReducer:
    """Return a sparse reducer that applies the weights of late gradients."""
    if spec.reduction_type in ("MEAN", "SUM"):
        return _SparseReducer(engine, spec)
    return engine.sparse_reducer(spec._replace(reduction_type="MEAN_BY_WEIGHT"))


def weighing_dense_reducer(engine: AbstractEngine, spec: ReducerSpec) -> AbstractDenseReducer:
    """Return a dense reducer that applies the weights of late gradients."""
    if spec.reduction_type in ("MEAN", "SUM"):
        return _DenseReducer(engine, spec)
    return engine.dense_reducer(spec._replace(reduction_type="MEAN_BY_WEIGHT"))


class _SparseBlock(NamedTuple):
    rows: Block
    """The gradient, or the weighted sum of several."""
    is_late: bool
    """Whether the block contains a late gradient."""
    weights: Block | None
    """The weights of the late gradients, by id. Only "MEAN" needs them."""

    @property
    def num_bytes(self) -> int:
        return self.rows.num_bytes + (0 if self.weights is None else self.weights.num_bytes)

    @property
    def lent(self) -> bool:
        return self.rows.lent

    @property
    def finite(self) -> bool:
        return self.rows.finite


class _DenseBlock(NamedTuple):
    total: Block
    num_late: int
    """The number of late gradients that have a value for this parameter."""
    late_weight: float
    """The sum of the weights of those late gradients."""

    @property
    def num_bytes(self) -> int:
        return self.total.num_bytes

    @property
    def lent(self) -> bool:
        return self.total.lent

    @property
    def finite(self) -> bool:
        return self.total.finite


class _SparseReducer(AbstractSparseReducer):
    def __init__(self, engine: AbstractEngine, spec: ReducerSpec) -> None:
        self._spec = spec
        self._plain = engine.sparse_reducer(spec)
        self._weighted = engine.sparse_reducer(spec._replace(reduction_type="MEAN_BY_WEIGHT"))
        wide = np.dtype(np.float64)
        self._weights = engine.sparse_reducer(ReducerSpec(wide, wide, "SUM", spec.num_threads))
        self._means = spec.reduction_type == "MEAN"

    def block(
        self,
        indices: NDArray[np.int64],
        values: NDArray[Any],
        *,
        weight: float = 1.0,
        lend: bool = False,
        check_finite: bool = False,
    ) -> Block:
        weights = None
        is_late = weight != 1.0
        if is_late and self._means:
            ids = np.unique(indices)
            weights = self._weights.block(ids, np.full((len(ids), 1), weight))
        rows = self._weighted.block(indices, values, weight=weight, lend=lend, check_finite=check_finite)
        return _SparseBlock(rows, is_late, weights)

    def merge(
        self, blocks: Sequence[Block], row_shape: tuple[int, ...], num_gradients: int
    ) -> tuple[NDArray[np.int64], NDArray[Any], NDArray[np.int64]]:
        logged = cast("Sequence[_SparseBlock]", blocks)
        if not any(block.is_late for block in logged):
            return self._plain.merge([block.rows for block in logged], row_shape, num_gradients)
        merged = self._weighted.export_block(self._weighted.compact([block.rows for block in logged]))
        indices, counts = merged.indices, merged.counts
        assert counts is not None
        denominators = self._denominators(logged, indices, counts) if self._means else None
        values = _divided(merged.rows, denominators, self._spec)
        return indices, values.reshape(len(indices), *row_shape), counts

    def compact(self, blocks: Sequence[Block]) -> Block:
        logged = cast("Sequence[_SparseBlock]", blocks)
        weights = [block.weights for block in logged if block.weights is not None]
        return _SparseBlock(
            self._weighted.compact([block.rows for block in logged]),
            any(block.is_late for block in logged),
            self._weights.compact(weights) if weights else None,
        )

    def distinct_bytes(self, blocks: Sequence[Block]) -> int:
        logged = cast("Sequence[_SparseBlock]", blocks)
        weights = [block.weights for block in logged if block.weights is not None]
        distinct = self._weighted.distinct_bytes([block.rows for block in logged])
        return distinct + (self._weights.distinct_bytes(weights) if weights else 0)

    def export_block(self, block: Block) -> SparseParts:
        logged = cast("_SparseBlock", block)
        weights = None if logged.weights is None else self._weights.export_block(logged.weights)
        return self._weighted.export_block(logged.rows)._replace(late=weights, is_late=logged.is_late)

    def import_block(self, parts: SparseParts, num_gradients: int) -> Block:
        weights = None
        if (parts.late is not None) != (parts.is_late and self._means):
            raise InvalidArgumentError("late: expected late weights if and only if the block has late gradients")
        if parts.late is not None:
            weights = self._weights.import_block(parts.late, num_gradients)
        return _SparseBlock(self._weighted.import_block(parts, num_gradients), parts.is_late, weights)

    def _denominators(
        self, blocks: Sequence[_SparseBlock], indices: NDArray[np.int64], counts: NDArray[np.int64]
    ) -> NDArray[np.float64]:
        """Return the total weight of the gradients that touched each row. An on-time gradient has weight 1."""
        weights = [block.weights for block in blocks if block.weights is not None]
        ids, sums, late = self._weights.merge(weights, (1,), len(blocks))
        # `counts` is the number of gradients that touched each row. `late` is the number of late ones, for `ids` only.
        denominators = counts.astype(np.float64)
        at = np.searchsorted(indices, ids)
        denominators[at] = (counts[at] - late) + sums[:, 0]
        return denominators


class _DenseReducer(AbstractDenseReducer):
    def __init__(self, engine: AbstractEngine, spec: ReducerSpec) -> None:
        self._spec = spec
        self._plain = engine.dense_reducer(spec)
        self._weighted = engine.dense_reducer(spec._replace(reduction_type="MEAN_BY_WEIGHT"))

    def block(
        self, value: NDArray[Any] | None, *, weight: float = 1.0, lend: bool = False, check_finite: bool = False
    ) -> Block:
        total = self._weighted.block(value, weight=weight, lend=lend, check_finite=check_finite)
        is_late = value is not None and weight != 1.0
        return _DenseBlock(total, int(is_late), weight if is_late else 0.0)

    def merge(self, blocks: Sequence[Block], shape: tuple[int, ...], num_gradients: int) -> NDArray[Any]:
        logged = cast("Sequence[_DenseBlock]", blocks)
        if not any(block.num_late for block in logged):
            return self._plain.merge([block.total for block in logged], shape, num_gradients)
        summed = self.export_block(self.compact(blocks))
        assert summed.total is not None
        denominators = None
        if self._spec.reduction_type == "MEAN":
            # `num_carriers` is the number of gradients that have a value for this parameter.
            denominators = np.array([(summed.num_carriers - summed.num_late) + summed.late_weight])
        return _divided(summed.total.reshape(1, -1), denominators, self._spec).reshape(shape)

    def compact(self, blocks: Sequence[Block]) -> Block:
        logged = cast("Sequence[_DenseBlock]", blocks)
        late_weight = 0.0
        for block in logged:  # Do not use `sum`: from Python 3.12 on it rounds differently.
            late_weight += block.late_weight
        total = self._weighted.compact([block.total for block in logged])
        return _DenseBlock(total, sum(block.num_late for block in logged), late_weight)

    def distinct_bytes(self, blocks: Sequence[Block]) -> int:
        return self._weighted.distinct_bytes([block.total for block in cast("Sequence[_DenseBlock]", blocks)])

    def export_block(self, block: Block) -> DenseParts:
        logged = cast("_DenseBlock", block)
        parts = self._weighted.export_block(logged.total)
        return parts._replace(num_late=logged.num_late, late_weight=logged.late_weight)

    def import_block(self, parts: DenseParts, num_gradients: int) -> Block:
        return _DenseBlock(self._weighted.import_block(parts, num_gradients), parts.num_late, parts.late_weight)


@with_ieee_floats
def _divided(sums: NDArray[Any], denominators: NDArray[np.float64] | None, spec: ReducerSpec) -> NDArray[Any]:
    """Divide each row of `sums` by its denominator, in the dtype of `sums`. Then round once, to `spec.dtype`."""
    if denominators is not None:
        sums = sums / denominators.astype(sums.dtype).reshape(-1, 1)
    return convert(sums, real_dtype(spec.dtype)).view(spec.dtype)
