"""The README's headline figures."""

from __future__ import annotations

import itertools
import statistics
from collections.abc import Sequence
from typing import Any

from benchmarks.bench_trainers import TOLERANCE, difference, speedups, values
from benchmarks.report import Figure, table
from benchmarks.variants import OURS, TUNED, UNMODIFIED

REPEATED = ("ddp", "shapes")
"""`--write-docs` runs these several times. The third source of headline figures, `trainers`, repeats its own runs."""


def describe(trainings: list[dict[str, Any]], ddp: list[Figure], shapes: list[Figure]) -> str:
    """Return the range of speedups in each headline benchmark, and name the libraries whose results differed."""
    rows = [
        _row("the accumulator alone", shapes, "TF op / ours", "best other / ours"),
        *training_rows(trainings),
        _row("a DistributedDataParallel step, two ranks", ddp, f"vs. {UNMODIFIED}", f"vs. {TUNED}"),
    ]
    return table(["speedup", "vs. unmodified", "vs. tuned", "runs"], rows) + "\n" + disagreements(trainings)


def training_rows(trainings: list[dict[str, Any]]) -> list[list[str]]:
    rows = []
    for num_rows, (*group,) in itertools.groupby(trainings, lambda one: one["num_rows"]):
        ranges = [_range([statistics.median(speedups(one, base)) for one in group]) for base in (UNMODIFIED, TUNED)]
        rows.append(
            [f"training in {len(group)} PyTorch libraries, {num_rows:,} rows", *ranges, str(len(group[0][OURS]))]
        )
    return rows


def disagreements(trainings: list[dict[str, Any]]) -> str:
    worst: dict[str, float] = {}
    for one in trainings:
        library = one["name"].split()[0]
        found = difference(values(one, OURS, "results"), one[UNMODIFIED][0]["results"])
        if not found <= worst.get(library, TOLERANCE):  # This also reports a NaN.
            worst[library] = found
    return "\n".join(f"In {name}, our result differed by up to {100 * share:.1f} %." for name, share in worst.items())


def _row(title: str, figures: list[Figure], unmodified: str, tuned: str) -> list[str]:
    cases = {one.case for one in figures if one.what == unmodified}
    columns = [
        [one.median for one in figures if one.what == what and one.case in cases] for what in (unmodified, tuned)
    ]
    return [title, *map(_range, columns), str(figures[0].num_runs)]


def _range(ratios: Sequence[float]) -> str:
    return f"{_rounded(min(ratios))} to {_rounded(max(ratios))}"


def _rounded(ratio: float) -> str:
    if ratio < 10:
        return f"{ratio:.1f}"
    return f"{ratio:.0f}"
