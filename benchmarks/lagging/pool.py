"""The time of an epoch when some workers are slow: in a pool, and when every step waits for all workers.

The batches sleep, so two cores suffice.
"""

from __future__ import annotations

import contextlib
import os
import tempfile
import time
from collections.abc import Sequence
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import gradquorum as gq

Gradient = dict[str, tuple[list[int], list[list[float]]]]
_TIMEOUT = 60.0


def measure(
    factors: Sequence[float], batches_per_step: int | None, *, num_batches: int = 96, seconds: float = 0.05
) -> float:
    """Return the seconds of one epoch, without the time to start a pool.

    Args:
        factors: for each worker, how many times `seconds` it needs for a batch.
        batches_per_step: the number of batches in a step of the pool. None measures the baseline instead: threads with
            fixed shards, and steps that wait for all of them.
        num_batches: the number of batches in the epoch.
        seconds: the time of a batch on a worker whose factor is 1.

    Raises:
        RuntimeError: a batch did not count exactly once.
    """
    durations = [factor * seconds for factor in factors]
    if batches_per_step is None:
        return _time_waiting_for_all(durations, num_batches)
    return _time_pool(durations, num_batches, batches_per_step)


def _time_waiting_for_all(durations: list[float], num_batches: int) -> float:
    num_workers = len(durations)

    def work(index: int) -> None:
        shard = range(index, num_batches, num_workers)
        with sync.worker(index) as worker:
            for _ in worker:
                if worker.position >= len(shard):
                    break
                time.sleep(durations[index])
                worker.apply(_gradient(shard[worker.position]), wait=True)

    group = gq.AccumulatorGroup(_members(num_batches), expected_workers=num_workers, max_per_worker=1)
    params = gq.Parameters(group, gq.optim.SGD(1.0))
    with (
        ThreadPoolExecutor(num_workers) as threads,
        gq.SyncReplicas(group, "all", num_workers=num_workers, update=params) as sync,
    ):
        began = time.perf_counter()
        finished = threads.map(work, range(num_workers))
        sync.run(None, timeout=_TIMEOUT)
        elapsed = time.perf_counter() - began
        _check_counts(params)
    list(finished)  # Raise any worker's error.
    return elapsed


def _time_pool(durations: list[float], num_batches: int, batches_per_step: int) -> float:
    num_workers, shortest = len(durations), min(durations)

    def warm_up(batch: int) -> Gradient:
        time.sleep(shortest)  # The pool must not learn who is slow before the timing begins.
        return {}

    def gradient_of(batch: int) -> Gradient:
        time.sleep(durations[_claim_index(folder, num_workers)])
        return _gradient(batch)

    with tempfile.TemporaryDirectory() as folder, gq.Server() as server:
        group = server.group(_members(num_batches), order="worker", max_per_worker=1)
        params = gq.Parameters(group, gq.optim.SGD(1.0))
        with gq.WorkerPool(group, num_workers, batches_per_step=batches_per_step) as pool:
            while any(one.median_seconds is None for one in pool.stats().values()):
                for step in pool.apply(warm_up, range(4 * num_workers), timeout=_TIMEOUT):
                    params.update(step.num_batches)
            began = time.perf_counter()
            for step in pool.apply(gradient_of, range(num_batches), timeout=_TIMEOUT):
                params.update(step.num_batches)
            elapsed = time.perf_counter() - began
        _check_counts(params)
    return elapsed


def _claim_index(folder: str, num_workers: int) -> int:
    """Return this process's index among the workers. A pool does not tell a worker its number."""
    process = str(os.getpid())
    for index in range(num_workers):
        link = Path(folder, str(index))
        with contextlib.suppress(FileExistsError):
            link.symlink_to(process)
        if link.readlink().name == process:
            return index
    raise RuntimeError("a worker of the pool was replaced during the measurement")


def _members(num_batches: int) -> dict[str, gq.SparseSpec]:
    return {"uses": gq.SparseSpec("float32", (num_batches, 1), "SUM")}


def _gradient(batch: int) -> Gradient:
    """Return a gradient with which SGD adds 1 to the batch's row."""
    return {"uses": ([batch], [[-1.0]])}


def _check_counts(params: gq.Parameters) -> None:
    uses = params.export("uses").ravel()
    if (uses != 1).any():
        raise RuntimeError(f"expected each batch to count once, got the counts {uses.tolist()}")
