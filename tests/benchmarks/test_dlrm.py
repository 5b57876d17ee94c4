"""The DLRM benchmark divides the right measurements, and compares variants that train the same model."""

import pytest

from benchmarks.dlrm import benchmark as bench_dlrm
from benchmarks.dlrm.cases import LIMIT, PYTORCH, SEPARATE, STACKED, DlrmCase
from benchmarks.harness.teams import Launcher
from benchmarks.sharding.benchmark import CPU, PEAK, WALL, measure


def cells(figures_of, num_ranks, key, **samples):
    turns = {variant: [{CPU: 1, key: one} for one in samples[variant]] for variant in samples}
    comparison = {"title": "batch 128", "optimizer": "Adagrad", "num_ranks": num_ranks, "turns": turns}
    return {figure.case: figure.cell() for figure in figures_of(comparison)}


def test_speedups_divide_the_rivals_wall_time_by_ours_within_each_turn():
    found = cells(bench_dlrm.speedups, 1, WALL, FBGEMM=[4, 12, 40], stacked=[1, 2, 4])
    assert found == {"stacked vs. FBGEMM": "6.00 (5.00-8.00)"}


def test_speedups_say_when_they_are_of_cpu_time():
    found = cells(bench_dlrm.speedups, 8, CPU, TorchRec=[3], separate=[2])
    assert found == {"8 ranks: separate vs. TorchRec, CPU time": "1.50"}


def test_costs_divide_as_their_labels_say():
    assert cells(bench_dlrm.costs, 1, PEAK, stacked=[3], separate=[2]) == {"peak memory, stacked / separate": "1.50"}
    assert cells(bench_dlrm.costs, 1, WALL, stacked=[2], stacked_260=[8]) == {"stacked: time, 260 / 26 tables": "4.00"}


@pytest.mark.long
@pytest.mark.frameworks
@pytest.mark.linux
def test_all_variants_but_the_limit_train_the_same_model():
    with Launcher() as launcher:
        for num_ranks, has_bags in (1, False), (2, True):
            case = DlrmCase(32, num_steps=2, has_bags=has_bags, max_rows=20_000)
            # Plain DDP occasionally crashes on sparse gradients.
            others = [PYTORCH, STACKED] if num_ranks == 1 else [STACKED]
            comparison = measure(launcher, case, [LIMIT, SEPARATE, *others], num_ranks, 1)
            assert not comparison["failures"]
            losses = {variant: turn["loss"] for variant, (turn,) in comparison["turns"].items()}
            expected = pytest.approx(losses.pop(SEPARATE), rel=2e-5)
            assert [variant for variant, loss in losses.items() if loss == expected] == others
