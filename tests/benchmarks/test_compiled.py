"""The benchmark of compiled models measures sparse updates, and its speedups favor the faster variant."""

import re

import pytest

from benchmarks.compiled import benchmark as bench_compiled
from benchmarks.harness.variants import OURS, TUNED


def test_speedup_is_the_rivals_time_divided_by_ours():
    figures = bench_compiled.figures("case", {TUNED: [0.006], OURS: [0.002]})
    assert {figure.what: figure.median for figure in figures} == {"ours, ms": 2, "vs. tuned": 3}


@pytest.mark.frameworks
@pytest.mark.linux
@pytest.mark.soak_only
def test_large_table_is_measured_with_sparse_updates():
    seconds, report = bench_compiled.measure("large", [], 1)
    assert seconds[OURS][0] > 0
    assert re.search(r"table\.weight +1,000,000 x 32 +[\d,]+ sparse updates", report), report
