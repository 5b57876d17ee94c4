"""The DistributedDataParallel benchmark computes its ratios correctly, and each variant does what its name says."""

from unittest import mock

import pytest

from benchmarks.ddp import benchmark as bench_ddp
from benchmarks.ddp.cases import SMALL_TABLES, UNDER_ENABLE, VARIANTS, Case
from benchmarks.ddp_overhead import benchmark as bench_ddp_overhead
from benchmarks.harness.teams import Launcher
from benchmarks.harness.variants import OURS, TUNED, UNMODIFIED


def test_ratios_are_computed_within_each_turn():
    seconds = {TUNED: [4.0, 12.0, 40.0], OURS: [1.0, 2.0, 4.0]}
    turns = {variant: [{"seconds": one, "peak_bytes": 1} for one in samples] for variant, samples in seconds.items()}
    figures = bench_ddp.step_figures({"case": turns})
    cells = {figure.what: figure.cell() for figure in figures if figure.corner == "speedup"}
    assert cells == {"vs. tuned": "6.00 (5.00-8.00)"}


@pytest.mark.long
@pytest.mark.frameworks
@pytest.mark.linux
def test_each_variant_updates_and_exchanges_as_its_name_says(monkeypatch):
    monkeypatch.setattr(Case, "num_steps", lambda *_: 3)
    with Launcher() as launcher:
        turns = bench_ddp.measure_turns(launcher, Case(30_000, 1), VARIANTS, 1)
        dense = bench_ddp.measure_turns(launcher, Case(30_000, 1, has_penalty=True), [OURS], 1)[OURS][0]
        exchange = bench_ddp.measure_exchange(launcher, Case(60_000, 1), 3)
    assert {variant for variant, (turn,) in turns.items() if turn["num_sparse_updates"] >= 3} == set(UNDER_ENABLE)
    assert {variant for variant, (turn,) in turns.items() if turn["exchange"]} == {OURS}
    assert dense["exchange"]["sent_bytes"] == dense["exchange"]["dense_bytes"] == 2 * 30_000 * 64 * 4
    assert exchange["num_ranks"] == 3
    assert 0 < exchange["sent_bytes"] < exchange["dense_bytes"] / 4


def measure_with_one_crash(variant):
    team = mock.Mock()
    team.answers.side_effect = [EOFError, [{"seconds": 1.0}]]
    launcher = mock.MagicMock()
    launcher.started.return_value.__enter__.return_value = {variant: team}
    return bench_ddp_overhead.measure(launcher, SMALL_TABLES[0], [variant], 1)


def test_only_a_crash_of_plain_ddp_is_retried():
    assert measure_with_one_crash(UNMODIFIED) == {UNMODIFIED: [{"seconds": 1.0}]}
    with pytest.raises(bench_ddp_overhead.CrashError, match="'ours' has died"):
        measure_with_one_crash(OURS)


def test_overhead_figures_compare_ours_with_unmodified():
    turns = {
        UNMODIFIED: [{"seconds": 3.0, "growth_bytes": 100}],
        OURS: [{"seconds": 4.0, "growth_bytes": 150}],
    }
    assert [figure.median for figure in bench_ddp_overhead.speed_figures("", turns)] == [3000, 4000, 0.75]
    assert bench_ddp_overhead.memory_figures("", turns)[-1].median == pytest.approx(1.5)
