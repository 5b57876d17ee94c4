"""Time a single process and a pool of two workers on the same examples, in interleaved turns."""

from __future__ import annotations

import argparse
import contextlib
import ctypes
import itertools
import json
import os
import time
import warnings
from collections.abc import Callable

import numpy as np
import torch

import gradquorum as gq
from benchmarks.harness.report import figures_tables
from benchmarks.pool_cost import processes
from benchmarks.pool_cost.benchmark import Timing, Turn, cost_figures, speed_figures
from benchmarks.step.models import Batch, Dlrm, Gru, Model, Towers


class SmallTowers(Towers):
    BATCH_SIZE = 256


MODELS = {"towers": (Towers, 48), "small": (SmallTowers, 256), "dlrm": (Dlrm, 16), "gru": (Gru, 16)}
"""Each model's class, and its number of batches per turn."""
CASES = [model + variant for model in MODELS for variant in ("", ",fetch", ",large", ",writes")]
_LARGE = 8
"""The number of ordinary batches in a large batch."""
_M_TRIM_THRESHOLD, _M_MMAP_MAX = -1, -4


def parse() -> argparse.Namespace:
    parser = argparse.ArgumentParser(prog="python -m benchmarks.pool_cost", description=__doc__)
    parser.add_argument("cases", nargs="+", choices=CASES, metavar="CASE", help=" ".join(CASES))
    parser.add_argument("--ray", action="store_true", help="run the pool on a new local Ray cluster")
    parser.add_argument("--speed", action="store_true", help="compare wall time with one process on two threads")
    parser.add_argument("--batches", type=int, help="batches per step (default: 8, or 2 if large or with --speed)")
    parser.add_argument("--rows", type=int, default=300_000, help="rows per table")
    parser.add_argument("--turns", type=int, default=5, help="number of timed turns")
    parser.add_argument("--json", action="store_true", help="print all turns instead of their medians")
    return parser.parse_args()


def _keep_freed_memory() -> None:
    """Make glibc reuse freed memory. Otherwise page faults slow the baseline's large batches, which favors the pool."""
    libc = ctypes.CDLL(None)
    libc.mallopt(_M_TRIM_THRESHOLD, 2**31 - 1)
    libc.mallopt(_M_MMAP_MAX, 0)


def _time(step: Callable[[], None], num_steps: int, batches_per_step: int, process_ids: list[int]) -> Timing:
    step()  # This warms the caches. On Ray, its asynchronous update is timed instead of the last step's.
    before = processes.cpu_seconds(process_ids)
    began = time.perf_counter()
    for _ in range(num_steps):
        step()
    seconds = {"clock": time.perf_counter() - began, "cpu": processes.spent_since(before)}
    return {name: total / (num_steps * batches_per_step) for name, total in seconds.items()}


def _make(kind: type[Model], num_rows: int) -> tuple[Model, torch.optim.Optimizer]:
    torch.manual_seed(0)
    model = gq.torch.fuse(kind(num_rows))
    return model, gq.torch.optim.Adagrad(model.parameters(), 0.003)


def compare(case: str, given: argparse.Namespace) -> list[Turn]:
    """Return the timed turns of a case."""
    name, _, variant = case.partition(",")
    kind, batches_per_turn = MODELS[name]
    size = _LARGE if variant == "large" else 1
    per_step = given.batches or (2 if given.speed or size > 1 else 8)
    num_steps = max(1, batches_per_turn // (size * per_step))
    rng = np.random.default_rng(0)
    steps = [
        [Batch.joined([kind.batch(rng, given.rows) for _ in range(size)]) for _ in range(per_step)]
        for _ in range(num_steps + 1)
    ]
    own_model, own_optimizer = _make(kind, given.rows)
    model, optimizer = _make(kind, given.rows)
    losses = []
    if variant == "writes":  # The pool then computes in this process, so the rival accumulates the same batches.

        def loss_of(model: Model, batch: Batch) -> torch.Tensor:
            loss = model(batch)
            losses.append(loss.item())
            return loss

        own_loss_of = loss_of
        parts = itertools.cycle(steps)
    else:
        loss_of = kind.with_fetch if variant == "fetch" else kind.forward
        own_loss_of = kind.forward
        parts = itertools.cycle([[Batch.joined(step)] for step in steps])
    target = "ray" if given.ray else None

    def alone() -> None:
        own_optimizer.zero_grad()
        for batch in (batches := next(parts)):
            (own_loss_of(own_model, batch) / len(batches)).backward()
        own_optimizer.step()

    with gq.torch.WorkerPool(model, 2, batches_per_step=per_step, target=target, optimizer=optimizer) as pool:
        loop = pool.backward(loss_of, itertools.cycle(itertools.chain(*steps)))

        def with_pool() -> None:
            next(loop)
            optimizer.step()

        turns = [
            {
                "alone": _time(alone, num_steps, per_step, [os.getpid()]),
                "pool": _time(with_pool, num_steps, per_step, processes.family()),
            }
            for _ in range(1 + given.turns)
        ]
    return turns[1:]  # The first turn was the warm-up.


def main() -> None:
    given = parse()
    warnings.filterwarnings("ignore", "Sparse invariant checks")
    if given.speed:
        torch.set_num_threads(2)
        figures_of = speed_figures
    else:
        torch.set_num_threads(1)
        _keep_freed_memory()
        figures_of = cost_figures
    with contextlib.ExitStack() as stack:
        if given.ray:
            stack.enter_context(gq.ray.local_cluster(num_cpus=2, object_store_memory=1 << 30))
        cases = {case: compare(case, given) for case in given.cases}
    if given.json:
        print(json.dumps(cases))
    else:
        print(figures_tables(figures_of(cases, "Ray" if given.ray else "one machine")))


if __name__ == "__main__":
    main()
