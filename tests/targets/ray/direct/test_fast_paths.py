"""After a warm-up, a step makes no call through Ray in any process. Only large messages within a node do."""

import itertools

import numpy as np
import pytest

import gradquorum as gq
from gradquorum.ray import Pipeline, Target
from gradquorum.targets.ray.direct.handle import _MAX_LOCAL_BYTES
from tests.support import TIMEOUT, assert_same_bits
from tests.targets.ray.direct.cluster import IDS, ONES, connect, counting, run_round

pytestmark = pytest.mark.ray

MEMBERS = {"emb": gq.SparseSpec("float64", (16, 2), "SUM"), "dense": gq.DenseSpec("float64", (50_000,), "SUM")}
GRADIENT = {"emb": (IDS, ONES), "dense": np.ones(50_000)}


@pytest.mark.parametrize("num_shards", [1, 2])
def test_accumulators_round_makes_no_ray_call(ray_calls, num_shards):
    sequences = itertools.count()

    def with_submit_take():
        future = acc.submit_take(1)
        acc.apply_grad(IDS, ONES, local_step=None)
        assert future.result(TIMEOUT).num_gradients == 1

    def with_workers():
        sequence = next(sequences)
        for worker in 0, "named":
            acc.apply_grad(IDS, ONES, local_step=acc.global_step, worker=worker, sequence=sequence)
        assert acc.num_accumulated() == acc.take_grad(2).num_gradients == 2

    def with_pipeline():
        futures = [pipeline.submit_apply(IDS, ONES, local_step=None) for _ in range(6)]
        assert acc.take_grad(6, timeout=TIMEOUT).values.tolist() == (6 * ONES).tolist()
        assert {future.result(TIMEOUT).status for future in futures} == {gq.ApplyStatus.ACCEPTED}

    with counting(Target(num_shards)) as acc, Pipeline(acc) as pipeline:
        ray_calls.add_actors(acc)
        assert {"offer", "put", "record"} <= set(ray_calls.during(lambda: run_round(acc), 1))
        for step in lambda: run_round(acc), with_submit_take, with_workers, with_pipeline:
            ray_calls.assert_none_after_warm_up(step)


def test_groups_round_makes_no_ray_call_and_keeps_every_dtype(ray_calls):
    import ml_dtypes

    dtypes = ml_dtypes.bfloat16, np.float16, np.float32, np.complex128, np.int32
    members = {"untouched": gq.SparseSpec("float32", (4, 2), "SUM"), "empty": gq.DenseSpec("float32", (0, 3), "SUM")}
    gradient = {"untouched": (IDS[:0], np.ones((0, 2), np.float32)), "empty": np.ones((0, 3), np.float32)}
    for i, dtype in enumerate(dtypes):
        members |= {f"rows{i}": gq.SparseSpec(dtype, (16, 2), "SUM"), f"dense{i}": gq.DenseSpec(dtype, (16,), "SUM")}
        gradient |= {f"rows{i}": (IDS, (3 * ONES).astype(dtype)), f"dense{i}": IDS.astype(dtype)}

    def step():
        group.apply(gradient, local_step=None)
        taken = group.take(1)
        assert (taken["untouched"].values.shape, taken["empty"].shape) == ((0, 2), (0, 3))
        for i in range(len(dtypes)):
            assert_same_bits(taken[f"rows{i}"].values, gradient[f"rows{i}"][1])
            assert_same_bits(taken[f"dense{i}"], gradient[f"dense{i}"])

    with gq.AccumulatorGroup(members, target=Target(2)) as group:
        ray_calls.add_actors(group)
        ray_calls.assert_none_after_warm_up(step)


def test_group_with_more_than_1024_buffers_makes_no_ray_call(ray_calls):
    gradient = {f"table{i}": (IDS[:1], np.full((1, 1), float(i))) for i in range(600)}

    def step():
        group.apply(gradient, local_step=None)
        taken = group.take(1)
        assert [taken[name].values.item() for name in gradient] == list(range(600))

    with gq.AccumulatorGroup(dict.fromkeys(gradient, gq.SparseSpec("float64", (1, 1))), target="ray") as group:
        ray_calls.assert_none_after_warm_up(step)


KEYED = {**MEMBERS, "emb": gq.SparseSpec("float64", (None, 2), "SUM", keyed=True)}


