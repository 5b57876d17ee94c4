"""How much faster is a step with dense tables and Adam, with our optimizer alone and with `sparsify`?"""

from __future__ import annotations

import importlib.util
import json
import subprocess
import sys
from pathlib import Path

import numpy as np

from benchmarks.harness import plot
from benchmarks.harness.report import Figure, Options, Report, figures_tables

PLAIN, FUSED, IMPORT, SPARSIFY = "`Adam`", "`Adam(fused=True)`", "our optimizer alone", "`sparsify`"
FROZEN = "frozen tables"
CURVE = {f"{rows:,} rows": rows for rows in (1000, 3000, 10_000, 30_000, 100_000, 300_000, 10**6, 3 * 10**6, 10**7)}
"""The table sizes in the plot."""
EVALUATIONS = {f"lookups of {count:,} ids": count for count in (100, 4096)}
_PLOT = Path(__file__).parents[2] / "build" / "rows.svg"


def missing() -> list[str]:
    """Return a message for each missing package that this benchmark needs."""
    names = [name for name in ("torch", "pykeen", "torchfm") if not importlib.util.find_spec(name)]
    if not Path("/usr/share/wordnet/data.noun").exists():
        names.append("wordnet-base")
    return [f"{name} is not installed" for name in names]


def run(options: Options) -> Report:
    report = Report("Dense tables with Adam")
    if lines := missing():
        report.text.append(f"skipped: {'; '.join(lines)}\n")
        return report
    command = [sys.executable, "-m", "benchmarks.dense_adam", "--turns", "1" if options.quick else "5"]
    done = subprocess.run(command, cwd=Path(__file__).parents[2], stdout=subprocess.PIPE, text=True, check=True)
    report.data = json.loads(done.stdout)
    for name, seconds in report.data.items():
        corner, columns = _columns(name, seconds)
        report.figures += [Figure.of(what, samples.tolist(), name, corner) for what, samples in columns.items()]
    report.text.append(figures_tables(report.figures))
    if importlib.util.find_spec("matplotlib"):
        _PLOT.parent.mkdir(exist_ok=True)
        report.text.append(plot.draw_rows([curves(report.data)], str(_PLOT)))
    return report


def _columns(name: str, seconds: dict[str, list[float]]) -> tuple[str, dict[str, np.ndarray]]:
    """Return the header of the table that a case belongs in, and the case's samples by column."""
    if name in EVALUATIONS:
        return "evaluation", {f"{SPARSIFY} vs. `nn.Embedding`": np.divide(seconds[FUSED], seconds[SPARSIFY])}
    columns = {f"step with {PLAIN}, ms": np.multiply(seconds[PLAIN], 1e3)}
    for ours, theirs in (SPARSIFY, PLAIN), (SPARSIFY, FUSED), (IMPORT, FUSED), (SPARSIFY, FROZEN):
        if ours in seconds and theirs in seconds:
            columns[f"{ours} vs. {theirs}"] = np.divide(seconds[theirs], seconds[ours])
    if name in CURVE:
        return "one table of width 16", columns
    return "small steps" if FROZEN in seconds else "model", columns


def curves(data: dict[str, dict[str, list[float]]]) -> plot.Curves:
    lines = [[1e3 * np.median(data[name][variant]) for name in CURVE] for variant in (PLAIN, FUSED, SPARSIFY)]
    return plot.Curves("PyTorch", "width 16, batches of 256", list(CURVE.values()), lines)
