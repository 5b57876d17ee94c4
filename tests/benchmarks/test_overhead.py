"""The benchmark of the command's overhead compares with the strongest baseline, and its programs run."""

import pytest

from benchmarks.harness.variants import OURS, TUNED, UNMODIFIED
from benchmarks.overhead import benchmark as bench_overhead


@pytest.mark.parametrize("fastest", [UNMODIFIED, TUNED])
def test_speedup_is_vs_the_baseline_with_the_lowest_median(fastest):
    seconds = {variant: [0.5, 9.0, 9.0] for variant in (UNMODIFIED, TUNED)}
    seconds |= {fastest: [1.0, 2.0, 3.0], OURS: [4.0, 4.0, 4.0]}
    cells = {figure.what: figure.cell() for figure in bench_overhead.speed_figures("case", seconds)}
    assert cells["speedup vs. fastest baseline"] == "0.500 (0.375-0.625)"


def test_memory_ratio_is_ours_divided_by_unmodified():
    figures = bench_overhead.memory_figures("case", {UNMODIFIED: [2e8], OURS: [3e8]})
    medians = {figure.what: figure.median for figure in figures}
    assert medians == {"unmodified, MB": 200, "ours, MB": 300, "ours / unmodified": 1.5}


def test_program_left_to_pytorch_shows_the_speedup_and_the_extra_final_peak():
    seconds = {UNMODIFIED: [0.002, 0.006], OURS: [0.001, 0.003]}
    peaks = {UNMODIFIED: [1 << 20, 2 << 20], OURS: [1 << 20, 7 << 20]}
    figures = bench_overhead.left_figures("case", {"seconds": seconds, "peak_bytes": peaks})
    assert [figure.median for figure in figures] == [4, 2, 5]


@pytest.mark.long
@pytest.mark.frameworks
@pytest.mark.linux
@pytest.mark.parametrize(
    "case",
    [pytest.param(one, marks=pytest.mark.representative) if one == "copies" else one for one in bench_overhead.CASES],
)
def test_each_case_is_measured_with_gradquorum_and_unmodified(case):
    report = bench_overhead.compare([case], quick=True)
    assert report.figures
    for by_variant in report.data[case].values():
        assert len(by_variant[OURS]) == len(by_variant[UNMODIFIED])
        assert min(by_variant[OURS] + by_variant[UNMODIFIED]) > 0
