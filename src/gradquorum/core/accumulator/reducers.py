"""Construction of reducers.

A client of a remote accumulator has reducers too: they sum the rows of repeated ids before a gradient is sent.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import TypeAlias, cast

from gradquorum.core.engine import get_engine
from gradquorum.core.engine.interface import AbstractDenseReducer, AbstractEngine, AbstractSparseReducer, Reducer
from gradquorum.core.engine.last import LastReducer
from gradquorum.core.engine.records import ReducerSpec
from gradquorum.core.gpu import ALL_ROWS
from gradquorum.core.inputs.arrays import MAX_INT64
from gradquorum.core.inputs.specs import LAST, AccumulatorSpec, DenseSpec, SparseSpec


def make_reducers(spec: AccumulatorSpec, *, num_threads: int | None = None) -> list[Reducer]:
    """Return a reducer for each member. `num_threads` applies unless the spec sets a thread count."""
    engine, weighs = get_engine(spec.options.engine), spec.policy.weighs
    reducers = spec.reducer_specs()
    if spec.options.num_threads is None and num_threads is not None:
        reducers = [reducer._replace(num_threads=num_threads) for reducer in reducers]
    return [
        _reducer(engine, member, reducer, weighs=weighs)
        for member, reducer in zip(spec.members.values(), reducers, strict=True)
    ]


def _reducer(engine: AbstractEngine, member: SparseSpec | DenseSpec, spec: ReducerSpec, *, weighs: bool) -> Reducer:
    """Return the reducer of a member. `weighs` means that it weights each gradient by how late it is."""
    if spec.reduction_type == LAST:
        summing = _reducer(engine, member, spec._replace(reduction_type="SUM"), weighs=False)
        return LastReducer(cast("AbstractDenseReducer", summing))
    if member._device is not None:
        from gradquorum.core.gpu.reducers import DenseReducer, SparseReducer

        if isinstance(member, SparseSpec):
            return cast("Reducer", SparseReducer(spec, member._device, _num_rows(member, unknown=ALL_ROWS)))
        return cast("Reducer", DenseReducer(spec, member._device))
    if not weighs:
        return engine.sparse_reducer(spec) if isinstance(member, SparseSpec) else engine.dense_reducer(spec)
    from gradquorum.core.engine.weighting import weighted_dense_reducer, weighted_sparse_reducer

    return (weighted_sparse_reducer if isinstance(member, SparseSpec) else weighted_dense_reducer)(engine, spec)


def make_mergers(spec: AccumulatorSpec, *, num_threads: int | None = None) -> list[AbstractSparseReducer | None]:
    """Return a client's reducers, one per member. None means that the member's gradients are sent unchanged.

    A dense member gets None. So does a member that accumulates in a wider dtype, such as float16 gradients in float32.
    The client would lose precision by sending its sums as float16, so it leaves the summing to the accumulator.

    The thread count is the lower of `num_threads` and the spec's.
    """
    engine = get_engine(spec.options.engine)
    num_threads = min(filter(None, (num_threads, spec.options.num_threads)), default=None)
    return [
        engine.sparse_reducer(ReducerSpec(reducer.dtype, reducer.dtype, "SUM", num_threads))
        if isinstance(member, SparseSpec) and reducer.dtype == reducer.accumulate_dtype
        else None
        for member, reducer in zip(spec.members.values(), spec.reducer_specs(), strict=True)
    ]


FastPath: TypeAlias = tuple[AbstractSparseReducer, tuple[int, ...] | None, int]
"""A member's settings for `plain_block`. This is a plain tuple, because a named one is slower to unpack.

They are the reducer, the row shape or None for any shape, and the table's number of rows or -1 for a keyed table.
"""


def fast_paths(spec: AccumulatorSpec, reducers: Sequence[Reducer | None]) -> list[FastPath]:
    """Return each member's fast path, or an empty list unless all have one. It needs a reducer in this process."""
    if spec.policy.weighs:  # The fast path cannot give a stale gradient less weight.
        return []
    paths = []
    for member, reducer in zip(spec.members.values(), reducers, strict=True):
        row_shape = member.shape[1:]
        if not isinstance(reducer, AbstractSparseReducer) or None in row_shape:
            return []
        known = tuple(size for size in row_shape if size is not None)
        paths.append((reducer, known if member.shape else None, _num_rows(member, unknown=MAX_INT64)))
    return paths


def _num_rows(member: SparseSpec | DenseSpec, *, unknown: int) -> int:
    """Return a table's number of rows, or -1 if it is keyed."""
    if member.keyed:
        return -1
    return member.shape[0] if member.shape and member.shape[0] is not None else unknown
