"""Some cases, in a process of their own: one process and a pool of two workers take turns on the same examples."""

from __future__ import annotations

import argparse
import contextlib
import ctypes
import itertools
import json
import time
import warnings
from collections.abc import Callable

import numpy as np
import torch

import gradquorum as gq
from benchmarks.bench_pool_cost import Timing, Turn, cost_figures, speed_figures
from benchmarks.pool_cost import processes
from benchmarks.report import figures_tables
from benchmarks.step.models import Batch, Dlrm, Gru, Model, Towers

MODELS = {"towers": (Towers, 48), "dlrm": (Dlrm, 16), "gru": (Gru, 16)}
"""Each with the number of batches in a turn."""
CASES = [model + variant for model in MODELS for variant in ("", ",fetch", ",large")]
_LARGE = 8
"""A large batch is so many ordinary ones."""
_M_TRIM_THRESHOLD, _M_MMAP_MAX = -1, -4


def parse() -> argparse.Namespace:
    parser = argparse.ArgumentParser(prog="python -m benchmarks.pool_cost", description=__doc__)
    parser.add_argument("cases", nargs="+", choices=CASES, metavar="CASE", help=" ".join(CASES))
    parser.add_argument("--ray", action="store_true", help="on a Ray cluster of its own")
    parser.add_argument("--speed", action="store_true", help="compare with two threads by the clock")
    parser.add_argument("--batches", type=int, help="of a step; by default 8, or 2 if they are large or with --speed")
    parser.add_argument("--rows", type=int, default=300_000, help="of each table")
    parser.add_argument("--turns", type=int, default=5, help="timed ones")
    parser.add_argument("--json", action="store_true", help="print all turns in place of their medians")
    return parser.parse_args()


def _keep_freed_memory() -> None:
    """Have glibc reuse its memory. Otherwise page faults slow the one thread's large batches, and flatter the pool."""
    libc = ctypes.CDLL(None)
    libc.mallopt(_M_TRIM_THRESHOLD, 2**31 - 1)
    libc.mallopt(_M_MMAP_MAX, 0)


def _time(step: Callable[[], float], num_steps: int, batches_per_step: int) -> Timing:
    """Time steps, each of which returns the CPU time of its optimizer."""
    roles = processes.descendants()
    step()  # It brings the caches back. On Ray its update is timed in place of the last one, which ends too late.
    before = processes.cpu_seconds(roles)
    began = time.perf_counter()
    optimizer = sum(step() for _ in range(num_steps))
    clock = time.perf_counter() - began
    seconds = {"clock": clock, "optimizer": optimizer, **processes.spent_since(before, roles)}
    return {name: total / (num_steps * batches_per_step) for name, total in seconds.items()}


def _update(optimizer: torch.optim.Optimizer) -> float:
    began = time.process_time()
    optimizer.step()
    return time.process_time() - began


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
    joined = itertools.cycle([Batch.joined(step) for step in steps])
    own_model, own_optimizer = _make(kind, given.rows)
    model, optimizer = _make(kind, given.rows)
    loss_of = kind.with_fetch if variant == "fetch" else kind.forward
    target = "ray" if given.ray else None

    def alone() -> float:
        own_optimizer.zero_grad()
        own_model(next(joined)).backward()
        return _update(own_optimizer)

    with gq.torch.WorkerPool(model, 2, batches_per_step=per_step, target=target, optimizer=optimizer) as pool:
        loop = pool.backward(loss_of, itertools.cycle(itertools.chain(*steps)))

        def with_pool() -> float:
            next(loop)
            return _update(optimizer)

        turns = [
            {"alone": _time(alone, num_steps, per_step), "pool": _time(with_pool, num_steps, per_step)}
            for _ in range(1 + given.turns)
        ]
    return turns[1:]  # The first has warmed up.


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
