"""How long does a training step take across hosts, vs. one bare Ray actor and an all-reduce with Gloo?"""

from __future__ import annotations

import importlib.util
from collections.abc import Iterator, Mapping

from benchmarks.accumulator.whole_rounds.benchmark import GLOO, OURS, Times
from benchmarks.harness.report import Figure, Options, Report, figures_tables
from benchmarks.ray_hosts import hosts
from benchmarks.ray_hosts.cases import CASES
from benchmarks.step.benchmark import output_of

TITLE = "Training steps across hosts"
THREE_HOSTS, ONE_HOST = "three hosts", "one host"
FALLBACK, ACTOR = "`direct=False`", "one actor"
SYSTEMS = {"ours": OURS, "fallback": FALLBACK, "actor": ACTOR, "gloo": GLOO}
"""The label of each system, by its name on the command line."""
PAIRS = (OURS, ACTOR), (FALLBACK, ACTOR), (OURS, GLOO)
"""The speedups in the tables: that of the first system over the second."""
ARGUMENTS = {THREE_HOSTS: [*CASES], ONE_HOST: ["--one-host", "small", "tables", "dense"]}


def missing() -> list[str]:
    """Return a message for each reason why this benchmark cannot run here."""
    reasons = [f"{name} is not installed" for name in ("ray", "scipy", "torch") if not importlib.util.find_spec(name)]
    if obstacle := hosts.obstacle():
        reasons.append(obstacle)
    return [f"skipped: steps across hosts ({reason})" for reason in reasons]


def run(options: Options) -> Report:
    if skipped := missing():
        return Report(TITLE, skipped)
    common = ["--json", f"--engine={options.engines[0]}"]
    if options.quick:
        common += ["--turns=1", "--seconds=0.2"]
    times = {name: output_of("benchmarks.ray_hosts", *common, *words) for name, words in ARGUMENTS.items()}
    figures = [figure for name, cases in times.items() for figure in step_figures(name, cases)]
    return Report(TITLE, [figures_tables(figures)], figures, {"step_s": times})


def step_figures(cluster: str, cases: Mapping[str, Times]) -> Iterator[Figure]:
    """Yield a table of the speedups within each turn, and then a table of the times."""
    for case, seconds in cases.items():
        for system, rival in PAIRS:
            if system in seconds and rival in seconds:
                speedups = [theirs / own for theirs, own in zip(seconds[rival], seconds[system], strict=True)]
                yield Figure.of(f"{system} vs. {rival}", speedups, case, f"{cluster}: speedup")
    for case, seconds in cases.items():
        for system, samples in seconds.items():
            yield Figure.of(system, [1e3 * sample for sample in samples], case, f"{cluster}: step, ms")
