"""What does a step cost each rank with replicated tables, sharded tables and their rivals, as ranks are added?"""

from __future__ import annotations

import contextlib
import importlib.util
import itertools
import statistics
import time
from collections.abc import Collection, Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any, Protocol

import numpy as np

from benchmarks.ddp.cases import BPR
from benchmarks.harness import plot
from benchmarks.harness.report import Figure, Options, Report, figures_tables, num_cores
from benchmarks.harness.teams import Launcher, Team, TeamCase
from benchmarks.harness.variants import SETTLE_SECONDS, rotated
from benchmarks.sharding.cases import CASES, NO_FETCH, RANKS, SHARDED, TORCHREC, VARIANTS, ShardingCase

NUM_TURNS = 7
CPU, BUSIEST, WALL, SENT, MEMORY = "CPU time", "busiest rank", "wall time", "sent", "memory"
PEAK = "peak memory"
PACKAGES = {TORCHREC: "torchrec"}
"""The package that each rival needs."""
_UNITS = {CPU: "ms", BUSIEST: "ms", WALL: "ms", SENT: "MB", MEMORY: "MB"}

Turns = dict[str, list[dict[str, float]]]
"""The measurements of each turn, by variant."""
Comparison = dict[str, Any]
"""The `turns` of one case, with its `title`, `optimizer` and `num_ranks`, and the `failures` by variant."""


class ScheduledCase(TeamCase, Protocol):
    """A case of this benchmark or of `dlrm`. `ShardingCase` describes the methods."""

    title: str
    optimizer: str

    def schedule(self, variant: str, num_ranks: int) -> tuple[int, int]: ...

    def variants(self, num_ranks: int) -> tuple[str, ...]: ...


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
        PEAK: max(rank["peak_bytes"] for rank in ranks) / 1e6,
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
    launcher: Launcher,
    case: ScheduledCase,
    variants: Sequence[str],
    num_ranks: int,
    num_turns: int,
    seconds: float = 0.0,
) -> Comparison:
    """Run the variants in interleaved turns, for at least `num_turns` and `seconds`. If one fails, the others go on."""
    teams: dict[str, Team] = {}
    num_steps: dict[str, int] = {}
    turns: Turns = {variant: [] for variant in variants}
    failures: dict[str, str] = {}
    with contextlib.ExitStack() as stack:
        for variant in variants:  # They start one by one, so that their peaks of memory do not add up.
            num_warm_up_steps, num_steps[variant] = case.schedule(variant, num_ranks)
            with _recording_failure(variant, failures):
                teams |= stack.enter_context(launcher.started(case, [variant], num_ranks))
                teams[variant].turn(num_warm_up_steps)
        deadline = time.monotonic() + seconds
        for count in itertools.count():
            if len(failures) == len(variants) or (count >= num_turns and time.monotonic() >= deadline):
                break
            for variant in rotated(variants, count):
                if variant not in failures:
                    with _recording_failure(variant, failures):
                        turns[variant].append(_turn(teams[variant], num_steps[variant]))
    return {
        "title": case.title,
        "optimizer": case.optimizer,
        "num_ranks": num_ranks,
        "turns": {variant: turns[variant] for variant in variants if variant not in failures},
        "failures": failures,
    }


def samples_of(comparison: Comparison, key: str) -> dict[str, list[float]]:
    turns = comparison["turns"]
    return {variant: [turn[key] for turn in turns[variant]] for variant in turns if key in turns[variant][0]}


def paired_ratios(comparison: Comparison, key: str, above: str, below: str) -> list[float]:
    """Divide one variant's measurement by another's within each turn. Return no ratios if either is missing."""
    samples = samples_of(comparison, key)
    if above not in samples or below not in samples or not all(samples[below]):
        return []
    ratios = np.divide(samples[above], samples[below]).tolist()
    if key in (SENT, MEMORY, PEAK):  # Sizes hardly vary, so they need no quartiles.
        return [statistics.median(ratios)]
    return ratios


def _label(comparison: Comparison, variant: str) -> str:
    name = "sharded without `fetch`" if variant == NO_FETCH else variant
    return f"{name}, {comparison['optimizer']}"


def _ranks(count: int) -> str:
    return "1 rank" if count == 1 else f"{count} ranks"


def ratio_figures(comparisons: list[Comparison], key: str) -> Iterator[Figure]:
    """Divide each variant by sharded tables within each turn, on the most ranks that have this measurement."""
    most = max((one["num_ranks"] for one in comparisons if samples_of(one, key)), default=0)
    for one in comparisons:
        if one["num_ranks"] != most:
            continue
        for variant in one["turns"]:
            if variant != SHARDED and (ratios := paired_ratios(one, key, variant, SHARDED)):
                row = f"{one['title']}: {_label(one, variant)}"
                yield Figure.of(f"{key}, {_ranks(most)}", ratios, row, "variant / sharded")


def draw(data: dict[str, Any], path: str) -> str:
    panels: plot.Panels = {BPR: {}}
    for one, key in itertools.product(data["comparisons"], (CPU, SENT, MEMORY)):
        for variant, samples in samples_of(one, key).items():
            if variant != NO_FETCH:
                lines = panels[one["title"]].setdefault(f"{key} per rank, {_UNITS[key]}", {})
                lines.setdefault(_label(one, variant), {})[one["num_ranks"]] = statistics.median(samples)
    return plot.draw_ranks(panels, RANKS, path)


def run(options: Options) -> Report:
    return compare(CASES.values(), RANKS, VARIANTS, 3 if options.quick else NUM_TURNS)


def compare(cases: Collection[ShardingCase], ranks: Sequence[int], variants: Collection[str], num_turns: int) -> Report:
    report = measure_all("Sharded tables", cases, ranks, variants, num_turns)
    for key in _UNITS:
        report.figures += ratio_figures(report.data["comparisons"], key)
    report.text.append(figures_tables(report.figures))
    return report


def measure_all(
    title: str,
    cases: Collection[ScheduledCase],
    ranks: Sequence[int],
    variants: Collection[str],
    num_turns: int,
    seconds: float = 0.0,
    packages: Mapping[str, str] = PACKAGES,
) -> Report:
    """Measure each case on each number of ranks. The report has the `comparisons` as its data, and no figures yet."""
    comparisons: list[Comparison] = []
    report = Report(title, data={"comparisons": comparisons})
    if importlib.util.find_spec("torch") is None:
        report.text.append("skipped: torch is not installed\n")
        return report
    for variant, package in packages.items():
        if variant in variants and importlib.util.find_spec(package) is None:
            report.text.append(f"skipped {variant}: {package} is not installed\n")
            variants = set(variants) - {variant}
    with Launcher() as launcher:
        for case, num_ranks in itertools.product(cases, ranks):
            if chosen := [variant for variant in case.variants(num_ranks) if variant in variants]:
                start = time.monotonic()
                comparisons.append(one := measure(launcher, case, chosen, num_ranks, num_turns, seconds))
                name = f"{case.title}, {case.optimizer}, {_ranks(num_ranks)}"
                times = (f"{variant} {np.median(samples):.1f} ms" for variant, samples in samples_of(one, CPU).items())
                print(f"{name}, CPU: {', '.join(times)} ({time.monotonic() - start:.0f} s)", flush=True)
                report.text += [f"FAILED: {name}, {variant}: {error}\n" for variant, error in one["failures"].items()]
    return report
