"""The benchmark of sharded tables computes its ratios correctly, and compares variants that train the same model."""

import pytest

from benchmarks.ddp.cases import BPR
from benchmarks.harness.teams import Launcher
from benchmarks.sharding import benchmark as bench_sharding
from benchmarks.sharding.benchmark import CPU, MEMORY, SENT, WALL
from benchmarks.sharding.cases import COLWISE, NO_FETCH, REPLICATED, SHARDED, ShardingCase


def comparison(num_ranks, keys, **samples):
    turns = {variant: [dict.fromkeys(keys, one) for one in samples[variant]] for variant in samples}
    return {"title": BPR, "optimizer": "Adam", "num_ranks": num_ranks, "turns": turns}


def test_ratios_are_computed_within_each_turn_on_the_most_ranks():
    comparisons = [
        comparison(2, [CPU, WALL], replicated=[3], sharded=[2]),
        comparison(8, [CPU], replicated=[4, 12, 40], sharded=[1, 2, 4]),
        comparison(8, [CPU], replicated=[1]),
    ]
    cells = [(one.what, one.cell()) for key in (CPU, WALL) for one in bench_sharding.ratio_figures(comparisons, key)]
    assert cells == [("CPU time, 8 ranks", "6.00 (5.00-8.00)"), ("wall time, 2 ranks", "1.50")]


@pytest.mark.long
@pytest.mark.frameworks
@pytest.mark.linux
def test_variants_train_the_same_model_even_after_a_failure(monkeypatch):
    monkeypatch.setattr(bench_sharding, "num_cores", lambda: 1)
    monkeypatch.setattr(ShardingCase, "schedule", lambda *_: (2, 4))
    variants = REPLICATED, SHARDED, NO_FETCH, COLWISE
    with Launcher() as launcher:
        broken = bench_sharding.measure(launcher, ShardingCase("Unknown", num_rows=1000), [SHARDED], 2, 1)
        working = bench_sharding.measure(launcher, ShardingCase("Adam", num_rows=20_000), variants, 2, 1)
    assert (broken["turns"], list(broken["failures"])) == ({}, [SHARDED])
    assert not working["failures"]
    for (turn,) in working["turns"].values():
        assert turn["loss"] == pytest.approx(working["turns"][REPLICATED][0]["loss"], rel=1e-6)
        assert min(turn[CPU], turn[SENT], turn[MEMORY]) > 0.5
        assert WALL not in turn
