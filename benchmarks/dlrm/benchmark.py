"""How does a step of DLRM with Criteo's 26 tables compare with PyTorch, FBGEMM, TorchRec and the dense layers alone?"""

from __future__ import annotations

import itertools
from collections.abc import Collection, Iterator, Sequence

from benchmarks.dlrm.cases import (
    CASES,
    FBGEMM,
    LIMIT,
    OURS,
    PYTORCH,
    RANKS,
    RIVALS,
    SEPARATE,
    STACKED,
    TENFOLD,
    VARIANTS,
    DlrmCase,
)
from benchmarks.harness.report import Figure, Options, Report, figures_tables
from benchmarks.sharding.benchmark import (
    CPU,
    MEMORY,
    PACKAGES,
    PEAK,
    SENT,
    WALL,
    Comparison,
    measure_all,
    paired_ratios,
    samples_of,
)
from benchmarks.sharding.cases import TORCHREC

MIN_TURNS, SECONDS = 5, 5.0
"""A comparison goes on until it has both this many turns and this duration."""


def _setting(comparison: Comparison) -> str:
    parts = [f"{comparison['num_ranks']} ranks"] if comparison["num_ranks"] > 1 else []
    if comparison["optimizer"] != DlrmCase.optimizer:
        parts.append(comparison["optimizer"])
    return f"{', '.join(parts)}: " if parts else ""


def speedups(comparison: Comparison) -> Iterator[Figure]:
    """Divide each rival's wall time by ours within each turn, or its CPU time if the ranks share cores."""
    key = WALL if samples_of(comparison, WALL) else CPU
    for ours, rival in itertools.product(OURS, RIVALS):
        if rival == LIMIT and ours != STACKED and STACKED in comparison["turns"]:
            continue  # One row is enough to place the limit.
        if (ours, rival) == (STACKED, PYTORCH):
            continue  # The rival of stacked tables is FBGEMM.
        if ratios := paired_ratios(comparison, key, rival, ours):
            row = f"{_setting(comparison)}{ours} vs. {rival}" + (f", {CPU}" if key == CPU else "")
            yield Figure.of(comparison["title"], ratios, row, "speedup")


def costs(comparison: Comparison) -> Iterator[Figure]:
    """Return the ratios of memory and of bytes sent, and the growth of the time with the number of tables."""
    if comparison["turns"].keys() & TENFOLD.values():
        rows = {f"{name}: time, 260 / 26 tables": (WALL, tenfold, name) for name, tenfold in TENFOLD.items()}
    elif comparison["num_ranks"] == 1:
        rows = {"peak memory, stacked / separate": (PEAK, STACKED, SEPARATE)}
    elif comparison["num_ranks"] >= RANKS[-1]:
        pairs = (MEMORY, SEPARATE), (MEMORY, TORCHREC), (SENT, TORCHREC)
        rows = {f"{key}, stacked / {other}": (key, STACKED, other) for key, other in pairs}
    else:
        return
    for row, (key, above, below) in rows.items():
        if ratios := paired_ratios(comparison, key, above, below):
            yield Figure.of(comparison["title"], ratios, _setting(comparison) + row, "cost")


def run(options: Options) -> Report:
    if options.quick:
        return compare(CASES.values(), RANKS, VARIANTS, 3, 0.0)
    return compare(CASES.values(), RANKS, VARIANTS, MIN_TURNS, SECONDS)


def compare(
    cases: Collection[DlrmCase], ranks: Sequence[int], variants: Collection[str], num_turns: int, seconds: float
) -> Report:
    report = measure_all("DLRM", cases, ranks, variants, num_turns, seconds, PACKAGES | {FBGEMM: "fbgemm_gpu"})
    comparisons = sorted(report.data["comparisons"], key=lambda one: one["num_ranks"])
    report.figures = [figure for figures in (speedups, costs) for one in comparisons for figure in figures(one)]
    report.text.append(figures_tables(report.figures))
    return report
