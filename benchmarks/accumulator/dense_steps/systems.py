"""The systems that train dense parameters with SGD, without Ray.

A system is a generator. It starts the workers, and runs one step each time that it is resumed. It then yields a
function that returns all parameters as one array. Closing the generator stops the workers.
"""

from __future__ import annotations

import contextlib
import tempfile
from collections.abc import Callable, Generator
from functools import partial
from typing import Any, NamedTuple

import numpy as np

import gradquorum as gq
from benchmarks.accumulator.whole_rounds.systems import TIMEOUT, Start, in_processes

Tensors = dict[str, np.ndarray]
Steps = Generator[Callable[[], np.ndarray], None, None]

NUM_WORKERS = 2
MEAN_GRADIENT = NUM_WORKERS
"""Every element of the workers' mean gradient. The parameters start at zero, and the learning rate is 1."""


class Case(NamedTuple):
    """A model of equally large float32 tensors. `size` is the number of elements in each."""

    num_tensors: int
    size: int

    @property
    def label(self) -> str:
        return f"{self.num_tensors} x {4 * self.size / 1e6:g} MB"

    @property
    def names(self) -> list[str]:
        return [f"tensor{index}" for index in range(self.num_tensors)]

    def filled(self, value: float) -> Tensors:
        return {name: np.full(self.size, value, np.float32) for name in self.names}

    def gradient(self, worker: int) -> Tensors:
        """Return a worker's gradient. No two are equal, so a step that misses a worker gives a wrong mean."""
        return self.filled(2 * worker + 1)


def _work(group: gq.AccumulatorGroup, params: gq.Parameters, case: Case, index: int) -> None:
    gradient = case.gradient(index)
    with group.worker(index) as worker:
        for _ in worker:
            params.lookup(dict.fromkeys(case.names))
            worker.apply(gradient, wait=True)


def ours(case: Case, engine: str, target: Any, start: Start) -> Steps:
    members = {name: gq.DenseSpec("float32", (case.size,)) for name in case.names}
    group = gq.AccumulatorGroup(members, target=target, engine=engine)
    with gq.Parameters(group, gq.optim.SGD(1.0)) as params:
        jobs = [partial(_work, group, params, case, index) for index in range(NUM_WORKERS)]
        with start(jobs), contextlib.suppress(GeneratorExit), contextlib.ExitStack() as stack:
            stack.callback(group.close, for_all=True)
            while True:
                params.update(NUM_WORKERS, timeout=TIMEOUT)
                yield lambda: np.concatenate([params.export(name) for name in case.names])


def server(case: Case, engine: str) -> Steps:
    with gq.Server() as target:
        yield from ours(case, engine, target, in_processes)


def gloo(case: Case) -> Steps:
    """Ranks all-reduce one flat tensor, and update their own parameters. This process is rank 0, and only once."""
    import torch

    from benchmarks.harness.ranks import join_group

    def train(rank: int, store: str) -> Steps:
        join_group(rank, NUM_WORKERS, store)
        gradients = [torch.from_numpy(tensor) for tensor in case.gradient(rank).values()]
        values = torch.zeros(case.num_tensors * case.size)
        bucket = torch.empty_like(values)
        while True:
            torch.distributed.all_reduce(torch.cat(gradients, out=bucket))
            values.sub_(bucket, alpha=1 / NUM_WORKERS)
            yield values.numpy

    def follow(rank: int, store: str) -> None:
        for _ in train(rank, store):
            pass

    with tempfile.TemporaryDirectory() as folder:
        store = f"{folder}/store"
        with in_processes([partial(follow, rank, store) for rank in range(1, NUM_WORKERS)]):
            yield from train(0, store)
