"""How long does it take to apply a round of gradients and take their mean, compared with other implementations?"""

from __future__ import annotations

import statistics
import time
from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any

import numpy as np

import gradquorum as gq
from benchmarks.accumulator import rivals
from benchmarks.accumulator.cases import CASES, Case, Gradient
from benchmarks.accumulator.shapes import phases
from benchmarks.harness import tuning
from benchmarks.harness.measure import Timing, interleave, ratios
from benchmarks.harness.report import Figure, Options, Report, table

BUDGET_SECONDS = 6.0
QUICK_BUDGET_SECONDS = 1.5


def prepare_ours(gradients: list[Gradient], engine: str, copy: bool) -> rivals.Job:
    accumulator = gq.SparseConditionalAccumulator(gradients[0][1].dtype, engine=engine)

    def job() -> tuple[Any, Any]:
        for ids, values in gradients:
            accumulator.apply_grad(ids, values, local_step=None, copy=copy)
        result = accumulator.take_grad(len(gradients))
        return result.indices, result.values

    return job


def run_once(case: Case, jobs: Mapping[str, rivals.Job]) -> dict[str, float]:
    """Run each job once, and return its duration. Check each result by comparing it with the first, which is ours."""
    tolerance = 1e-2 if case.dtype == "float16" else 1e-4
    expected: tuple[Any, Any] | None = None
    seconds = {}
    for name, job in jobs.items():
        start = time.perf_counter()
        ids, values = job()
        seconds[name] = time.perf_counter() - start
        if name == rivals.TENSORFLOW and not case.unique:
            continue  # TensorFlow returns repeated ids several times, with partial means.
        expected = expected or (ids, values)
        np.testing.assert_array_equal(ids, expected[0], err_msg=f"{case.name}: {name}")
        np.testing.assert_allclose(values, expected[1], tolerance, tolerance, err_msg=f"{case.name}: {name}")
    return seconds


def ours_by_name(engines: list[str]) -> dict[str, tuple[str, bool]]:
    """Return the `(engine, copy)` setting of each of our systems, by name. Ratios use the first engine."""
    modes = {"copy": True, "zero-copy": False}
    return {f"{engine} {mode}": (engine, copy) for engine in engines for mode, copy in modes.items()}


@dataclass
class Measured:
    """The measurements of one case: each system's timing, and our speedups.

    Attributes:
        copy: each rival's time divided by ours with `copy=True`.
        zero_copy: each rival's time divided by ours with `copy=False`.
    """

    name: str
    timings: Mapping[str, Timing]
    copy: dict[str, list[float]]
    zero_copy: dict[str, list[float]]

    @property
    def best_other(self) -> str:
        """The fastest rival in this run, excluding TensorFlow's op."""
        others = [name for name in self.copy if name != rivals.TENSORFLOW]
        return min(others, key=lambda name: statistics.median(self.copy[name]))

    def figures(self, ours: Timing) -> list[Figure]:
        """Return our time and speedups. The speedup vs. TensorFlow's op is included only if the op was run."""
        columns = {"ours, ms": [seconds * 1e3 for seconds in ours.samples]}
        for how, times in (("ours", self.copy), ("zero-copy", self.zero_copy)):
            if rivals.TENSORFLOW in times:
                columns[f"TF op / {how}"] = times[rivals.TENSORFLOW]
            columns[f"best other / {how}"] = times[self.best_other]
        return [Figure.of(what, samples, self.name) for what, samples in columns.items()]

    def to_json(self) -> dict[str, Any]:
        return {
            "systems": {name: timing.to_json() for name, timing in self.timings.items()},
            "best_other": self.best_other,
            "times_ours_copying": {name: statistics.median(each) for name, each in self.copy.items()},
            "times_ours_zero_copy": {name: statistics.median(each) for name, each in self.zero_copy.items()},
        }


def measure(case: Case, jobs: Mapping[str, rivals.Job], options: Options) -> Measured:
    first = run_once(case, jobs)
    budget = QUICK_BUDGET_SECONDS if options.quick else BUDGET_SECONDS
    ours = [f"{options.engines[0]} {how}" for how in ("copy", "zero-copy")]
    timings = interleave(jobs, budget=budget, quick=options.quick, first=first, anchors=ours)
    copy, zero_copy = (timings[name] for name in ours)
    others = [name for name in timings if name in rivals.names()]
    return Measured(
        case.name,
        timings,
        {name: ratios(timings[name], copy) for name in others},
        {name: ratios(timings[name], zero_copy) for name in others},
    )


def run(options: Options) -> Report:
    # Ours reuses freed memory by itself. Without the tuned `malloc`, only the rivals would pay for page faults.
    with tuning.process(is_tuned=True) as process:
        return process.submit(_compare, options).result()


def _compare(options: Options) -> Report:
    report = Report("Applying a round of gradients and taking their mean: milliseconds, median (quartiles)")
    prepare_rival, missing = rivals.load()
    report.text += missing
    ours = ours_by_name(options.engines)
    engine = options.engines[0]
    times, profile = [], []
    for case in (CASES[name] for name in options.cases):
        gradients = case.gradients()
        jobs = {name: prepare_ours(gradients, *how) for name, how in ours.items()}
        jobs |= {name: prepare(gradients) for name, prepare in prepare_rival.items()}
        print(f"{case.name}: {case.describe()}", flush=True)
        measured = measure(case, jobs, options)
        times.append([case.name, *(measured.timings[name].cell(1e-3) for name in jobs)])
        if options.profile:
            profile += [phases.row(case.name, gradients, engine, copy) for copy in (True, False)]
        report.figures += measured.figures(measured.timings[f"{engine} copy"])
        report.data[case.name] = measured.to_json()
    report.text += ["", table(["case", *jobs], times)]
    if profile:
        report.text.append("Milliseconds of CPU time of the calling thread, by phase:\n")
        report.text.append(table(phases.HEADERS, profile))
    return report
