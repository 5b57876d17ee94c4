"""What does an apply cost a worker in a process of its own, and do two of them run beside each other?"""

from __future__ import annotations

import contextlib
import importlib.util
import itertools
import os
import signal
import statistics
import time
from collections.abc import Callable
from contextlib import ExitStack
from typing import Any

import numpy as np

import gradquorum as gq
from benchmarks.cases import Case
from benchmarks.crew import Crew, end, receive, start
from benchmarks.measure import Timing, digits
from benchmarks.report import Figure, Options, Report, table

CASES = [Case("256 x 32", 256, 32, 2, 100_000), Case("4096 x 64", 4096, 64, 2, 1_000_000)]
NUM_TOGETHER = 32
"""Gradients of a worker in a turn that compares one worker with two."""
SPEED_UP_CASES = {
    "new gradients": Case("4096 x 64", 4096, 64, 2 * NUM_TOGETHER, 1_000_000),
    "the same one each time": CASES[1],
}
"""In training, each gradient is another. One that is sent again and again is copied out of the worker's cache, and the
server merges it with its like every few applies: that is no worker's life, but the hardest case for the server."""
NUM_IDLE = 200

Job = tuple[Callable[[], Any], Callable[[], Any]]


def prepare_apply(acc: gq.SparseConditionalAccumulator, case: Case, index: int) -> Job:
    """Apply the gradients of one of two workers, one a call, again and again."""
    gradients = itertools.cycle(case.gradients()[index::2])

    def job() -> None:
        ids, values = next(gradients)
        acc.apply_grad(ids, values, local_step=None)

    return job, acc.discard


def prepare_copy(case: Case, index: int) -> Job:
    """Copy the values of the same gradients to memory like that to which a worker writes them: warm and shared."""
    gradients = case.gradients()[index::2]
    places = gq.shared_table((16, *gradients[0][1].shape), gradients[0][1].dtype)
    places[...] = 0.0
    pairs = zip(itertools.cycle(places), itertools.cycle([values for _, values in gradients]), strict=False)
    return lambda: np.copyto(*next(pairs)), lambda: None


def latencies(engine: str, quick: bool, report: Report) -> list[Figure]:
    """Time applies by two workers at once, ours and TensorFlow's in turns."""
    figures, rows = [], []
    with_tensorflow = importlib.util.find_spec("tensorflow") is not None
    if not with_tensorflow:
        report.text.append("left out: TF parameter server (tensorflow is not installed)\n")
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


def parameter_server(case: Case, stack: ExitStack) -> Crew:
    """Return two workers of TensorFlow's, each about to apply to an accumulator of the case's on a server.

    Raises:
        TimeoutError: they did not start.
    """
    with contextlib.suppress(EOFError):
        return _start_parameter_server(case, stack)
    return _start_parameter_server(case, stack)  # another process had taken one of its ports


def _start_parameter_server(case: Case, stack: ExitStack) -> Crew:
    from benchmarks.rivals import tensorflow_ps

    cluster = tensorflow_ps.free_cluster(2)
    process, connection = start(tensorflow_ps.serve, cluster)
    stack.callback(end, process, connection)
    receive(connection)
    return Crew(tensorflow_ps.prepare_worker, [(cluster, index, case) for index in (0, 1)])


def speed_ups(engine: str, quick: bool, report: Report) -> list[Figure]:
    """Compare how much more two workers with 1 MB gradients get done than one, and how much more plain copies do."""
    rows, shares = [], {}
    for what, case in SPEED_UP_CASES.items():
        ups, rates = speed_ups_of(case, engine, 1 if quick else 5)
        up, copy_up = (statistics.median(ups[name]) for name in ("apply", "copy"))
        shares[what] = up / copy_up
        rows.append([what, *(Timing(seconds).cell(1e-6) for seconds in rates.values()), *map(digits, (up, copy_up))])
        rows[-1].append(digits(shares[what]))
        report.data |= {f"{what}, {name}": Timing(seconds).to_json() for name, seconds in rates.items()}
    report.data["shares_of_speed_up"] = shares
    report.text.append("1 MB for each gradient, by one worker process and by two; us for one gradient (quartiles):\n")
    report.text.append(table(["", *rates, "speed-up", "that of copies", "share"], rows))
    return [Figure(f"speed-up of two workers / that of plain copies, 1 MB, {what}", x) for what, x in shares.items()]


