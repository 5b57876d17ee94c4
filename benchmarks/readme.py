"""The README's table: how many times as fast other libraries' whole trainings are under `gradquorum run`."""

from __future__ import annotations

from typing import Any

from benchmarks.bench_trainers import OURS, PLAIN, TUNED
from benchmarks.report import table


def describe(trainings: list[dict[str, Any]], env: dict[str, Any]) -> str:
    """Return the table, given the trainings of the question `trainers`."""
    headers = ["library and model", "width", "batch"]
    for num_rows in dict.fromkeys(one["num_rows"] for one in trainings):
        headers += [f"{num_rows:,} rows, against {way}" for way in (PLAIN, TUNED)]
    rows: dict[str, list[str]] = {}
    for one in trainings:
        row = rows.setdefault(one["name"], [one["name"], str(one["width"]), f"{one['batch_size']:,}"])
        row += [_rounded(one[way]["seconds"] / one[OURS]["seconds"]) for way in (PLAIN, TUNED)]
    source = f"{env['cpu']}, {env['num_cpus']} cores; [method and all figures](docs/benchmarks.md#whole-trainings)."
    return f"{table(headers, list(rows.values()))}\n{source}"


def _rounded(ratio: float) -> str:
    if ratio < 10:
        return f"{ratio:.1f}"
    return f"{ratio:.0f}"
