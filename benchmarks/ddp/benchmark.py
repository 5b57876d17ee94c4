"""How much faster is a step under `DistributedDataParallel` if the ranks exchange only the touched rows?"""

from __future__ import annotations

import importlib.util
import time
from collections.abc import Collection
from typing import Any

import numpy as np

from benchmarks.ddp.cases import CASES, ONE_PROCESS, SPARSE, VARIANTS, Case
from benchmarks.harness.report import Figure, Options, Report, figures_tables
from benchmarks.harness.teams import Launcher
from benchmarks.harness.variants import OURS, SETTLE_SECONDS, TUNED, UNMODIFIED, rotated

BYTES = "bytes"
NAMES = (*CASES, BYTES)
NUM_TURNS = 3
_LABELS = {
    UNMODIFIED: "unmodified",
    TUNED: "tuned",
    SPARSE: "`sparse=True`",
    ONE_PROCESS: "one process",
    OURS: "ours",
}

Turns = dict[str, list[dict[str, Any]]]
"""The measurements of each turn, by variant."""


def measure_turns(launcher: Launcher, case: Case, variants: Collection[str], num_turns: int) -> Turns:
    """Time each variant on two ranks, in interleaved turns."""
    turns: Turns = {variant: [] for variant in case.variants if variant in variants}
    for group in filter(None, ([variant for variant in group if variant in turns] for group in case.groups)):
        with launcher.started(case, group, 2) as teams:
            for count in range(num_turns):
                for variant in rotated(group, count):
                    time.sleep(SETTLE_SECONDS)
                    turns[variant].append(teams[variant].turn(case.num_steps(variant)))
    return turns


def measure_exchange(launcher: Launcher, case: Case, num_ranks: int) -> dict[str, Any]:
    """Return the fields of `explain().exchange` after a few steps."""
    with launcher.started(case, [OURS], num_ranks) as teams:
        return teams[OURS].turn(1)["exchange"]


def step_figures(turns_by_title: dict[str, Turns]) -> list[Figure]:
    """Return the figures of three tables: speedups within each turn, step times, and peak memory."""
    times, ratios, memory = [], [], []
    for title, turns in turns_by_title.items():
        milliseconds = {variant: [1e3 * turn["seconds"] for turn in its_turns] for variant, its_turns in turns.items()}
        for variant, samples in milliseconds.items():
            times.append(Figure.of(_LABELS[variant], samples, title, "step, ms"))
            memory.append(
                Figure.of(_LABELS[variant], [turns[variant][-1]["peak_bytes"] / 1e6], title, "peak per process, MB")
            )
            if variant == OURS or OURS not in turns:
                continue
            speedups = np.divide(samples, milliseconds[OURS])
            ratios.append(Figure.of(f"vs. {_LABELS[variant]}", speedups.tolist(), title, "speedup"))
    return [*ratios, *times, *memory]


def byte_figures(title: str, exchanges: list[dict[str, Any]]) -> list[Figure]:
    return [
        Figure(f"{exchange['num_ranks']} ranks, {name}", exchange[field] / 1e6, None, title, "sent per rank, MB")
        for exchange in exchanges
        for name, field in (("ours", "sent_bytes"), ("dense", "dense_bytes"))
    ]


def run(options: Options) -> Report:
    return compare(NAMES, VARIANTS, 1 if options.quick else NUM_TURNS)


def compare(names: Collection[str], variants: Collection[str], num_turns: int) -> Report:
    report = Report("DistributedDataParallel")
    if importlib.util.find_spec("torch") is None:
        report.text.append("skipped: torch is not installed\n")
        return report
    timed = [case for name, case in CASES.items() if name in names and set(case.variants) & set(variants)]
    counted = [CASES["bpr"]] if BYTES in names else []
    with Launcher() as launcher:
        turns = {case.title: measure_turns(launcher, case, variants, num_turns) for case in timed}
        exchanges = {case.title: [measure_exchange(launcher, case, count) for count in (2, 4, 8)] for case in counted}
    report.data = {"turns": turns, "exchanges": exchanges}
    report.figures = step_figures(turns)
    for title, its_exchanges in exchanges.items():
        report.figures += byte_figures(title, its_exchanges)
    report.text.append(figures_tables(report.figures))
    return report
