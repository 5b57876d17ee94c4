"""The benchmark of whole trainings compares like with like, and does not hide a difference."""

import math
import sys

import pytest

from benchmarks import bench_trainers
from benchmarks.bench_trainers import OURS, PLAIN, TUNED, WAYS, agreement, figures_of


@pytest.mark.parametrize(
    ("results", "expected"),
    [([2.0, 0.0], "yes (0)"), ([2.0002, 0.0], "yes (0.0001)"), ([2.02, 0.0], "NO (0.01)"), ([2, math.nan], "NO (nan)")],
)
def test_agreement_expect_the_largest_relative_difference(results, expected):
    assert agreement(results, [2.0, 0.0]) == expected


def test_figures_expect_geometric_means_that_count_a_loss():
    trainings = [
        {"name": name, "num_rows": 1000, PLAIN: {"seconds": 8}, TUNED: {"seconds": 2}, OURS: {"seconds": seconds}}
        for name, seconds in [("gains", 1), ("loses", 16)]
    ]
    means = {figure.what: figure.median for figure in figures_of(trainings) if figure.case == "geometric mean"}
    assert means == pytest.approx({"as written / ours": 2, "tuned / ours": 0.5})


@pytest.mark.frameworks
@pytest.mark.soak_only
def test_all_ways_make_the_same_training_and_only_ours_reports(monkeypatch):
    monkeypatch.setattr(bench_trainers.environment, "PYTHON", sys.executable)  # It has pykeen.
    runs = bench_trainers.compare("pykeen", 20_000, 4)
    for way in WAYS:
        assert runs[way]["num_steps"] == 4
        assert runs[way]["results"] == pytest.approx(runs[PLAIN]["results"], rel=1e-4)
        assert ("20,000 x 50" in runs[way]["report"]) == (way == OURS)
    assert bench_trainers.details([runs]).count("yes") == 2
