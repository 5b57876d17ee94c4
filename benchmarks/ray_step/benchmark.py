"""How long does a step on Ray take with a pool, `SyncReplicas` and a bare actor, and how much memory does it need?"""

from __future__ import annotations

import importlib.util
import statistics
import sys
from typing import Any

from benchmarks.harness.report import Figure, Options, Report, figures_tables
from benchmarks.ray_step.blocks import BARE, LARGE, POOL, SMALL, Block, medians, name_of, phases_table, relative_times
from benchmarks.step.benchmark import output_of

STRAGGLERS = "stragglers"
ARGUMENTS = {
    LARGE: ("--shards", "1", "2"),
    SMALL: ("--shards", "1", "2", "--batch=256"),
    STRAGGLERS: ("--stragglers",),
}
_BY_SHARDS = {POOL: ", pool", name_of(2, 2, 1): ", SyncReplicas", name_of(2, 2, 2): ", SyncReplicas, two shards"}
ROWS = {
    LARGE: _BY_SHARDS,
    SMALL: _BY_SHARDS,
    STRAGGLERS: {name_of(3, 3, 1): ", SyncReplicas, all three", name_of(2, 3, 1): ", SyncReplicas, two of three"},
}
"""For each comparison, the systems in the summary and the suffixes of their row labels."""
TABLE_SIZES = (1_000_000, 3_000_000)


def run(options: Options) -> Report:
    report = Report("Training steps on Ray")
    if sys.platform != "linux" or not all(map(importlib.util.find_spec, ("ray", "torch"))):
        report.text.append("skipped: it needs Linux, Ray and PyTorch; make bench RIVALS=1 installs them\n")
        return report
    for title, arguments in ARGUMENTS.items():
        systems = compare(*arguments, f"--blocks={1 if options.quick else 5}")
        report.data[title] = {name: medians(blocks) for name, blocks in systems.items()}
        report.text += [f"{title}:\n", phases_table(systems)]
        report.figures += step_figures(title, systems)
    for num_rows in TABLE_SIZES:
        resident = report.data[f"bytes with {num_rows} rows"] = compare("--memory", "--shards=2", f"--rows={num_rows}")
        report.figures += memory_figures(num_rows, resident)
    report.text.append(figures_tables(report.figures))
    return report


def compare(*arguments: str) -> dict[str, Any]:
    return output_of("benchmarks.ray_step", "--json", *arguments)


def step_figures(title: str, systems: dict[str, list[Block]]) -> list[Figure]:
    figures = []
    for name, ending in ROWS[title].items():
        step = statistics.median(block["step"] for block in systems[name])
        ratios = relative_times(systems[name], systems[BARE])
        figures.append(Figure("step, ms", step * 1e3, case=title + ending, corner="towers"))
        figures.append(Figure.of("ours / bare actor", ratios, title + ending, "towers"))
    return figures


def memory_figures(num_rows: int, resident: dict[str, int]) -> list[Figure]:
    columns = {
        "worker, MiB": resident["worker"] / 2**20,
        "chief, MiB": resident["chief"] / 2**20,
        "shard / data size": (resident["shard"] - resident["idle"]) / resident["share"],
        "while saving": (resident["shard_peak"] - resident["idle"]) / resident["share"],
    }
    return [Figure(what, value, case=f"{num_rows:,}", corner="rows") for what, value in columns.items()]
