"""Construction of reducers.

A client of a remote accumulator has reducers too: they sum the rows of repeated ids before a gradient is sent.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import TypeAlias

from gradquorum.core.engine import get_engine
from gradquorum.core.engine.interface import AbstractEngine, AbstractSparseReducer, Reducer
from gradquorum.core.engine.records import ReducerSpec
from gradquorum.core.inputs.arrays import MAX_INT64
from gradquorum.core.inputs.specs import AccumulatorSpec, DenseSpec, SparseSpec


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
        rows, *row_shape = member.shape or (None,)
        if not isinstance(reducer, AbstractSparseReducer) or None in row_shape:
            return []
        known = tuple(size for size in row_shape if size is not None)
        num_rows = -1 if member.keyed else MAX_INT64 if rows is None else rows
        paths.append((reducer, known if member.shape else None, num_rows))
    return paths
