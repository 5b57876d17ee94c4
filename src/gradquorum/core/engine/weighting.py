"""Reducers for ``staleness=Weighted(...)``, which gives stale gradients less weight instead of dropping them.

The reducers here wrap the engine's own reducers, so sums are rounded in the same way with and without `Weighted`.

The rows of each gradient are multiplied by its weight, and then summed. The denominator depends on `reduction_type`:

* ``"SUM"`` has no denominator.
* ``"MEAN"`` divides each row by the total weight of the gradients that touched it. The weights are added in float64,
  block by block. Their total is then converted to the dtype of the summed rows.
* ``"MEAN_BY_COUNT"`` divides by the total weight of all gradients.
* ``"MEAN_BY_WEIGHT"`` is like ``"MEAN_BY_COUNT"``, but a gradient's weight is a product: its weight for being late,
  times the `weight` argument of `apply_grad`.

If a step has no late gradient, the engine's own reducer computes the result.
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


def weighted_sparse_reducer(engine: AbstractEngine, spec: ReducerSpec) -> AbstractSparseReducer:
    """Return a sparse reducer that applies the weights of late gradients."""
    if spec.reduction_type in ("MEAN", "SUM"):
        return _SparseReducer(engine, spec)
    return engine.sparse_reducer(spec._replace(reduction_type="MEAN_BY_WEIGHT"))


def weighted_dense_reducer(engine: AbstractEngine, spec: ReducerSpec) -> AbstractDenseReducer:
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
    """For each id, the total weight of the late gradients that touched it. Only "MEAN" needs this field."""

    @property
    def num_bytes(self) -> int:
        return self.rows.num_bytes + (0 if self.weights is None else self.weights.num_bytes)

    @property
    def is_zero_copy(self) -> bool:
        return self.rows.is_zero_copy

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
    def is_zero_copy(self) -> bool:
        return self.total.is_zero_copy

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
        zero_copy: bool = False,
        check_finite: bool = False,
    ) -> Block:
        weights = None
        is_late = weight != 1.0
        if is_late and self._means:
            ids = np.unique(indices)
            weights = self._weights.block(ids, np.full((len(ids), 1), weight))
        rows = self._weighted.block(indices, values, weight=weight, zero_copy=zero_copy, check_finite=check_finite)
        return _SparseBlock(rows, is_late, weights)

    def merge(
        self, blocks: Sequence[Block], row_shape: tuple[int, ...], num_gradients: int
    ) -> tuple[NDArray[np.int64], NDArray[Any], NDArray[np.int64]]:
        typed = cast("Sequence[_SparseBlock]", blocks)
        if not any(block.is_late for block in typed):
            return self._plain.merge([block.rows for block in typed], row_shape, num_gradients)
        merged = self._weighted.export_block(self._weighted.compact([block.rows for block in typed]))
        indices, counts = merged.indices, merged.counts
        assert counts is not None
        denominators = self._denominators(typed, indices, counts) if self._means else None
        values = _divided(merged.rows, denominators, self._spec)
        return indices, values.reshape(len(indices), *row_shape), counts

    def compact(self, blocks: Sequence[Block]) -> Block:
        typed = cast("Sequence[_SparseBlock]", blocks)
        weights = [block.weights for block in typed if block.weights is not None]
        return _SparseBlock(
            self._weighted.compact([block.rows for block in typed]),
            any(block.is_late for block in typed),
            self._weights.compact(weights) if weights else None,
        )

    def distinct_bytes(self, blocks: Sequence[Block]) -> int:
        typed = cast("Sequence[_SparseBlock]", blocks)
        weights = [block.weights for block in typed if block.weights is not None]
        distinct = self._weighted.distinct_bytes([block.rows for block in typed])
        return distinct + (self._weights.distinct_bytes(weights) if weights else 0)

    def export_block(self, block: Block) -> SparseParts:
        typed = cast("_SparseBlock", block)
        weights = None if typed.weights is None else self._weights.export_block(typed.weights)
        return self._weighted.export_block(typed.rows)._replace(late=weights, is_late=typed.is_late)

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
        # `counts` is the number of gradients that touched each row in `indices`.
        # `late` is the number of late gradients that touched each row in `ids`, a subset of `indices`.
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
        self, value: NDArray[Any] | None, *, weight: float = 1.0, zero_copy: bool = False, check_finite: bool = False
    ) -> Block:
        total = self._weighted.block(value, weight=weight, zero_copy=zero_copy, check_finite=check_finite)
        is_late = value is not None and weight != 1.0
        return _DenseBlock(total, int(is_late), weight if is_late else 0.0)

    def merge(self, blocks: Sequence[Block], shape: tuple[int, ...], num_gradients: int) -> NDArray[Any]:
        typed = cast("Sequence[_DenseBlock]", blocks)
        if not any(block.num_late for block in typed):
            return self._plain.merge([block.total for block in typed], shape, num_gradients)
        summed = self.export_block(self.compact(blocks))
        assert summed.total is not None
        denominators = None
        if self._spec.reduction_type == "MEAN":
            # `num_carriers` is the number of gradients that have a value for this parameter.
            denominators = np.array([(summed.num_carriers - summed.num_late) + summed.late_weight])
        return _divided(summed.total.reshape(1, -1), denominators, self._spec).reshape(shape)

    def compact(self, blocks: Sequence[Block]) -> Block:
        typed = cast("Sequence[_DenseBlock]", blocks)
        late_weight = 0.0
        for block in typed:  # Do not use `sum`, because its rounding changed in Python 3.12.
            late_weight += block.late_weight
        total = self._weighted.compact([block.total for block in typed])
        return _DenseBlock(total, sum(block.num_late for block in typed), late_weight)

    def distinct_bytes(self, blocks: Sequence[Block]) -> int:
        return self._weighted.distinct_bytes([block.total for block in cast("Sequence[_DenseBlock]", blocks)])

    def export_block(self, block: Block) -> DenseParts:
        typed = cast("_DenseBlock", block)
        parts = self._weighted.export_block(typed.total)
        return parts._replace(num_late=typed.num_late, late_weight=typed.late_weight)

    def import_block(self, parts: DenseParts, num_gradients: int) -> Block:
        return _DenseBlock(self._weighted.import_block(parts, num_gradients), parts.num_late, parts.late_weight)


@with_ieee_floats
def _divided(sums: NDArray[Any], denominators: NDArray[np.float64] | None, spec: ReducerSpec) -> NDArray[Any]:
    """Divide each row of `sums` by its denominator, in the dtype of `sums`. Then round once, to `spec.dtype`."""
    if denominators is not None:
        sums = sums / denominators.astype(sums.dtype).reshape(-1, 1)
    return convert(sums, real_dtype(spec.dtype)).view(spec.dtype)
