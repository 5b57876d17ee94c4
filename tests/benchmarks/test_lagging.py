"""The benchmark of lagging workers runs, and checks its epochs."""

import pytest

import gradquorum as gq
from benchmarks.lagging import benchmark, epochs

pytestmark = [pytest.mark.slow, pytest.mark.linux]


@pytest.mark.parametrize(
    ("column", "patterns", "ways"),
    [
        ("4 threads", benchmark.PATTERNS, [benchmark.AUTO]),
        ("4 on a server", ["equal"], [benchmark.AUTO, benchmark.WINDOW]),
    ],
)
def test_each_pattern_gets_a_speedup_for_each_way(column, patterns, ways):
    figures = benchmark.compare(column, patterns, 3, 0.0005)
    expected = [(pattern, way) for pattern in patterns for way in ways]
    assert [(one.case, one.corner) for one in figures if one.median > 0] == expected


def test_pool_gets_a_speedup():
    [figure] = benchmark.compare_pool(["one is 3 times slower"], 3, 0.002)
    assert figure.median > 0


def test_epoch_that_misses_a_batch_fails():
    group = gq.AccumulatorGroup(epochs.members(2))
    params = gq.Parameters(group, gq.optim.SGD(1.0))
    group.apply(epochs.gradient(0))
    params.update(1)
    with pytest.raises(RuntimeError, match=r"got the counts \[1.0, 0.0\]"):
        epochs.check_counts(params)
