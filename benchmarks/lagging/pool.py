"""One epoch of a pool whose batches sleep."""

from __future__ import annotations

import contextlib
import os
import tempfile
import time
from pathlib import Path
from random import Random

import gradquorum as gq
from benchmarks.lagging.epochs import TIMEOUT, Gradient, Job, check_counts, gradient, members
from benchmarks.lagging.patterns import PATTERNS


def time_pool(job: Job, batches_per_step: int) -> float:
    """Return the seconds of an epoch, without the time to start the pool. Only the worker may affect a batch's time."""
    durations = [job.seconds * PATTERNS[job.pattern](index, 0, Random(index)) for index in range(job.num_workers)]
    num_batches = job.num_batches
    num_workers, shortest = len(durations), min(durations)

    def warm_up(batch: int) -> Gradient:
        time.sleep(shortest)  # The pool must not learn who is slow before the timing begins.
        return {}

    def gradient_of(batch: int) -> Gradient:
        time.sleep(durations[_claim_index(folder, num_workers)])
        return gradient(batch)

    with tempfile.TemporaryDirectory() as folder, gq.Server() as server:
        group = server.group(members(num_batches), order="worker", max_per_worker=1)
        params = gq.Parameters(group, gq.optim.SGD(1.0))
        with gq.WorkerPool(group, num_workers, batches_per_step=batches_per_step) as pool:
            while any(one.median_seconds is None for one in pool.stats().values()):
                for step in pool.apply(warm_up, range(4 * num_workers), timeout=TIMEOUT):
                    params.update(step.num_batches)
            began = time.perf_counter()
            for step in pool.apply(gradient_of, range(num_batches), timeout=TIMEOUT):
                params.update(step.num_batches)
            elapsed = time.perf_counter() - began
        check_counts(params)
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
