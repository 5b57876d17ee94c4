"""How long does an apply take from a worker process, compared with TensorFlow's parameter server?"""

from __future__ import annotations

import contextlib
import itertools
import statistics
from collections.abc import Callable
from contextlib import ExitStack
from typing import Any

import numpy as np

import gradquorum as gq
from benchmarks.accumulator.cases import Case
from benchmarks.accumulator.rivals import tensorflow_ps
from benchmarks.harness.crew import Crew, end, receive, start
from benchmarks.harness.measure import Timing, digits
from benchmarks.harness.report import Figure, Options, Report, table

CASES = [Case("256 x 32", 256, 32, 2, 100_000), Case("4096 x 64", 4096, 64, 2, 1_000_000)]

Job = tuple[Callable[[], Any], Callable[[], Any]]


def prepare_apply(acc: gq.SparseConditionalAccumulator, case: Case, index: int) -> Job:
    """Return a job that applies one gradient per call, and a cleanup that empties the accumulator."""
    gradients = itertools.cycle(case.gradients()[index::2])

    def job() -> None:
        ids, values = next(gradients)
        acc.apply_grad(ids, values, local_step=None)

    return job, acc.discard


def latencies(engine: str, quick: bool, report: Report) -> list[Figure]:
    """Time concurrent applies by two workers, alternating between our server and TensorFlow's."""
    figures, rows = [], []
    with_tensorflow = can_start_parameter_server(report)
    for case in CASES:
        with ExitStack() as stack:
            server = stack.enter_context(gq.Server())
            acc = server.accumulator("float32", (None, case.dim), case.name, engine=engine)
            crews = {"gradquorum": stack.enter_context(Crew(prepare_apply, [(acc, case, 0), (acc, case, 1)]))}
            if with_tensorflow:
                crews["TF, gRPC"] = stack.enter_context(parameter_server(case, stack))
            samples: dict[str, list[float]] = {name: [] for name in crews}
            for _ in range(4 if quick else 20):
                for name, crew in crews.items():
                    samples[name] += [s for seconds in crew.turn(25) for s in seconds]
        medians = {name: statistics.median(seconds) for name, seconds in samples.items()}
        for name, seconds in samples.items():
            timing = Timing(seconds)
            p99 = float(np.quantile(seconds, 0.99))
            rows.append([case.name, name, timing.cell(1e-6), digits(p99 * 1e6), str(len(seconds))])
            report.data[f"{case.name}, {name}"] = timing.to_json() | {"p99_s": p99}
            figures.append(Figure.of(f"apply of {case.name}, two workers: {name}, us", [s * 1e6 for s in seconds]))
        if with_tensorflow:
            ratio = medians["TF, gRPC"] / medians["gradquorum"]
            figures.append(Figure(f"apply of {case.name}: TF, gRPC / ours", ratio))
    report.text.append("One apply, two worker processes at once:\n")
    report.text.append(table(["gradient", "system", "us (quartiles)", "99th percentile, us", "applies"], rows))
    return figures


def can_start_parameter_server(report: Report) -> bool:
    """Return whether TensorFlow's server can run here. If not, add the reason to the report."""
    if reason := tensorflow_ps.reason_to_skip():
        report.text.append(f"skipped: TF parameter server ({reason})\n")
    return not reason


def parameter_server(case: Case, stack: ExitStack) -> Crew:
    """Start a TensorFlow parameter server with an accumulator, and return two workers that apply gradients to it.

    Raises:
        TimeoutError: the processes did not start.
    """
    with contextlib.suppress(EOFError):
        return _start_parameter_server(case, stack)
    return _start_parameter_server(case, stack)  # Retry once, since another process may have taken a port.


def _start_parameter_server(case: Case, stack: ExitStack) -> Crew:
    cluster = tensorflow_ps.free_cluster(2)
    process, connection = start(tensorflow_ps.serve, cluster)
    stack.callback(end, process, connection)
    receive(connection)
    return Crew(tensorflow_ps.prepare_worker, [(cluster, index, case) for index in (0, 1)])


def run(options: Options) -> Report:
    engine = options.engines[0]
    report = Report(f"Worker processes ({engine} engine)")
    report.figures = latencies(engine, options.quick, report)
    return report
