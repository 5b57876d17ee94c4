"""How much more CPU time does a pool spend than one thread on the same examples?"""

from __future__ import annotations

import importlib.util
import statistics
import sys

from benchmarks.harness.report import Figure, Options, Report, figures_tables
from benchmarks.step.benchmark import output_of

MODELS = ("towers", "dlrm", "gru")
WRITING = [f"{model},writes" for model in ("small", *MODELS)]
ON_RAY = (*MODELS, "dlrm,fetch", "towers,large", "dlrm,large", "gru,large")

Timing = dict[str, float]
"""Seconds per batch: wall time ("clock"), and the CPU time of all processes ("cpu")."""
Turn = dict[str, Timing]
"""The timings of a single process ("alone") and of the pool ("pool")."""


def run(options: Options) -> Report:
    report = Report("Pool overhead")
    if sys.platform != "linux" or importlib.util.find_spec("torch") is None:
        report.text.append("skipped: it needs Linux and PyTorch; make bench RIVALS=1 installs it\n")
        return report
    runs = {
        "two workers": (speed_figures, 5, ["--speed", "gru", *WRITING]),
        "one machine": (cost_figures, 3, MODELS),
    }
    if importlib.util.find_spec("ray") is None:
        report.text.append("skipped: Ray is not installed\n")
    else:
        runs["Ray"] = (cost_figures, 3, ["--ray", *ON_RAY])
    for title, (figures_of, num_turns, arguments) in runs.items():
        cases = output_of("benchmarks.pool_cost", "--json", f"--turns={1 if options.quick else num_turns}", *arguments)
        report.data[title] = {case: medians(turns) for case, turns in cases.items()}
        report.figures += figures_of(cases, title)
    report.text.append(figures_tables(report.figures))
    return report


def medians(turns: list[Turn]) -> Turn:
    return {
        system: {name: statistics.median(turn[system][name] for turn in turns) for name in timing}
        for system, timing in turns[0].items()
    }


def cost_figures(cases: dict[str, list[Turn]], title: str) -> list[Figure]:
    figures = []
    for case, turns in cases.items():
        ratios = [turn["pool"]["cpu"] / turn["alone"]["cpu"] for turn in turns]
        figures.append(Figure.of(title, ratios, case.replace(",", ", "), "CPU time: pool / one thread"))
    return figures


def speed_figures(cases: dict[str, list[Turn]], title: str) -> list[Figure]:
    figures = []
    for case, turns in cases.items():
        columns = {
            "ms per batch": [turn["pool"]["clock"] * 1e3 for turn in turns],
            "speedup vs. one process (two threads)": [one["alone"]["clock"] / one["pool"]["clock"] for one in turns],
        }
        figures += [Figure.of(what, samples, case.replace(",", ", "), title) for what, samples in columns.items()]
    return figures
