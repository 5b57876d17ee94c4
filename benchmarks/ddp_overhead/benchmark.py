"""What does `gradquorum run` cost under `DistributedDataParallel` with small tables or huge batches?

Memory is the growth of the peak resident size since the model was built.
"""

from __future__ import annotations

import importlib.util
import time
from collections.abc import Sequence

import numpy as np

from benchmarks.ddp.cases import MOST_ROWS, SMALL_TABLES, HardCase
from benchmarks.harness.report import Figure, Options, Report, figures_tables
from benchmarks.harness.teams import Launcher
from benchmarks.harness.variants import OURS, SETTLE_SECONDS, UNMODIFIED, rotated

_BOTH = UNMODIFIED, OURS
_NUM_RETRIES = 5

Turns = dict[str, list[dict[str, float]]]
"""The measurements of each turn, by variant. Each measurement is the worst among the ranks."""


class CrashError(Exception):
    """A rank has died."""

    def __init__(self, case: HardCase, variant: str) -> None:
        super().__init__(f"{case.title}: a rank of the variant {variant!r} has died")
        self.variant = variant


def measure(launcher: Launcher, case: HardCase, variants: Sequence[str], num_turns: int) -> Turns:
    """Run each variant on two ranks, in interleaved turns. Start again if plain DDP crashes with `sparse=True`."""
    for _ in range(_NUM_RETRIES if case.sparse else 0):
        try:
            return _measure_once(launcher, case, variants, num_turns)
        except CrashError as error:
            if error.variant != UNMODIFIED:
                raise
            print(f"{error}; starting again", flush=True)
    return _measure_once(launcher, case, variants, num_turns)


def _measure_once(launcher: Launcher, case: HardCase, variants: Sequence[str], num_turns: int) -> Turns:
    turns: Turns = {variant: [] for variant in variants}
    with launcher.started(case, variants, 2) as teams:
        for count in range(num_turns):
            for variant in rotated(variants, count):
                time.sleep(SETTLE_SECONDS)
                teams[variant].begin_turn(case.num_steps)
                try:
                    answers = teams[variant].answers()
                except EOFError as error:
                    raise CrashError(case, variant) from error
                turns[variant].append({key: max(answer[key] for answer in answers) for key in answers[0]})
    return turns


def _samples(turns: Turns, key: str) -> np.ndarray:
    return np.array([[turn[key] for turn in turns[variant]] for variant in _BOTH])


def speed_figures(title: str, turns: Turns) -> list[Figure]:
    plain, ours = 1e3 * _samples(turns, "seconds")
    columns = {"unmodified, ms": plain, "ours, ms": ours, "speedup": plain / ours}
    return [Figure.of(what, samples.tolist(), title, "step") for what, samples in columns.items()]


def memory_figures(title: str, turns: Turns) -> list[Figure]:
    plain, ours = _samples(turns, "growth_bytes")[:, -1] / 1e6
    columns = {"unmodified, MB": plain, "ours, MB": ours, "ours / unmodified": ours / plain}
    return [Figure(what, float(value), None, title, "growth of a rank's peak") for what, value in columns.items()]


def run(options: Options) -> Report:
    report = Report("Overhead under DistributedDataParallel")
    if importlib.util.find_spec("torch") is None:
        report.text.append("skipped: torch is not installed\n")
        return report
    with Launcher(tunes=False) as launcher:  # Tuning only our side would hide our overhead.
        turns = {case: measure(launcher, case, _BOTH, 3 if options.quick else 15) for case in SMALL_TABLES}
        turns[MOST_ROWS] = measure(launcher, MOST_ROWS, _BOTH, 1)
    report.data = {"turns": {case.title: its_turns for case, its_turns in turns.items()}}
    for case in *SMALL_TABLES, MOST_ROWS:
        report.figures += speed_figures(case.title, turns[case])
    report.figures += memory_figures(MOST_ROWS.title, turns[MOST_ROWS])
    report.text.append(figures_tables(report.figures))
    return report
