"""The benchmark of a pool's overhead counts the CPU time of each process once."""

import pytest

from benchmarks import bench_pool_cost
from benchmarks.bench_step import output_of


def test_cost_is_total_cpu_time_relative_to_one_thread():
    turn = {
        "alone": {"clock": 0.009, "optimizer": 0.001, "chief": 0.004},
        "pool": {"clock": 0.009, "optimizer": 0.001, "chief": 0.003, "worker": 0.005, "shard": 0.002},
    }
    cells = {figure.what: figure.cell() for figure in bench_pool_cost.cost_figures({"towers": [turn]}, "Ray")}
    assert cells["all / one thread"] == "2.50"
    assert cells["chief without optimizer"] == "2.00"


@pytest.mark.frameworks
@pytest.mark.soak_only
def test_processes_of_a_pool_are_found_with_their_roles():
    (turn,) = output_of("benchmarks.pool_cost", "--json", "--turns=1", "--rows=3000", "towers")["towers"]
    assert turn["pool"].keys() == {"clock", "optimizer", "chief", "worker"}
