"""The variants of the benchmark `dense_adam`, and the timing of their turns."""

from __future__ import annotations

import copy
import functools
import itertools
from collections.abc import Callable, Iterator
from concurrent.futures import Executor
from time import perf_counter, sleep

import torch

from benchmarks.dense_adam.benchmark import CURVE, FROZEN, FUSED, IMPORT, PLAIN, SPARSIFY
from benchmarks.dense_adam.models import PROGRAMS, Program, facts, perceptron
from benchmarks.harness.variants import SETTLE_SECONDS
from gradquorum.torch import optim, sparsify

VARIANTS = {
    PLAIN: lambda model, **options: torch.optim.Adam(model.parameters(), **options),
    FUSED: lambda model, **options: torch.optim.Adam(model.parameters(), fused=True, **options),
    IMPORT: lambda model, **options: optim.Adam(model.parameters(), **options),
    SPARSIFY: lambda model, **options: optim.Adam(sparsify(model).parameters(), **options),
}
TURN_SECONDS, TURN_STEPS = 0.25, 300
"""The minimum duration of a turn, and its minimum number of steps while updates are deferred."""


def steps(program: Program, model: torch.nn.Module, variant: str) -> Iterator[None]:
    optimizer = VARIANTS[variant](model, weight_decay=program.weight_decay)
    for batch in program.batches() if program.batches else itertools.cycle(_facts_of(program)):
        optimizer.zero_grad()
        program.loss_of(model, batch).backward()
        if program.clips:
            torch.nn.utils.clip_grad_norm_(model.parameters(), 1.0)
        optimizer.step()
        if hasattr(model, "post_parameter_update"):  # pykeen's loop calls this.
            model.post_parameter_update()
        yield


def _facts_of(program: Program) -> tuple[torch.Tensor, ...]:
    return facts(program.num_copies).split(program.batch_size)


def seconds_of_step(model: torch.nn.Module, run: Iterator[None]) -> float:
    """Time one turn. The final `state_dict` applies all deferred updates, so their cost is included."""
    tables = [one.deferred for one in model.parameters() if hasattr(one, "deferred")]
    sleep(SETTLE_SECONDS)
    start, count = perf_counter(), 0
    while count < 2 or perf_counter() - start < TURN_SECONDS:
        next(run)
        count += 1
    while count < TURN_STEPS and any(one.table is not None for one in tables):
        next(run)
        count += 1
    model.state_dict()
    return (perf_counter() - start) / count


def _start(program: Program, variant: str) -> Callable[[], float]:
    """Set up a variant, and return a function that times one turn."""
    torch.set_num_threads(2)
    model = copy.deepcopy(program.model)
    if variant == FROZEN:
        model[0].requires_grad_(False)
    run = steps(program, model, FUSED if variant == FROZEN else variant)
    next(run)  # The first step allocates the moments.
    return functools.partial(seconds_of_step, model, run)


@functools.lru_cache(1)
def _start_unmodified(name: str) -> Callable[[], float]:
    return _start(PROGRAMS[name](), PLAIN)


def _unmodified_turn(name: str) -> float:
    return _start_unmodified(name)()


def compare(name: str, num_turns: int, process: Executor) -> dict[str, list[float]]:
    """Return the seconds per step in each turn, by variant. `process` is not tuned, and runs the unmodified program."""
    program = PROGRAMS[name]()
    variants = [FUSED, SPARSIFY]
    if name not in CURVE:
        variants.append(FROZEN if program.batches else IMPORT)
    timers = {variant: _start(program, variant) for variant in variants}
    timers[PLAIN] = lambda: process.submit(_unmodified_turn, name).result()
    turns = [{variant: timer() for variant, timer in timers.items()} for _ in range(num_turns)]
    return {variant: [turn[variant] for turn in turns] for variant in timers}


def compare_lookups(num_ids: int, num_turns: int) -> dict[str, list[float]]:
    """Return the seconds per lookup under `no_grad`. Each turn first trains, so some rows have deferred updates."""
    program = perceptron([82_000], 64, 256)
    models = {variant: copy.deepcopy(program.model) for variant in (FUSED, SPARSIFY)}
    runs = {variant: steps(program, model, variant) for variant, model in models.items()}
    ids = torch.randint(82_000, (num_ids,))
    seconds: dict[str, list[float]] = {variant: [] for variant in models}
    for _, variant in itertools.product(range(num_turns), models):
        for _ in range(20):
            next(runs[variant])
        table, count, start = models[variant][0][0], 0, perf_counter()
        with torch.no_grad():
            while perf_counter() - start < TURN_SECONDS:
                table(ids)
                count += 1
        seconds[variant].append((perf_counter() - start) / count)
    return seconds
