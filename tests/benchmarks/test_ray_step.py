"""All systems in the Ray benchmark train the same model."""

import math

import numpy as np
import pytest

from benchmarks.ray_step import benchmark as bench_ray_step
from benchmarks.ray_step.blocks import BARE, POOL, name_of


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
