"""Typical usage from the documentation, checked by mypy --strict."""

from __future__ import annotations

import array
import concurrent.futures
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Any, assert_type

import numpy as np
from numpy.typing import ArrayLike, DTypeLike, NDArray

import gradquorum as gq

acc = gq.SparseConditionalAccumulator("float32", (5, None), name="emb", reduction_type="SUM", compact=False)
receipt = acc.apply_grad([0, 1], np.ones((2, 2), np.float32), [5, 2], local_step=0, worker="a", sequence=1, copy=False)
assert_type(receipt, gq.ApplyReceipt)
assert_type(receipt.status, gq.ApplyStatus)
assert_type(receipt.step, int)
assert_type(receipt.lag, int)
assert_type(receipt.lent, bool)
assert_type(receipt.released, bool)
assert_type(receipt.first_status, gq.ApplyStatus | None)
acc.apply_grad(np.array([0, 1]), [[1.0, 2.0], [3.0, 4.0]], None, None, timeout=1.5)
acc.apply_indexed_slices_grad(gq.IndexedSlices(np.ones((1, 2), np.float32), np.array([0])))
acc.apply_indexed_slices_grad([gq.IndexedSlices(np.ones((1, 2), np.float32), np.array([0]), (5, 2))], local_step=None)

taken = acc.take_grad(2, timeout=0.5, exact=True)
assert_type(taken, gq.SparseGradient)
indices, values, shape = taken
assert_type(values, NDArray[Any])
assert_type(taken.num_gradients, int)
assert_type(taken.step, int)
assert_type(taken.indices, NDArray[np.int64])
assert_type(taken.counts, NDArray[np.int64])
assert_type(taken.values, NDArray[Any])
assert_type(taken.workers, tuple[int | str, ...])
assert_type(acc.take_indexed_slices_grad(1), gq.IndexedSlices)
assert_type(acc.submit_take(3), concurrent.futures.Future[gq.SparseGradient])
assert_type(acc.num_accumulated(), int)
assert_type(acc.global_step, int)
assert_type(acc.published_step, int)
assert_type(acc.publish(), int)
assert_type(acc.wait_published(3, timeout=1.0), int)
assert_type(acc.discard(), int)
assert_type(acc.close(for_all=True), int)
assert_type(acc.last_sequence("a"), int)
assert_type(acc.name, str)
alike = gq.SparseConditionalAccumulator("float32", reduction_type=acc.reduction_type, engine=acc.engine)
assert_type(acc.closed, bool)
acc.set_global_step(4)
for grad in acc.rounds(3, num_rounds=2, timeout=10.0):
    assert_type(grad, gq.SparseGradient)
acc.rounds(3).close()


async def taker() -> gq.SparseGradient:
    """Take a gradient in a coroutine."""
    return await acc.take_grad_async(2, timeout=1.0)


with gq.ConditionalAccumulator(np.float64, (2, 3), order="worker", engine="reference") as dense:
    assert_type(dense, gq.ConditionalAccumulator)
    assert_type(dense.apply_grad(np.ones((2, 3))), gq.ApplyReceipt)
    assert_type(dense.take_grad(1), NDArray[Any])
    assert_type(dense.submit_take(1), concurrent.futures.Future[NDArray[Any]])
    with dense.worker(3) as member:
        step: int = member.begin()
        member.apply_grad([[1.0, 2.0, 3.0], [1.0, 2.0, 3.0]], weight=1.0)

with acc.worker("w") as worker:
    worker.begin()
    worker.apply_grad([0], [[1.0, 2.0]])
    worker.apply_indexed_slices_grad(gq.IndexedSlices([[1.0]], [0]))
    for begun in worker:
        assert_type(begun, int)
        assert_type(worker.apply_grad([0], [[1.0, 2.0]], wait=True), gq.ApplyReceipt)

specs = {"emb": gq.SparseSpec("float32", (5, 2), "SUM"), "bias": gq.DenseSpec("float32", (2,))}
with gq.AccumulatorGroup(specs, expected_workers=2) as group:
    group.apply({"emb": gq.IndexedSlices([[1.0, 2.0]], [0]), "bias": [1.0, 2.0]}, local_step=None, worker=1)
    group.apply({"emb": ([0], np.ones((1, 2), np.float32))})
    result = group.take(2, timeout=1.0)
    assert_type(result.num_gradients, int)
    assert_type(result.step, int)
    names: Iterator[str] = iter(result)


def anything(accumulator: gq.ConditionalAccumulatorBase[Any]) -> int:
    """Accept a sparse or a dense accumulator."""
    return accumulator.global_step


anything(acc)
anything(dense)
error: ValueError = gq.InvalidArgumentError("")
timeout_error: TimeoutError = gq.DeadlineExceededError("", have=0, need=1, step=0, num_stale=0)

with gq.Server() as server:
    assert_type(server.accumulator("float32"), gq.SparseConditionalAccumulator)
    assert_type(server.accumulator("float32", dense=True), gq.ConditionalAccumulator)
    assert_type(server.accumulator("float32").wait_for_workers(1, timeout=0.5), int)
    server.accumulator("float32", order="worker", reduction_type="SUM", staleness=gq.Weighted("inverse"))
    server.group({"bias": gq.DenseSpec("float32", (2,))}, staleness="strict", max_per_worker=1)


def loosely_typed(ids: Sequence[int], rows: ArrayLike, dtype: DTypeLike, shape: Sequence[int | None]) -> None:
    """Pass arguments that a program has annotated with the usual general types."""
    gq.SparseConditionalAccumulator(dtype, shape, accumulate_dtype=dtype).apply_grad(ids, rows, shape)


acc.apply_grad(range(2), memoryview(b""), np.array([5, 2]))
acc.apply_grad(array.array("q", [0, 1]), [np.ones(2), (1.0, 2.0)], (-1, None))
acc.apply_indexed_slices_grad(taken)
acc.apply_indexed_slices_grad(([0], [[1.0, 2.0]], (5, 2)))
dense.apply_grad(np.float32(1))
mixed = {"emb": ([0], [[1.0, 2.0]]), "bias": np.ones(2)}
group.apply(mixed)
targets: list[gq.typing.TargetLike] = ["local", Path("/run/socket"), server, gq.ray.Target(num_shards=2)]
gq.attach("emb", targets[0]).take_grad(1)

params = gq.Parameters(group, gq.optim.SGD(0.1), init={"emb": gq.init.Normal(0, 1), "bias": [0.0, 0.0]})
params.lookup({"emb": [0], "bias": None})
params.assign("emb", None, np.ones((5, 2)))
params.remove("emb", {1, 2})
params.contains("emb", gq.string_ids(name for name in ("a", "b")))

gq.SparseSpec(np.dtype("float32"), [np.int64(5), None])
gq.DenseSpec(np.float32, np.array([2]))
gq.shared_table(np.int64(5), float)
gq.shared_table([5, 2], "float32", consistent=True)[[0, 1], ...] = 0.5
assert_type(taken[0], NDArray[Any])
assert_type(taken[:2], tuple[NDArray[Any], ...])
gq.SyncReplicas(group, 1, num_workers=1, update=params).worker(0).apply(mixed)
gq.SyncReplicas(acc, 1, num_workers=1, update=lambda gradient, step: gradient.values).worker(0).apply(([0], [[1.0]]))
gq.SyncReplicas(dense, 1, num_workers=1, update=None).worker(0).apply(np.ones(2))
