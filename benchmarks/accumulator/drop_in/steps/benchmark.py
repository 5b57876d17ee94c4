"""Is a whole training step in one session faster or slower with `gradquorum.tensorflow` than with TensorFlow?"""

from __future__ import annotations

import contextlib
import importlib.util
from typing import NamedTuple

from benchmarks.harness import tuning
from benchmarks.harness.measure import Timing, interleave, ratios
from benchmarks.harness.report import Figure, Options, Report, figures_tables

TITLE = "Training steps in one TensorFlow session"
THEIRS, OURS = "TensorFlow", "ours"
ACCUMULATORS, OPTIMIZER = "accumulators", "`SyncReplicasOptimizer`"
BUDGET_SECONDS = 10.0
STEPS_PER_CALL = 5
"""Each timed call has several steps, because the time of one depends on how the threads happen to be scheduled."""


class Case(NamedTuple):
    """The sizes of a model, and of each worker's batch."""

    num_tables: int
    batch_size: int
    ids_per_example: int
    width: int

    @property
    def label(self) -> str:
        return f"{self.num_tables} x {self.batch_size * self.ids_per_example:,} x {self.width}"


CASES = Case(1, 32, 8, 32), Case(1, 256, 16, 64), Case(26, 512, 1, 16)


def run(options: Options) -> Report:
    if importlib.util.find_spec("tensorflow") is None:
        return Report(TITLE, ["skipped: tensorflow is not installed\n"])
    with tuning.process(is_tuned=False, TF_CPP_MIN_LOG_LEVEL="3") as process:
        return process.submit(compare, quick=options.quick).result()


def compare(*, quick: bool) -> Report:
    report = Report(TITLE)
    for case in CASES:
        for api in ACCUMULATORS, OPTIMIZER:
            timings = measure(case, api, quick=quick)
            report.figures += figures_of(case, api, timings)
            report.data[f"{case.label}, {api}"] = {name: timing.to_json() for name, timing in timings.items()}
    report.text.append(figures_tables(report.figures))
    return report


def measure(case: Case, api: str, *, quick: bool) -> dict[str, Timing]:
    """Time `STEPS_PER_CALL` steps with each library, and check that both have trained."""
    from benchmarks.accumulator.drop_in.steps.training import Training

    with contextlib.ExitStack() as stack:
        runs = {name: stack.enter_context(contextlib.closing(Training(case, api, name))) for name in (THEIRS, OURS)}
        jobs = {name: training.train for name, training in runs.items()}
        timings = interleave(jobs, budget=BUDGET_SECONDS, quick=quick, anchors=[THEIRS], collect_garbage=True)
        for training in runs.values():
            training.check()
    return timings


def figures_of(case: Case, api: str, timings: dict[str, Timing]) -> list[Figure]:
    """Return the time of TensorFlow's step, and our speedup."""
    columns = {
        f"{THEIRS}, ms": [seconds * 1e3 / STEPS_PER_CALL for seconds in timings[THEIRS].samples],
        f"{OURS} vs. {THEIRS}": ratios(timings[THEIRS], timings[OURS]),
    }
    row = f"{case.label}, {api}"
    return [Figure.of(what, samples, row, "tables x ids x width") for what, samples in columns.items()]
