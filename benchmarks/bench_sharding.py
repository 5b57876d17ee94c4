"""What does a step cost each rank with replicated tables, with sharded tables and in TorchRec, as ranks are added?"""

from __future__ import annotations

import contextlib
import importlib.util
import itertools
import statistics
import time
from collections.abc import Collection, Iterator, Sequence
from pathlib import Path
from typing import Any

import numpy as np

from benchmarks import plot
from benchmarks.ddp.cases import BPR, CLICKS
from benchmarks.ddp.teams import Launcher, Team
from benchmarks.report import Figure, Options, Report, figures_tables, num_cores
from benchmarks.sharding.cases import CASES, NO_FETCH, RANKS, SHARDED, TORCHREC, VARIANTS, ShardingCase
from benchmarks.variants import SETTLE_SECONDS, rotated

NUM_TURNS = 7
CPU, BUSIEST, WALL, SENT, MEMORY = "CPU time", "busiest rank", "wall time", "sent", "memory"
_UNITS = {CPU: "ms", BUSIEST: "ms", WALL: "ms", SENT: "MB", MEMORY: "MB"}

Turns = dict[str, list[dict[str, float]]]
"""The measurements of each turn, by variant."""
Comparison = dict[str, Any]
"""The `turns` of one case, with its `title`, `optimizer` and `num_ranks`, and the `failures` by variant."""


def _loopback_bytes() -> int:
    lines = Path("/proc/net/dev").read_text().splitlines()
    return next(int(line.split(":")[1].split()[0]) for line in lines if line.lstrip().startswith("lo:"))


def _turn(team: Team, num_steps: int) -> dict[str, float]:
    time.sleep(SETTLE_SECONDS)
    bytes_before = _loopback_bytes()
    team.begin_turn(num_steps)
    ranks = team.answers()
    turn = {
        CPU: 1e3 * statistics.mean(rank["cpu_seconds"] for rank in ranks),
        BUSIEST: 1e3 * max(rank["cpu_seconds"] for rank in ranks),
        SENT: (_loopback_bytes() - bytes_before) / len(ranks) / num_steps / 1e6,
        MEMORY: max(rank["private_bytes"] for rank in ranks) / 1e6,
        "loss": statistics.mean(rank["loss"] for rank in ranks),
    }
    if len(ranks) <= num_cores():
        turn[WALL] = 1e3 * max(rank["seconds"] for rank in ranks)
    return turn


@contextlib.contextmanager
def _recording_failure(variant: str, failures: dict[str, str]) -> Iterator[None]:
    try:
        yield
    except Exception as error:
        failures[variant] = repr(error)


def measure(
    launcher: Launcher, case: ShardingCase, variants: Sequence[str], num_ranks: int, num_turns: int
) -> Comparison:
    """Run the variants in interleaved turns. If one fails, the others go on."""
    teams: dict[str, Team] = {}
    turns: Turns = {variant: [] for variant in variants}
    failures: dict[str, str] = {}
    with contextlib.ExitStack() as stack:
        for variant in variants:  # They start one by one, so that their peaks of memory do not add up.
            with _recording_failure(variant, failures):
                teams |= stack.enter_context(launcher.started(case, [variant], num_ranks))
                teams[variant].turn(case.num_warm_up_steps)
        for count in range(num_turns):
            for variant in rotated(variants, count):
                if variant not in failures:
                    with _recording_failure(variant, failures):
                        turns[variant].append(_turn(teams[variant], case.num_steps))
    return {
        "title": case.title,
        "optimizer": case.optimizer,
        "num_ranks": num_ranks,
        "turns": {variant: turns[variant] for variant in variants if variant not in failures},
        "failures": failures,
    }


def _samples(comparison: Comparison, key: str) -> dict[str, list[float]]:
    turns = comparison["turns"]
    return {variant: [turn[key] for turn in turns[variant]] for variant in turns if key in turns[variant][0]}


def _label(comparison: Comparison, variant: str) -> str:
    name = "sharded without `fetch`" if variant == NO_FETCH else variant
    return f"{name}, {comparison['optimizer']}"


def _ranks(count: int) -> str:
    return "1 rank" if count == 1 else f"{count} ranks"


def ratio_figures(comparisons: list[Comparison], key: str) -> Iterator[Figure]:
    """Divide each variant by sharded tables within each turn, on the most ranks that have this measurement."""
    most = max((one["num_ranks"] for one in comparisons if _samples(one, key)), default=0)
    for one in comparisons:
        samples = _samples(one, key)
        if one["num_ranks"] == most and (ours := samples.pop(SHARDED, None)) and all(ours):
            for variant, theirs in samples.items():
                ratios = np.divide(theirs, ours).tolist()
                if key in (SENT, MEMORY):  # Sizes hardly vary, so they need no quartiles.
                    ratios = [statistics.median(ratios)]
                row = f"{one['title']}: {_label(one, variant)}"
                yield Figure.of(f"{key}, {_ranks(most)}", ratios, row, "variant / sharded")


def draw(data: dict[str, Any], path: str) -> str:
    panels: plot.Panels = {BPR: {}, CLICKS: {}}
    for one, key in itertools.product(data["comparisons"], (CPU, SENT, MEMORY)):
        for variant, samples in _samples(one, key).items():
            if one["title"] in panels and variant != NO_FETCH:
                lines = panels[one["title"]].setdefault(f"{key} per rank, {_UNITS[key]}", {})
                lines.setdefault(_label(one, variant), {})[one["num_ranks"]] = statistics.median(samples)
    return plot.draw_ranks(panels, RANKS, path)


def run(options: Options) -> Report:
    return compare(CASES.values(), RANKS, VARIANTS, 3 if options.quick else NUM_TURNS)


def compare(cases: Collection[ShardingCase], ranks: Sequence[int], variants: Collection[str], num_turns: int) -> Report:
    report = Report("Sharded tables")
    if importlib.util.find_spec("torch") is None:
        report.text.append("skipped: torch is not installed\n")
        return report
    if importlib.util.find_spec("torchrec") is None:
        report.text.append("skipped TorchRec: torchrec is not installed\n")
        variants = set(variants) - {TORCHREC}
    comparisons = []
    with Launcher() as launcher:
        for case, num_ranks in itertools.product(cases, ranks):
            if chosen := [variant for variant in case.variants(num_ranks) if variant in variants]:
                start = time.monotonic()
                comparisons.append(one := measure(launcher, case, chosen, num_ranks, num_turns))
                name = f"{case.title}, {case.optimizer}, {_ranks(num_ranks)}"
                times = (f"{variant} {np.median(samples):.1f} ms" for variant, samples in _samples(one, CPU).items())
                print(f"{name}: {', '.join(times)} ({time.monotonic() - start:.0f} s)", flush=True)
                report.text += [f"FAILED: {name}, {variant}: {error}\n" for variant, error in one["failures"].items()]
    report.data = {"comparisons": comparisons}
    for key in _UNITS:
        report.figures += ratio_figures(comparisons, key)
    report.text.append(figures_tables(report.figures))
    return report
