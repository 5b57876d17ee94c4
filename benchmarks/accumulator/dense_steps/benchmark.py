"""How long does a training step with dense parameters take on a server and on Ray, vs. a hand-written one?"""

from __future__ import annotations

import contextlib
import time
from collections.abc import Callable, Mapping, Sequence
from typing import Any

import numpy as np

import gradquorum as gq
from benchmarks.accumulator.dense_steps import systems
from benchmarks.accumulator.dense_steps.systems import Case, Steps
from benchmarks.accumulator.whole_rounds.benchmark import GLOO, OURS, RAY, SERVER, Times, missing, round_figures
from benchmarks.accumulator.whole_rounds.timing import Turns
from benchmarks.harness import tuning
from benchmarks.harness.report import Options, Report, figures_tables

TITLE = "Training steps with dense parameters"
ACTOR = "one actor"
CASES = Case(1, 25_000_000), Case(160, 156_250), Case(20, 50_000)


def run(options: Options) -> Report:
    engine, skipped = options.engines[0], missing()
    turns = Turns(3, 0.1) if options.quick else Turns(5, 0.6)
    with_gloo = GLOO not in skipped
    times = {SERVER: {case.label: call_apart(compare_on_server, case, engine, turns, with_gloo) for case in CASES}}
    if RAY not in skipped:
        times[RAY] = call_apart(_measure_ray, engine, turns)
    figures = list(round_figures(times, "step"))
    return Report(TITLE, [*skipped.values(), figures_tables(figures)], figures, {"step_s": times})


def call_apart(function: Callable[..., Any], *arguments: Any) -> Any:
    """Call a function in a new process. It keeps the default `malloc`, as the workers of a Ray cluster usually do."""
    with tuning.process(is_tuned=False, OMP_NUM_THREADS="1") as process:
        return process.submit(function, *arguments).result()


def compare_on_server(case: Case, engine: str, turns: Turns, with_gloo: bool) -> Times:
    compared = {OURS: systems.server(case, engine)}
    if with_gloo:
        compared[GLOO] = systems.gloo(case)  # It starts last, because nothing may fork beside its threads.
    return alternate(compared, turns)


def compare_on_ray(cases: Sequence[Case], engine: str, turns: Turns) -> dict[str, Times]:
    from benchmarks.accumulator.dense_steps.on_ray import one_actor
    from benchmarks.accumulator.whole_rounds.on_ray import workers

    with workers(systems.NUM_WORKERS) as start:
        return {
            case.label: alternate({OURS: systems.ours(case, engine, "ray", start), ACTOR: one_actor(case)}, turns)
            for case in cases
        }


def _measure_ray(engine: str, turns: Turns) -> dict[str, Times]:
    with gq.ray.local_cluster(num_cpus=2, object_store_memory=2 << 30):
        return compare_on_ray(CASES, engine, turns)


class _Training:
    """Times the steps of one system, and counts them for the final check."""

    def __init__(self, steps: Steps) -> None:
        self._steps = steps
        self._read = next(steps)
        self._num_steps = 1

    def turn(self, seconds: float) -> float:
        """Return the mean time of a step."""
        next(self._steps)  # The workers have begun this step already, and all caches are cold.
        start, num_timed = time.perf_counter(), 0
        while num_timed < 2 or time.perf_counter() - start < seconds:
            next(self._steps)
            num_timed += 1
        mean = (time.perf_counter() - start) / num_timed
        self._num_steps += 1 + num_timed
        time.sleep(mean)  # The workers prepare their next gradients, which must not slow down another system.
        return mean

    def check(self) -> None:
        values = self._read()
        np.testing.assert_array_equal([values.min(), values.max()], -systems.MEAN_GRADIENT * self._num_steps)


def alternate(compared: Mapping[str, Steps], turns: Turns) -> Times:
    """Start the systems in order, and return each one's seconds per step in each turn. Close them at the end.

    Raises:
        AssertionError: a system ends with wrong parameters.
    """
    with contextlib.ExitStack() as stack:
        trainings = {name: _Training(stack.enter_context(contextlib.closing(one))) for name, one in compared.items()}
        for training in trainings.values():
            training.turn(turns.seconds)  # This turn is the warm-up.
        seconds: Times = {name: [] for name in trainings}
        for _ in range(turns.count):
            for name, training in trainings.items():
                seconds[name].append(training.turn(turns.seconds))
        for training in trainings.values():
            training.check()
    return seconds
