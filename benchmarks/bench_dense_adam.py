"""How much sooner do programs with dense tables and Adam finish a step, with the import and with `sparsify`?"""

from __future__ import annotations

import importlib.util
import json
import subprocess
import sys
from pathlib import Path

import numpy as np

from benchmarks.report import Figure, Options, Report, figures_tables

PLAIN, FUSED, IMPORT, SPARSIFY = "`Adam`", "`Adam(fused=True)`", "the import alone", "`sparsify`"


def missing() -> list[str]:
    """Return what this question needs and does not have here."""
    names = [name for name in ("torch", "pykeen", "torch_geometric", "torchfm") if not importlib.util.find_spec(name)]
    if not Path("/usr/share/wordnet/data.noun").exists():
        names.append("wordnet-base")
    return [f"{name} is not installed" for name in names]


def run(options: Options) -> Report:
    report = Report("Dense tables with Adam")
    if lines := missing():
        report.text.append(f"left out: {'; '.join(lines)}\n")
        return report
    command = [sys.executable, "-m", "benchmarks.dense_adam", "--turns", "1" if options.quick else "5"]
    done = subprocess.run(command, cwd=Path(__file__).parents[1], stdout=subprocess.PIPE, text=True, check=True)
    report.data = json.loads(done.stdout)
    for name, seconds in report.data.items():
        columns = {f"step with {PLAIN}, ms": np.multiply(seconds[PLAIN], 1e3)}
        for ours, theirs in (SPARSIFY, PLAIN), (SPARSIFY, FUSED), (IMPORT, FUSED):
            columns[f"{ours} against {theirs}"] = np.divide(seconds[theirs], seconds[ours])
        report.figures += [Figure.of(what, samples.tolist(), name, "model") for what, samples in columns.items()]
    report.text.append(figures_tables(report.figures))
    return report
