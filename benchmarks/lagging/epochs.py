"""One epoch of `SyncReplicas` whose batches sleep, so that two cores suffice for any number of workers."""

from __future__ import annotations

import contextlib
import multiprocessing
import time
from collections.abc import Callable, Iterator
from concurrent.futures import Future, ProcessPoolExecutor, ThreadPoolExecutor
from random import Random
from typing import NamedTuple

import gradquorum as gq
from benchmarks.lagging.patterns import PATTERNS

TIMEOUT = 60.0

Gradient = dict[str, tuple[list[int], list[list[float]]]]


class Job(NamedTuple):
    """An epoch. `seconds` is the time of a batch whose factor is 1."""

    pattern: str
    num_workers: int
    num_batches: int
    seconds: float


class Way(NamedTuple):
    """How an epoch is trained."""

    quorum: str
    uses_queue: bool = True
    max_lag: int = 0


WAITING_FOR_ALL = Way("all", uses_queue=False)


class Place(NamedTuple):
    """Where the group is, and how a worker is started there."""

    target: gq.Server | str
    start: Callable[[gq.SyncReplicas, int, Job, Way], Future[None]]


@contextlib.contextmanager
def open_place(name: str, num_workers: int) -> Iterator[Place]:
    """Start what "threads", "server" or "Ray" needs."""
    if name == "threads":
        with ThreadPoolExecutor(num_workers) as threads:
            yield Place("local", lambda *arguments: threads.submit(_work, *arguments))
    elif name == "server":
        with gq.Server() as server, ProcessPoolExecutor(num_workers, multiprocessing.get_context("spawn")) as processes:
            yield Place(server, lambda *arguments: processes.submit(_work, *arguments))
    else:
        with gq.ray.local_cluster(num_cpus=num_workers) as ray:
            task = ray.remote(_work)
            yield Place("ray", lambda *arguments: task.remote(*arguments).future())


def time_epoch(place: Place, job: Job, way: Way) -> float:
    """Return the seconds of an epoch, without the time to start its workers."""
    group = gq.AccumulatorGroup(
        members(job.num_batches),
        target=place.target,
        expected_workers=job.num_workers,
        max_per_worker=1,
        staleness=gq.Window(way.max_lag),
    )
    with gq.Parameters(group, gq.optim.SGD(1.0)) as params:
        with gq.SyncReplicas(group, way.quorum, num_workers=job.num_workers, update=params) as sync:
            workers = [place.start(sync, index, job, way) for index in range(job.num_workers)]
            group.wait_for_workers(job.num_workers, timeout=TIMEOUT)
            began = time.perf_counter()
            sync.run(batches=job.num_batches if way.uses_queue else None, timeout=TIMEOUT)
            seconds = time.perf_counter() - began
            check_counts(params)
        for worker in workers:
            worker.result(TIMEOUT)
    return seconds


def _work(sync: gq.SyncReplicas, index: int, job: Job, way: Way) -> None:
    def own_shard() -> Iterator[int]:
        shard = range(index, job.num_batches, job.num_workers)
        for _ in worker:
            if worker.position >= len(shard):
                return
            yield shard[worker.position]

    factor, draw = PATTERNS[job.pattern], Random(index)
    with sync.worker(index) as worker:
        for batch in worker.batches() if way.uses_queue else own_shard():
            time.sleep(job.seconds * factor(index, batch, draw))
            worker.apply(gradient(batch), wait=True)


def members(num_batches: int) -> dict[str, gq.SparseSpec]:
    return {"uses": gq.SparseSpec("float32", (num_batches, 1), "SUM")}


def gradient(batch: int) -> Gradient:
    """Return a gradient with which SGD adds 1 to the batch's row."""
    return {"uses": ([batch], [[-1.0]])}


def check_counts(params: gq.Parameters) -> None:
    """Raise unless each batch has counted exactly once."""
    uses = params.export("uses").ravel()
    if (uses != 1).any():
        raise RuntimeError(f"expected each batch to count once, got the counts {uses.tolist()}")
