"""How many gradients per second can two workers apply on Ray, compared with one actor that holds a NumPy table?"""

from __future__ import annotations

import importlib.util
import statistics
import time
from collections.abc import Callable
from contextlib import ExitStack
from typing import Any

import numpy as np

import gradquorum as gq
from benchmarks.accumulator.cases import Case
from benchmarks.accumulator.process.benchmark import can_start_parameter_server, parameter_server
from benchmarks.harness.measure import cell, digits
from benchmarks.harness.report import Figure, Options, Report, table
from gradquorum.targets.ray.local_cluster import local_cluster

CASES = [Case("32 kB", 256, 32, 2, 100_000), Case("1 MB", 4096, 64, 2, 1_000_000)]
TENSORFLOW_CASES = ("1 MB",)
COMPARED = {
    "blocking vs. one NumPy actor": ("gradquorum, blocking", "one NumPy actor"),
    "pipelined vs. one NumPy actor": ("gradquorum, pipelined", "one NumPy actor"),
    "two shards vs. one": ("gradquorum, two shards", "gradquorum, pipelined"),
    "pipelined vs. TF, gRPC": ("gradquorum, pipelined", "TF, gRPC"),
}
PER_TURN = {"32 kB": 120, "1 MB": 48}
LONGER = 3
"""Pipelined systems get this many times as many gradients, so that filling and draining the pipeline matter little."""
IN_FLIGHT = 64
NUM_WORKERS = 2
PIPELINED = ("gradquorum, pipelined", "gradquorum, two shards")


class Table:
    """The baseline: an actor that adds each gradient to a table, one call at a time."""

    def __init__(self, num_rows: int, dim: int) -> None:
        self._table = np.zeros((num_rows, dim), np.float32)

    def apply(self, ids: Any, values: Any) -> None:
        np.add.at(self._table, ids, values)


class Worker:
    """An actor that submits the same gradient repeatedly."""

    def plain(self, table: Any, ids: Any, values: Any, count: int) -> None:
        import ray

        for _ in range(count):
            ray.get(table.apply.remote(ids, values))

    def blocking(self, acc: Any, ids: Any, values: Any, count: int) -> None:
        for _ in range(count):
            acc.apply_grad(ids, values, local_step=None)

    def pipelined(self, acc: Any, ids: Any, values: Any, count: int) -> None:
        from gradquorum.ray import Pipeline

        with Pipeline(acc, IN_FLIGHT) as pipeline:
            for _ in range(count):
                pipeline.submit_apply(ids, values, local_step=None)


def run(options: Options) -> Report:
    report = Report("Ray")
    if importlib.util.find_spec("ray") is None:
        report.text.append("skipped: ray is not installed\n")
        return report
    with local_cluster(num_cpus=2, object_store_memory=1 << 30) as ray:
        _measure(ray, options, report)
    return report


def _measure(ray: Any, options: Options, report: Report) -> None:
    workers = [ray.remote(Worker).options(num_cpus=0).remote() for _ in range(NUM_WORKERS)]
    with_tensorflow = can_start_parameter_server(report)
    rows = []
    for case in CASES:
        with ExitStack() as stack:
            rates = _rates(ray, workers, case, options, stack, with_tensorflow=with_tensorflow)
        medians = {name: statistics.median(found) for name, found in rates.items()}
        base = medians["one NumPy actor"]
        for name, found in rates.items():
            rows.append([case.name, name, cell(found), digits(medians[name] / base)])
        report.data[case.name] = {"gradients_per_s": rates}
        report.figures += figures_of(case.name, rates)
    report.text.append("Two concurrent workers (Ray actors, or processes for TensorFlow):\n")
    report.text.append(table(["gradient", "system", "gradients/s (quartiles)", "speedup vs. NumPy actor"], rows))


def figures_of(case: str, rates: dict[str, list[float]]) -> list[Figure]:
    """Return our throughput, and the throughput ratios within each turn."""
    figures = [
        Figure.of(f"{case}, two workers, {how}: gradients/s", rates[f"gradquorum, {how}"])
        for how in ("blocking", "pipelined")
    ]
    for what, (above, below) in COMPARED.items():
        if below in rates:
            each = [one / other for one, other in zip(rates[above], rates[below], strict=True)]
            figures.append(Figure.of(f"{case}, speedup: {what}", each))
    return figures


def _rates(
    ray: Any, workers: list[Any], case: Case, options: Options, stack: ExitStack, *, with_tensorflow: bool
) -> dict[str, list[float]]:
    """Return each system's gradients per second in each turn."""
    from gradquorum.ray import Target

    gradients = case.gradients()
    plain = ray.remote(Table).options(num_cpus=0).remote(case.table, case.dim)
    stack.callback(ray.kill, plain)
    ours = []
    for shards in (1, 2):
        name, target = f"bench {case.name} {shards}", Target(shards)
        engine = options.engines[0]
        acc = gq.SparseConditionalAccumulator("float32", (None, case.dim), name, target=target, engine=engine)
        ours.append(stack.enter_context(acc))

    def ask(method: str, place: Any) -> Callable[[int], float]:
        def run(count: int) -> float:
            since = time.perf_counter()
            ray.get([getattr(w, method).remote(place, *gradients[i], count) for i, w in enumerate(workers)])
            return time.perf_counter() - since

        return run

    systems = {
        "one NumPy actor": ask("plain", plain),
        "gradquorum, blocking": ask("blocking", ours[0]),
        "gradquorum, pipelined": ask("pipelined", ours[0]),
        "gradquorum, two shards": ask("pipelined", ours[1]),
    }
    if with_tensorflow and case.name in TENSORFLOW_CASES:
        crew = stack.enter_context(parameter_server(case, stack))
        systems["TF, gRPC"] = lambda count: max(sum(seconds) for seconds in crew.turn(count))
    count = PER_TURN[case.name]
    rates: dict[str, list[float]] = {name: [] for name in systems}
    for turn in range(1 + (3 if options.quick else 5)):
        for name, run in systems.items():
            number = count * LONGER if name in PIPELINED else count
            seconds = run(number)
            if turn:  # The first turn is the warm-up.
                rates[name].append(NUM_WORKERS * number / seconds)
            for acc in ours:
                acc.discard()
    return rates
