"""Does the chief of a `WorkerPool` spend more time on each batch when it has more workers?"""

from __future__ import annotations

import contextlib
import sys
import time
from collections.abc import Callable
from typing import Any

import numpy as np

import gradquorum as gq
from benchmarks.report import Figure, Options, Report, figures_tables

NUM_WORKERS, NUM_BATCHES = (2, 8, 32), 640
"""A step has one batch for each worker, and a block so many batches."""


def _nothing(batch: int) -> dict[str, Any]:
    return {}


def _block(num_workers: int, stack: contextlib.ExitStack) -> Callable[[], float]:
    """Return a function that runs a block, and returns the seconds of the chief's CPU for each batch."""
    server = stack.enter_context(gq.Server())
    group = server.group({"emb": gq.SparseSpec("float32", (1, 1))}, order="worker", max_per_worker=1)
    pool = stack.enter_context(gq.WorkerPool(group, num_workers, batches_per_step=num_workers))

    def run() -> float:
        moments = []  # the first step sends the function, and is not timed
        for step in pool.apply(_nothing, range(num_workers + NUM_BATCHES)):
            group.take(step.num_batches)
            moments.append(time.thread_time())
        return (moments[-1] - moments[0]) / NUM_BATCHES

    return run


def run(options: Options) -> Report:
    report = Report("Handing batches out")
    if sys.platform != "linux":
        report.text.append("left out: worker processes need Linux\n")
        return report
    with contextlib.ExitStack() as stack:
        blocks = [_block(num_workers, stack) for num_workers in NUM_WORKERS]
        turns = np.array([[block() for block in blocks] for _ in range(2 if options.quick else 8)])[1:]
    for num_workers, seconds in zip(NUM_WORKERS, turns.T, strict=True):
        columns = {"chief's CPU for a batch, us": seconds * 1e6, "the same / with two workers": seconds / turns[:, 0]}
        report.figures += [Figure.of(what, list(one), str(num_workers), "workers") for what, one in columns.items()]
    report.text.append(figures_tables(report.figures))
    return report
