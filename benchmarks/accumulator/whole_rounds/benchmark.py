"""How long does a whole round take with real workers, vs. what a user would write by hand? How far does it scale?"""

from __future__ import annotations

import contextlib
import importlib.util
import resource
import statistics
import time
from collections.abc import Callable, Iterator
from functools import partial
from typing import Any

import gradquorum as gq
from benchmarks.accumulator.cases import Case
from benchmarks.accumulator.whole_rounds import sums, systems
from benchmarks.accumulator.whole_rounds.sums import Sum, numpy_sum
from benchmarks.accumulator.whole_rounds.timing import Clock, Turns, alternate, waiting_load
from benchmarks.harness import tuning
from benchmarks.harness.network import is_confined
from benchmarks.harness.ray_actors import COORDINATOR, SHARD
from benchmarks.harness.report import Figure, Options, Report, figures_tables
from benchmarks.pool_cost.processes import cpu_seconds

TITLE = "Whole rounds with real workers"
THREADS, SERVER, RAY = "threads", "a server", "Ray"
OURS, GLOO = "ours", "Gloo"
COST, SATURATION = "CPU time", "estimated limit, gradients/s"
"""The corners of the tables on scaling."""


def case_of(num_workers: int, num_ids: int = 256, dim: int = 32) -> Case:
    return Case(f"{num_workers} x {num_ids:,} x {dim}", num_ids, dim, num_workers, 1_000_000, unique=False)


CASES = [case_of(2), case_of(8), case_of(64), case_of(8, 4096, 64)]
RAY_CASES = [case_of(8), case_of(8, 4096, 64)]
NUM_RAY_PROCESSES = 8
"""The workers on Ray share this many processes, so that they do not share a GIL and a connection with the chief."""
MAX_GLOO_RANKS = 8
"""With 64 ranks on two cores, a round of Gloo takes seconds."""
NUMS_BUSY, NUM_WAITING = (8, 256), 96
"""The numbers of workers for which the CPU time is measured."""

Times = dict[str, list[float]]
"""The seconds per round in each turn, by system."""
Host = Callable[[Case, str], contextlib.AbstractContextManager[tuple[systems.Rounds, Clock]]]
"""A function that creates an accumulator. It gives its rounds, and the CPU clock of one process that serves it."""


def missing() -> dict[str, str]:
    """Return a message for each system that cannot run here, by the system's name."""
    lines = {
        name: f"skipped: {name} ({package} is not installed)"
        for name, package in ((GLOO, "torch"), (RAY, "ray"))
        if importlib.util.find_spec(package) is None
    }
    if GLOO not in lines and not is_confined():
        lines[GLOO] = "skipped: Gloo (run this under tests/only-loopback)"
    return lines


def run(options: Options) -> Report:
    engine, skipped = options.engines[0], missing()
    turns = Turns(3, 0.1) if options.quick else Turns(7, 0.25)
    long_turns = Turns(3, 0.3) if options.quick else Turns(5, 0.7)
    best = call_tuned(sums.fastest, CASES)
    times: dict[str, dict[str, Times]] = {THREADS: {}, SERVER: {}}
    for case in CASES:
        times[THREADS][case.name] = call_tuned(compare_threads, case, engine, turns, best[case.name])
        with_gloo = GLOO not in skipped
        times[SERVER][case.name] = call_tuned(compare_processes, case, engine, turns, with_gloo, best[case.name])
    costs = {SERVER: call_tuned(measure_costs, on_server, engine, long_turns)}
    if RAY not in skipped:
        times[RAY], costs_on_ray = call_tuned(_measure_ray, engine, long_turns, best)
        costs |= costs_on_ray
    figures = [*round_figures(times), *cost_figures(costs)]
    chosen = {name: sum_of.__name__ for name, sum_of in best.items()}
    lines = [*skipped.values(), f"the rivals' sums: {chosen}", figures_tables(figures)]
    return Report(TITLE, lines, figures, {"round_s": times, "costs": costs, "rivals_sums": chosen})


def call_tuned(function: Callable[..., Any], *arguments: Any) -> Any:
    """Call a function in a new process. That process and its workers have the tuned `malloc`."""
    with tuning.process(is_tuned=True, OMP_NUM_THREADS="1") as process:
        process.submit(_allow_more_files).result()
        return process.submit(function, *arguments).result()


def _allow_more_files() -> None:
    _, hard_limit = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (hard_limit, hard_limit))


