"""Time the steps of each model in four ways, which take turns, and print the seconds as JSON."""

from __future__ import annotations

import argparse
import copy
import itertools
import json
from collections.abc import Iterator
from time import perf_counter

import torch

from benchmarks.bench_dense_adam import FUSED, IMPORT, PLAIN, SPARSIFY
from benchmarks.dense_adam.models import PROGRAMS, Program, facts
from gradquorum.torch import optim, sparsify

WAYS = {
    PLAIN: lambda model: torch.optim.Adam(model.parameters()),
    FUSED: lambda model: torch.optim.Adam(model.parameters(), fused=True),
    IMPORT: lambda model: optim.Adam(model.parameters()),
    SPARSIFY: lambda model: optim.Adam(sparsify(model).parameters()),
}
TURN_SECONDS, TURN_STEPS = 0.25, 300
"""A turn takes this long. If rows wait, it has this many steps instead, and ends with a pass over the whole table."""


def steps(program: Program, model: torch.nn.Module, way: str) -> Iterator[None]:
    optimizer = WAYS[way](model)
    for batch in itertools.cycle(facts(program.num_copies).split(program.batch_size)):
        optimizer.zero_grad()
        program.loss_of(model, batch).backward()
        if program.clips:
            torch.nn.utils.clip_grad_norm_(model.parameters(), 1.0)
        optimizer.step()
        if hasattr(model, "post_parameter_update"):  # pykeen's loop calls this.
            model.post_parameter_update()
        yield


def seconds_of_step(model: torch.nn.Module, run: Iterator[None]) -> float:
    """Time one turn. Its final `state_dict` makes all rows catch up, so no work is left for later."""
    tables = [one.waiting for one in model.parameters() if hasattr(one, "waiting")]
    start, count = perf_counter(), 0
    while count < 2 or perf_counter() - start < TURN_SECONDS:
        next(run)
        count += 1
    while count < TURN_STEPS and any(one.table is not None for one in tables):
        next(run)
        count += 1
    model.state_dict()
    return (perf_counter() - start) / count


def compare(program: Program, num_turns: int) -> dict[str, list[float]]:
    models = {way: copy.deepcopy(program.model) for way in WAYS}
    runs = {way: steps(program, model, way) for way, model in models.items()}
    for run in runs.values():
        next(run)  # The first step allocates the moments.
    turns = [{way: seconds_of_step(models[way], runs[way]) for way in WAYS} for _ in range(num_turns)]
    return {way: [turn[way] for turn in turns] for way in WAYS}


if __name__ == "__main__":
    parser = argparse.ArgumentParser(prog="python -m benchmarks.dense_adam", description=__doc__)
    parser.add_argument("words", nargs="*", default=[""], help="only the models with one of these in their name")
    parser.add_argument("--turns", type=int, default=5)
    arguments = parser.parse_args()
    torch.set_num_threads(2)
    names = [name for name in PROGRAMS if any(word in name for word in arguments.words)]
    print(json.dumps({name: compare(PROGRAMS[name](), arguments.turns) for name in names}))
