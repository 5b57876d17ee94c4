"""How long does it take to apply all gradients of a round and take once, beside what else does that job?"""

from __future__ import annotations

import statistics
import time
from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any

import numpy as np

import gradquorum as gq
from benchmarks import phases, rivals
from benchmarks.cases import CASES, Case, Gradient
from benchmarks.measure import Timing, interleave, ratios
from benchmarks.report import Figure, Options, Report, table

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
    """Run each job once, compare its result with the first one's, which is ours, and return the seconds of each."""
    tolerance = 1e-2 if case.dtype == "float16" else 1e-4
    expected: tuple[Any, Any] | None = None
    seconds = {}
    for name, job in jobs.items():
        start = time.perf_counter()
        ids, values = job()
        seconds[name] = time.perf_counter() - start
        if name == rivals.TENSORFLOW and not case.unique:
            continue  # TensorFlow returns repeated ids several times, with partial means
        expected = expected or (ids, values)
        np.testing.assert_array_equal(ids, expected[0], err_msg=f"{case.name}: {name}")
        np.testing.assert_allclose(values, expected[1], tolerance, tolerance, err_msg=f"{case.name}: {name}")
    return seconds


def ours_by_name(engines: list[str]) -> dict[str, tuple[str, bool]]:
    """Return our systems, those that the ratios are to first: name -> (engine, copy)."""
    return {f"{engine} {'copy' if copy else 'lend'}": (engine, copy) for engine in engines for copy in (True, False)}


@dataclass
class Measured:
    """What was measured of a case: seconds of each system, and ratios to ours.

    Attributes:
        copy: for each rival how many times longer it takes than ours, copying.
        lend: the same, lending.
    """

    name: str
    timings: Mapping[str, Timing]
    copy: dict[str, list[float]]
    lend: dict[str, list[float]]

    @property
    def best_other(self) -> str:
        """The fastest rival in this run, TensorFlow's op apart."""
        others = [name for name in self.copy if name != rivals.TENSORFLOW]
        return min(others, key=lambda name: statistics.median(self.copy[name]))

    def figures(self, ours: Timing) -> list[Figure]:
        """Return our time and the ratios; those to TensorFlow's op only if it took part."""
        columns = {"ours, ms": [seconds * 1e3 for seconds in ours.samples]}
        for how, times in (("ours", self.copy), ("lending", self.lend)):
            if rivals.TENSORFLOW in times:
                columns[f"TF op / {how}"] = times[rivals.TENSORFLOW]
            columns[f"best other / {how}"] = times[self.best_other]
        return [Figure.of(what, samples, self.name) for what, samples in columns.items()]

    def to_json(self) -> dict[str, Any]:
        return {
            "systems": {name: timing.to_json() for name, timing in self.timings.items()},
            "best_other": self.best_other,
            "times_ours_copying": {name: statistics.median(each) for name, each in self.copy.items()},
            "times_ours_lending": {name: statistics.median(each) for name, each in self.lend.items()},
        }


def measure(case: Case, jobs: Mapping[str, rivals.Job], options: Options) -> Measured:
    first = run_once(case, jobs)
    budget = QUICK_BUDGET_SECONDS if options.quick else BUDGET_SECONDS
    ours = [f"{options.engines[0]} {how}" for how in ("copy", "lend")]
    timings = interleave(jobs, budget=budget, quick=options.quick, first=first, anchors=ours)
    copy, lend = (timings[name] for name in ours)
    others = [name for name in timings if name in rivals.names()]
    return Measured(
        case.name,
        timings,
        {name: ratios(timings[name], copy) for name in others},
        {name: ratios(timings[name], lend) for name in others},
    )


def run(options: Options) -> Report:
    report = Report("Apply all gradients of a round, take once: milliseconds, median (quartiles)")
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
