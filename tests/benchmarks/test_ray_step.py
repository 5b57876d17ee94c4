"""All systems in the Ray benchmark train the same model, and the scaling estimate counts the work of a step."""

import math

import numpy as np
import pytest

from benchmarks import bench_ray_step, scaling
from benchmarks.ray_step.blocks import BARE, POOL, SMALL, name_of
from benchmarks.scaling import Costs, Node, Size

COSTS = Costs(compute=80, update=16, worker=7, shard=30, chief=3, call=1)
SIZE = Size(num_examples=1200, row_bytes=5e9, chief_bytes=1e9)
NODE = Node(num_cores=8, gigabits=8)


def test_time_ratio_is_per_gradient_used_and_within_each_turn():
    systems = {
        BARE: [{"step": step, "gradients": 3} for step in (0.3, 0.6, 1.2)],
        name_of(3, 3, 1): [{"step": step, "gradients": 3} for step in (0.3, 0.6, 1.2)],
        name_of(2, 3, 1): [{"step": step, "gradients": 2} for step in (0.08, 0.2, 0.48)],
    }
    cells = [figure.cell() for figure in bench_ray_step.step_figures(bench_ray_step.STRAGGLERS, systems)]
    assert cells == ["600", "1.00 (1.00-1.00)", "200", "0.500 (0.450-0.550)"]


def test_shard_memory_excludes_the_memory_of_an_idle_actor():
    resident = {"worker": 3 << 20, "chief": 2 << 20, "idle": 100, "shard": 1200, "shard_peak": 1300, "share": 1000}
    assert [figure.median for figure in bench_ray_step.memory_figures(10, resident)] == [3, 2, 1.1, 1.2]


def test_estimate_counts_calls_and_bytes_of_each_stage():
    expected = {"workers": 10 + 7 + 6, "shards": 4 * (30 + 6), "chief": 48 + 3, "network": 40 + 16}
    assert scaling.stages(COSTS, SIZE, NODE, num_nodes=16, num_shards=4) == pytest.approx(expected)


def test_estimate_compares_one_process_with_the_best_number_of_shards():
    with_three_shards = (10 + 7 + 4) + (30 + 4) / 3 + (3 + 2) + (10 + 1)
    assert scaling.speeds(COSTS, SIZE, NODE, [1]) == pytest.approx([100, 1200 / with_three_shards])


def test_estimate_takes_its_costs_from_the_results():
    pool = {"worker": 85, "raylet": 2, "shard": 30, "chief": 2, "coordinator": 1}
    pool_cost = {"Ray": {"dlrm,large": {"alone": {"chief": 96, "optimizer": 16}, "pool": pool}}}
    assert scaling.costs_of("dlrm", pool_cost, {SMALL: {name_of(2, 2, 1): {"cpu": {"shard": 5}}}}) == COSTS


@pytest.mark.frameworks
@pytest.mark.parametrize("name", scaling.SIZES)
def test_estimate_has_the_sizes_of_the_measured_batches(name):
    models = pytest.importorskip("benchmarks.step.models")
    kind = getattr(models, name.title())
    rng = np.random.default_rng(0)
    batch = models.Batch.joined([kind.batch(rng, 300_000) for _ in range(8)])
    row_bytes = sum(len(ids.unique()) for ids in batch.ids) * (8 + 4 * models.DIM)
    sent = [batch.labels, batch.features, *batch.ids, *batch.lengths, *2 * [*kind(1).dense_parameters().values()]]
    found = len(batch.labels), row_bytes, sum(one.nbytes for one in sent)
    assert found == pytest.approx(tuple(scaling.SIZES[name]), rel=0.01)


@pytest.mark.frameworks
@pytest.mark.soak_only
def test_bare_actor_pool_and_parameters_train_identically():
    pytest.importorskip("ray")
    systems = bench_ray_step.compare("--rows=3000", "--batch=256", "--steps=1", "--blocks=1")
    (bare,), (ours,) = systems[BARE], systems[name_of(2, 2, 1)]
    assert bare["losses"][-1] < math.log(2) - 0.01
    np.testing.assert_allclose(ours["losses"], bare["losses"], atol=1e-4)
    np.testing.assert_allclose(systems[POOL][0]["losses"], bare["losses"], atol=1e-4)
    assert ours["gradients"] == 2
    assert ours["cpu"].keys() == {"worker", "shard", "coordinator", "chief"}
