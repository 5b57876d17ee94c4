"""How much faster is a training step of a compiled model under `gradquorum run`?"""

from __future__ import annotations

import importlib.util
from collections.abc import Sequence

import numpy as np

from benchmarks.harness import variants
from benchmarks.harness.report import Figure, Options, Report, figures_tables
from benchmarks.harness.variants import OURS, OURS_EAGER, SPARSE_ADAM, TUNED, UNMODIFIED
from benchmarks.real_data.data import WORDNET

CASES = {
    "large": ("1 M x 32", (TUNED, OURS_EAGER, SPARSE_ADAM)),
    "glosses": ("WordNet's definitions", (TUNED, OURS_EAGER)),
    "small": ("small table", (UNMODIFIED,)),
    "tied": ("tied table", (UNMODIFIED,)),
}
"""The row label and the rivals of each program in `programs.py`."""
NUM_TURNS = 7


def measure(case: str, rivals: Sequence[str], num_turns: int) -> tuple[dict[str, list[float]], str]:
    """Return each variant's seconds per step in each turn, and gradquorum's report on the compiled program."""
    seconds: dict[str, list[float]] = {variant: [] for variant in (*rivals, OURS)}
    with variants.started(list(seconds), ["-m", "benchmarks.compiled.programs", case]) as processes:
        for count in range(num_turns):
            for variant in variants.rotated(list(seconds), count):
                seconds[variant].append(processes[variant].turn())
        return seconds, processes[OURS].report()


def figures(label: str, seconds: dict[str, list[float]]) -> list[Figure]:
    """Return the time of our step, and our speedup over each rival in each turn."""
    columns = {"ours, ms": np.multiply(seconds[OURS], 1e3)}
    columns |= {f"vs. {rival}": np.divide(seconds[rival], seconds[OURS]) for rival in seconds if rival != OURS}
    corner = "little to gain" if UNMODIFIED in seconds else "large tables"
    return [Figure.of(what, samples.tolist(), label, corner) for what, samples in columns.items()]


def run(options: Options) -> Report:
    report = Report("Compiled models")
    if importlib.util.find_spec("torch") is None or not WORDNET.exists():
        report.text.append("skipped: torch or wordnet-base is not installed\n")
        return report
    for case, (label, rivals) in CASES.items():
        seconds, updates = measure(case, rivals, 1 if options.quick else NUM_TURNS)
        report.data[case] = {"seconds": seconds, "report": updates}
        report.figures += figures(label, seconds)
    report.text.append(figures_tables(report.figures))
    return report
