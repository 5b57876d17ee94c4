"""The systems that sum one gradient from each worker, on one machine and without Ray.

A system is a generator. It starts a worker for each gradient, and yields the sorted ids and summed rows of one round
after another. The workers resend the same gradients, and are idle while the generator is suspended. Closing the
generator stops them.
"""

from __future__ import annotations

import contextlib
import multiprocessing
import queue
import tempfile
import threading
from collections.abc import Callable, Generator, Iterator, Sequence
from functools import partial
from multiprocessing.connection import Connection
from typing import Any

import gradquorum as gq
from benchmarks.accumulator.cases import Case, Gradient
from benchmarks.accumulator.whole_rounds.sums import Sum

Rounds = Generator[Gradient, None, None]
Start = Callable[[Sequence[Callable[[], object]]], contextlib.AbstractContextManager[None]]
"""A function that runs each job in a worker of its own, for the duration of a ``with`` block."""

TIMEOUT = 120.0
"""A round that takes this many seconds has failed."""


@contextlib.contextmanager
def in_threads(jobs: Sequence[Callable[[], object]]) -> Iterator[None]:
    """Run each job in a thread. The ``with`` block must make the jobs return."""
    workers = [threading.Thread(target=job, daemon=True) for job in jobs]
    for worker in workers:
        worker.start()
    yield
    for worker in workers:
        worker.join(TIMEOUT)


@contextlib.contextmanager
def in_processes(jobs: Sequence[Callable[[], object]]) -> Iterator[None]:
    """Run each job in a forked process, and kill the processes on exit."""
    with contextlib.ExitStack() as stack:
        for job in jobs:
            process = multiprocessing.get_context("fork").Process(target=job, daemon=True)
            process.start()
            stack.callback(process.join)
            stack.callback(process.kill)
        yield


def accumulator(case: Case, engine: str, target: Any = "local") -> gq.SparseConditionalAccumulator:
    shape = case.table, case.dim
    return gq.SparseConditionalAccumulator(
        case.dtype, shape, case.name, reduction_type="SUM", target=target, engine=engine
    )


def work(acc: gq.SparseConditionalAccumulator, name: int, gradient: Gradient) -> None:
    """Run the loop that the manual recommends."""
    with acc.worker(name) as worker:
        for _ in worker:
            worker.apply_grad(*gradient, wait=True)


def rounds_of(acc: gq.SparseConditionalAccumulator, case: Case, start: Start) -> Rounds:
    """Be the chief of the accumulator, and close it at the end."""
    jobs = [partial(work, acc, name, gradient) for name, gradient in enumerate(case.gradients())]
    with start(jobs), contextlib.suppress(GeneratorExit), contextlib.ExitStack() as stack:
        stack.callback(acc.close, for_all=True)
        for gradient in acc.rounds(len(jobs), timeout=TIMEOUT):
            yield gradient.indices, gradient.values


def threads(case: Case, engine: str) -> Rounds:
    yield from rounds_of(accumulator(case, engine), case, in_threads)


def server(case: Case, engine: str) -> Rounds:
    with gq.Server() as target:
        yield from rounds_of(accumulator(case, engine, target), case, in_processes)


def queues(case: Case, sum_of: Sum) -> Rounds:
    """Threads get each step from their own queue, and put their gradients into a common queue."""
    arrived: queue.SimpleQueue[Gradient] = queue.SimpleQueue()
    inboxes: list[queue.SimpleQueue[bool]] = [queue.SimpleQueue() for _ in range(case.num_gradients)]

    def answer(inbox: queue.SimpleQueue[bool], gradient: Gradient) -> None:
        while inbox.get():
            arrived.put(gradient)

    with in_threads([partial(answer, *pair) for pair in zip(inboxes, case.gradients(), strict=True)]):
        with contextlib.suppress(GeneratorExit):
            while True:
                for inbox in inboxes:
                    inbox.put(True)
                yield sum_of([arrived.get() for _ in inboxes])
        for inbox in inboxes:
            inbox.put(False)


def pipes(case: Case, sum_of: Sum) -> Rounds:
    """Processes get each step through a pipe, and answer with a pickled gradient."""
    chief_ends, worker_ends = zip(*(multiprocessing.Pipe() for _ in range(case.num_gradients)), strict=True)

    def answer(connection: Connection, gradient: Gradient) -> None:
        while connection.recv():
            connection.send(gradient)

    with in_processes([partial(answer, *pair) for pair in zip(worker_ends, case.gradients(), strict=True)]):
        while True:
            for connection in chief_ends:
                connection.send(True)
            yield sum_of([connection.recv() for connection in chief_ends])


def gloo(case: Case) -> Rounds:
    """Ranks call PyTorch's `all_reduce` on sparse tensors. This process is rank 0, and can do this only once."""
    import torch

    from benchmarks.harness.ranks import join_group

    gradients = case.gradients()

    def reduce(rank: int, store: str) -> Rounds:
        join_group(rank, len(gradients), store)
        ids, values = map(torch.from_numpy, gradients[rank])
        while True:
            total = torch.sparse_coo_tensor(ids[None], values, (case.table, case.dim), check_invariants=False)
            torch.distributed.all_reduce(total)
            yield total._indices()[0].numpy(), total._values().numpy()

    def follow(rank: int, store: str) -> None:
        with contextlib.suppress(RuntimeError):  # Gloo raises this when another rank has been killed.
            for _ in reduce(rank, store):
                pass

    with tempfile.TemporaryDirectory() as folder:
        store = f"{folder}/store"
        with in_processes([partial(follow, rank, store) for rank in range(1, len(gradients))]):
            yield from reduce(0, store)