def compare_threads(case: Case, engine: str, turns: Turns, sum_of: Sum = numpy_sum) -> Times:
    return alternate({OURS: systems.threads(case, engine), "queues": systems.queues(case, sum_of)}, case, turns)


def compare_processes(case: Case, engine: str, turns: Turns, with_gloo: bool, sum_of: Sum = numpy_sum) -> Times:
    compared = {OURS: systems.server(case, engine), "pipes": systems.pipes(case, sum_of)}
    if with_gloo and case.num_gradients <= MAX_GLOO_RANKS:
        compared[GLOO] = systems.gloo(case)  # It starts last, because nothing may fork beside its threads.
    return alternate(compared, case, turns)


def compare_on_ray(case: Case, engine: str, turns: Turns, start: systems.Start, sum_of: Sum = numpy_sum) -> Times:
    from benchmarks.accumulator.whole_rounds import on_ray

    compared = {OURS: on_ray.ours(case, engine, start), "one actor": on_ray.one_actor(case, start, sum_of)}
    return alternate(compared, case, turns)


def _measure_ray(engine: str, turns: Turns, best: dict[str, Sum]) -> tuple[dict[str, Times], dict[str, Any]]:
    from benchmarks.accumulator.whole_rounds import on_ray

    with gq.ray.local_cluster(num_cpus=2, object_store_memory=1 << 30), on_ray.workers(NUM_RAY_PROCESSES) as start:
        times = {case.name: compare_on_ray(case, engine, turns, start, best[case.name]) for case in RAY_CASES}
        hosts = {f"Ray's {role}": partial(on_actor, role=role, start=start) for role in (COORDINATOR, SHARD)}
        return times, {name: measure_costs(host, engine, turns) for name, host in hosts.items()}


@contextlib.contextmanager
def on_server(case: Case, engine: str) -> Iterator[tuple[systems.Rounds, Clock]]:
    with gq.Server() as server, systems.accumulator(case, engine, server) as acc:
        yield systems.rounds_of(acc, case, systems.in_processes), time.process_time


@contextlib.contextmanager
def on_actor(case: Case, engine: str, role: str, start: systems.Start) -> Iterator[tuple[systems.Rounds, Clock]]:
    from benchmarks.accumulator.whole_rounds import on_ray

    with systems.accumulator(case, engine, "ray") as acc:
        process = on_ray.process_of(case.name, role)
        yield systems.rounds_of(acc, case, start), lambda: cpu_seconds([process])[process]


def measure_costs(core: Host, engine: str, turns: Turns) -> dict[str, Any]:
    """Return the host's CPU seconds per gradient in each turn, and the share of a core that waiting workers cost."""
    per_gradient = {}
    for num_workers in NUMS_BUSY:
        case = case_of(num_workers)
        with core(case, engine) as (rounds, clock):
            per_round = alternate({OURS: rounds}, case, turns, clock)[OURS]
        per_gradient[f"{num_workers} workers"] = [seconds / num_workers for seconds in per_round]
    with core(case_of(NUM_WAITING), engine) as (rounds, clock):
        return {"gradient_s": per_gradient, "waiting_share": waiting_load(rounds, turns, clock)}


def round_figures(times: dict[str, dict[str, Times]], unit: str = "round") -> Iterator[Figure]:
    """Yield our time for a round or step, and our speedups within each turn, in a table for each target."""
    for target, cases in times.items():
        for case, seconds in cases.items():
            yield Figure.of(f"our {unit}, ms", [1e3 * ours for ours in seconds[OURS]], case, target)
            for rival in [name for name in seconds if name != OURS]:
                speedups = [theirs / ours for theirs, ours in zip(seconds[rival], seconds[OURS], strict=True)]
                yield Figure.of(f"ours vs. {rival}", speedups, case, target)


def cost_figures(costs: dict[str, dict[str, Any]]) -> Iterator[Figure]:
    """Yield the measured CPU times, and then the rates at which they would fill one core."""
    for core, cost in costs.items():
        for workers, seconds in cost["gradient_s"].items():
            yield Figure.of(f"per gradient with {workers}, us", [1e6 * one for one in seconds], core, COST)
        yield Figure(f"{NUM_WAITING} waiting workers, % of a core", 100 * cost["waiting_share"], None, core, COST)
    for core, cost in costs.items():
        for workers, seconds in cost["gradient_s"].items():
            rate = 1 / statistics.median(seconds)
            yield Figure(workers, float(f"{rate:.2g}"), None, core, SATURATION)
