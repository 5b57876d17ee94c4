"""The end-to-end benchmark compares equivalent training runs, and reports any difference in their results."""

import math
import sys

import pytest

from benchmarks.harness.variants import OURS, TUNED, UNMODIFIED
from benchmarks.trainers import benchmark as bench_trainers
from benchmarks.trainers.benchmark import VARIANTS, agreement, figures_of


@pytest.mark.parametrize(
    ("results", "expected"),
    [([2.0, 0.0], "yes (0)"), ([2.0002, 0.0], "yes (0.0001)"), ([2.02, 0.0], "NO (0.01)"), ([2, math.nan], "NO (nan)")],
)
def test_agreement_reports_the_largest_relative_difference(results, expected):
    assert agreement(results, [2.0, 0.0]) == expected


def test_agreement_of_several_runs_reports_the_worst_run():
    assert agreement([[2.0, 0.0], [2.02, 0.0], [2.0, 0.0]], [2.0, 0.0]) == "NO (0.01)"


def training(name, *seconds_of_each_variant):
    runs = {
        variant: [{"seconds": one} for one in seconds]
        for variant, seconds in zip(VARIANTS, seconds_of_each_variant, strict=True)
    }
    return {"name": name, "num_rows": 1000, "width": 4, "batch_size": 8, **runs}


def test_speedup_is_the_median_of_the_repetitions():
    trainings = [training("model", [90, 8, 12], [1, 6, 8], [1, 2, 4])]
    medians = {figure.what: figure.median for figure in figures_of(trainings) if figure.case == "model"}
    assert medians == {"unmodified, s": 12, "speedup vs. unmodified": 4, "speedup vs. tuned": 2}


def test_encoders_are_compared_by_their_steps_and_stay_out_of_the_mean(monkeypatch):
    def train(library, num_rows, num_steps, order):
        run = {"seconds": 1, "version": "1", "results": [1], "num_steps": 4, "sparse_share": 1, "peak_bytes": 0}
        return {one: run | {"report": "", "step_seconds": 0.01 if one == OURS else 0.05} for one in order}

    monkeypatch.setattr(bench_trainers, "train", train)
    monkeypatch.setattr(bench_trainers.environment, "prepare", lambda: None)
    figures = bench_trainers.compare_libraries(["skorch", "minilm"], num_runs=1).figures
    medians = {figure.what: figure.median for figure in figures if figure.corner == "text encoders"}
    assert medians == pytest.approx({"ours, ms": 10, "step vs. unmodified": 5, "step vs. tuned": 5})
    assert {figure.median for figure in figures if figure.case == "geometric mean"} == {1}


@pytest.mark.parametrize(("error", "verdict"), [(1e-14, "yes"), (1e-7, "NO")])
def test_torch_rechub_is_also_compared_in_float64(monkeypatch, error, verdict):
    def train(library, num_rows, num_steps, order, *flags):
        ours = 1 + error if "--float64" in flags else 1.03
        return {one: {"seconds": 1, "version": "1", "results": [ours if one == OURS else 1]} for one in order}

    monkeypatch.setattr(bench_trainers, "train", train)
    trainings = [bench_trainers.compare(library, 1000, 4, num_runs=1) for library in ("skorch", "torch-rechub")]
    _, _, row = bench_trainers.float64_table(trainings).strip().splitlines()
    assert "torch-rechub" in row and f"{verdict} ({error})" in row


def test_unmodified_runs_once_and_the_others_alternate(monkeypatch):
    orders = []

    def train(library, num_rows, num_steps, order):
        orders.append(list(order))
        return {one: {"seconds": len(orders) if one == OURS else 6, "version": "1"} for one in order}

    monkeypatch.setattr(bench_trainers, "train", train)
    runs = bench_trainers.compare("skorch", 1000, 4, num_runs=3)
    assert orders == [[UNMODIFIED, TUNED, OURS], [OURS, TUNED], [TUNED, OURS]]
    assert bench_trainers.speedups(runs, UNMODIFIED) == bench_trainers.speedups(runs, TUNED) == [6, 3, 2]


def test_geometric_mean_includes_slowdowns():
    trainings = [training("gains", [8], [2], [1]), training("loses", [8], [2], [16])]
    means = {figure.what: figure.median for figure in figures_of(trainings) if figure.case == "geometric mean"}
    assert means == pytest.approx({"speedup vs. unmodified": 2, "speedup vs. tuned": 0.5})


@pytest.mark.frameworks
@pytest.mark.soak_only
def test_all_variants_train_identically_and_only_ours_reports(monkeypatch):
    monkeypatch.setattr(bench_trainers.environment, "PYTHON", sys.executable)  # This environment has pykeen.
    runs = bench_trainers.compare("pykeen", 20_000, 4, num_runs=1)
    for variant in VARIANTS:
        (run,) = runs[variant]
        assert run["num_steps"] == 4
        assert run["results"] == pytest.approx(runs[UNMODIFIED][0]["results"], rel=1e-4)
        assert ("20,000 x 50" in run["report"]) == (variant == OURS)
    assert bench_trainers.details([runs]).count("yes") == 2