def speed_ups_of(case: Case, engine: str, num_servers: int) -> tuple[dict[str, list[float]], dict[str, list[float]]]:
    """Return how many times faster two are than one, and the seconds that each number takes for one gradient."""
    ups: dict[str, list[float]] = {"apply": [], "copy": []}
    rates: dict[str, list[float]] = {}
    for _ in range(num_servers):  # where memory happens to lie makes a difference
        with gq.Server() as server, ExitStack() as stack:
            acc = server.accumulator("float32", (None, case.dim), case.name, engine=engine)
            crews = {
                "apply": stack.enter_context(Crew(prepare_apply, [(acc, case, 0), (acc, case, 1)])),
                "copy": stack.enter_context(Crew(prepare_copy, [(case, 0), (case, 1)])),
            }
            for _ in range(8):
                for name, crew in crews.items():
                    alone = sum(crew.turn(NUM_TOGETHER, members=1)[0]) / NUM_TOGETHER
                    together = statistics.mean(map(sum, crew.turn(NUM_TOGETHER))) / NUM_TOGETHER / 2
                    ups[name].append(alone / together)
                    rates.setdefault(f"{name}, 1 process", []).append(alone)
                    rates.setdefault(f"{name}, 2 processes", []).append(together)
    return ups, rates


def be_idle_clients(connection: Any, address: str, shared_name: str, number: int, waiting: bool) -> None:
    """Be the parent of many clients that have applied once, and then do nothing, or wait for a step in vain."""
    children = []
    for _ in range(number):
        here, there = os.pipe()
        child = os.fork()
        if not child:
            try:
                acc = gq.attach(shared_name, address)
                acc.apply_grad([0], [[1.0]], local_step=None)
                os.write(there, b".")
                acc.wait_published(2**62) if waiting else signal.pause()
            finally:
                os._exit(1)
        os.close(there)
        assert os.read(here, 1) == b"."
        os.close(here)
        children.append(child)
    connection.send("ready")
    connection.recv()
    for child in children:
        os.kill(child, signal.SIGKILL)
        os.waitpid(child, 0)


def idle_cost(quick: bool, report: Report) -> Figure:
    """Measure the processor time of a server with many clients that do nothing, and with as many that wait."""
    shares = {}
    for what in ("idle", "waiting"):
        with gq.Server() as server:
            acc = server.accumulator("float32", (1, 1), "idle")
            process, connection = start(be_idle_clients, server.address, "idle", NUM_IDLE, what == "waiting")
            try:
                receive(connection)
                assert acc.num_accumulated() == NUM_IDLE
                wall, used = time.perf_counter(), time.process_time()
                time.sleep(2.0 if quick else 10.0)
                shares[what] = (time.process_time() - used) / (time.perf_counter() - wall)
            finally:
                end(process, connection)
        report.text.append(f"A server with {NUM_IDLE} {what} clients uses {100 * shares[what]:.2f} % of a core.\n")
    report.data["processor_shares"] = shares
    return Figure(f"server with {NUM_IDLE} idle clients, % of a core", 100 * shares["idle"])


def run(options: Options) -> Report:
    engine = options.engines[0]
    report = Report(f"Worker processes ({engine} engine)")
    report.figures = [
        *latencies(engine, options.quick, report),
        *speed_ups(engine, options.quick, report),
        idle_cost(options.quick, report),
    ]
    return report