@pytest.mark.parametrize(
    ("members", "optimizer", "options"),
    [
        (MEMBERS, gq.optim.Adagrad(0.1), {}),
        (KEYED, gq.optim.SparseAdam(lambda step: 1 / (1 + step)), {"max_norm": 0.5}),
    ],
    ids=["plain", "keyed, scheduled and clipped"],
)
def test_step_of_parameters_makes_no_ray_call(ray_calls, members, optimizer, options):
    def step(group, params):
        found = params.lookup({"emb": IDS, "dense": None})
        group.apply({"emb": (IDS, found["emb"] - 1), "dense": found["dense"] - 1}, local_step=found.step)
        assert params.update(1, timeout=TIMEOUT).step == found.step

    with (
        gq.AccumulatorGroup(members, target=Target(2)) as group,
        gq.Parameters(group, optimizer, **options) as params,
        gq.AccumulatorGroup(members) as local_group,
        gq.Parameters(local_group, optimizer, **options) as local,
    ):
        ray_calls.add_actors(group)
        ray_calls.assert_none_after_warm_up(lambda: step(group, params))
        for _ in range(params.step):
            step(local_group, local)
        found, expected = (one.lookup({"emb": IDS, "dense": None}) for one in (params, local))
        for name in members:
            np.testing.assert_allclose(found[name], expected[name], rtol=1e-9)


def test_skipped_update_and_odd_worker_names_survive_both_paths(ray_calls):
    def step(worker, value=1.0):
        group.apply({**GRADIENT, "emb": (IDS, value * ONES)}, local_step=None, worker=worker)
        assert params.update(1, timeout=TIMEOUT).workers == (worker,)

    with (
        gq.AccumulatorGroup(MEMBERS, target="ray") as group,
        gq.Parameters(group, gq.optim.SGD(1.0), max_norm=1e9) as params,
    ):
        ray_calls.add_actors(group)
        ray_calls.assert_none_after_warm_up(lambda: step(0))
        before = params.export("emb")
        for worker in 0, 2**70, "\ud800", 0:
            with pytest.raises(gq.InvalidArgumentError, match="expected a finite gradient"):
                step(worker, np.nan)
            step(worker)
        assert_same_bits(params.export("emb"), before - 4)


def test_step_of_sync_replicas_makes_no_ray_call_in_chief_or_workers(ray_cluster, ray_calls):
    spy = ray_calls.spy

    @ray_cluster.remote(num_cpus=0)
    class Replica:
        def work(self, sync, params, index):
            spy()
            with sync.worker(index) as worker:
                for _ in worker:
                    worker.apply({"emb": (IDS, params.lookup({"emb": IDS})["emb"] - 1), "dense": np.ones(50_000)})

    with (
        gq.AccumulatorGroup(MEMBERS, target=Target(2), expected_workers=2, max_per_worker=1) as group,
        gq.Parameters(group, gq.optim.SGD(0.1)) as params,
    ):
        ray_calls.add_actors(group)
        replicas = [Replica.remote() for _ in range(2)]
        with gq.SyncReplicas(group, 2, num_workers=2, update=params) as sync:
            running = [replica.work.remote(sync, params, index) for index, replica in enumerate(replicas)]
            ray_calls.assert_none_after_warm_up(lambda: sync.run(3, timeout=TIMEOUT))
        ray_cluster.get(running, timeout=TIMEOUT)


@pytest.mark.long
def test_torch_pool_calls_only_its_workers_through_ray(ray_calls):
    torch = pytest.importorskip("torch")
    model, spy = torch.nn.Sequential(torch.nn.Embedding(16, 2, sparse=True), torch.nn.Linear(2, 1)), ray_calls.spy
    optimizer = torch.optim.SGD(model.parameters(), 0.01)

    def loss_of(model, ids):
        spy()
        return model(ids).square().mean()

    def step():
        next(steps)
        gq.torch.clip_grad_norm_(model.parameters(), 1.0)
        optimizer.step()

    with gq.torch.WorkerPool(model, 1, target=Target(2), optimizer=optimizer) as pool:
        ray_calls.add_actors(pool.parameters._group)
        steps = iter(pool.backward(loss_of, itertools.repeat(torch.arange(16)), timeout=TIMEOUT))
        ray_calls.assert_none_after_warm_up(step, allowed=["handle"])


def test_large_messages_within_a_node_use_the_object_store(ray_cluster, ray_calls, monkeypatch):
    large = np.ones(_MAX_LOCAL_BYTES // 8 + 1)
    members = {"emb": MEMBERS["emb"], "large": gq.DenseSpec("float64", large.shape)}
    with gq.AccumulatorGroup(members, target="ray") as group, gq.Parameters(group, gq.optim.SGD(1.0)) as params:
        ray_calls.assert_none_after_warm_up(lambda: params.lookup({"emb": IDS}))
        connect(group)
        made = ray_calls.during(lambda: group.apply({"emb": (IDS, ONES), "large": large}, local_step=None), 1)
        assert made["put"] == 1
        params.update(1)
        opened, reader = [], type(params._store.reader)
        monkeypatch.setattr(reader, "_open_stored", _recording(reader._open_stored, opened))
        assert_same_bits(params.lookup({"large": None})["large"], -large)
        assert opened == [["large"]]


def _recording(open_stored, opened):
    def recording(self, names, *arguments):
        opened.append(names)
        open_stored(self, names, *arguments)

    return recording
