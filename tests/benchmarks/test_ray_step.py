"""The benchmark of steps on Ray compares like with like, and its model of scaling counts what a step does."""

import math

import numpy as np
import pytest

from benchmarks import bench_ray_step, scaling
from benchmarks.ray_step.blocks import BARE, LARGE, POOL, SMALL, name_of
from benchmarks.scaling import Cost, Load

COSTS = {"worker": Cost(3e-4, 2e-9), "shard": Cost(5e-4, 1e-9), "coordinator": Cost(4e-4, 0), "chief": Cost(6e-4, 0)}


def test_time_is_for_each_gradient_used_between_blocks_of_one_turn():
    systems = {
        BARE: [{"step": step, "gradients": 3} for step in (0.3, 0.6, 1.2)],
        name_of(3, 3, 1): [{"step": step, "gradients": 3} for step in (0.3, 0.6, 1.2)],
        name_of(2, 3, 1): [{"step": step, "gradients": 2} for step in (0.08, 0.2, 0.48)],
    }
    cells = [figure.cell() for figure in bench_ray_step.step_figures(bench_ray_step.STRAGGLERS, systems)]
    assert cells == ["600", "1.00 (1.00-1.00)", "200", "0.500 (0.450-0.550)"]


def test_memory_of_a_shard_is_what_it_has_beyond_an_idle_actor():
    resident = {"worker": 3 << 20, "chief": 2 << 20, "idle": 100, "shard": 1200, "shard_peak": 1300, "share": 1000}
    assert [figure.median for figure in bench_ray_step.memory_figures(10, resident)] == [3, 2, 1.1, 1.2]


def test_model_counts_calls_and_bytes_of_each_stage():
    assert scaling.stages(Load(100, 4, 1e6), COSTS, gigabits=8) == pytest.approx(
        {
            "worker": 10 * 3e-4 + 2e6 * 2e-9,
            "shard": 201 * 5e-4 + 50e6 * 1e-9,
            "coordinator": 205 * 4e-4,
            "chief": 6e-4,
            "network": (50e6 + 80_000) / 1e9,
        }
    )


def test_model_lets_processes_of_one_role_share_the_cores():
    alone, sharing = (scaling.stages(Load(6, 4, 1e6), COSTS, 10, num_cores) for num_cores in (math.inf, 2))
    assert [sharing[stage] / alone[stage] for stage in alone] == pytest.approx([3, 2, 1, 1, 1])


def test_model_finds_costs_again_and_reports_a_step_that_it_misses():
    def run(num_shards, num_bytes):
        cpu = scaling.stages(Load(2, num_shards, num_bytes), COSTS, math.inf)
        return {"cpu": cpu, "bytes": num_bytes, "step": sum(cpu.values()) * num_shards}

    sizes = {SMALL: 1e5, LARGE: 2e6}
    measured = {batches: {name_of(2, 2, n): run(n, size) for n in (1, 2)} for batches, size in sizes.items()}
    np.testing.assert_allclose(list(scaling.fit(measured).values()), list(COSTS.values()))
    assert scaling.check(measured, 2) == {1: pytest.approx([1, 1]), 2: pytest.approx([0.5, 0.5])}


def test_model_takes_more_shards_only_for_more_bytes():
    assert [scaling.fastest(100, num_bytes, COSTS, 10).num_shards for num_bytes in (0, 1e6)] == [1, 16]


@pytest.mark.frameworks
@pytest.mark.soak_only
def test_bare_actor_pool_and_parameters_make_the_same_training():
    pytest.importorskip("ray")
    systems = bench_ray_step.compare("--rows=3000", "--batch=256", "--steps=1", "--blocks=1")
    (bare,), (ours,) = systems[BARE], systems[name_of(2, 2, 1)]
    assert bare["losses"][-1] < math.log(2) - 0.01
    np.testing.assert_allclose(ours["losses"], bare["losses"], atol=1e-4)
    np.testing.assert_allclose(systems[POOL][0]["losses"], bare["losses"], atol=1e-4)
    assert ours["gradients"] == 2
    assert ours["cpu"].keys() == COSTS.keys()
