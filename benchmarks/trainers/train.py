"""Prepare one training run in the current directory, and start it when `variants.Process` requests a turn."""

from __future__ import annotations

import argparse
import importlib.metadata
import os
import random
import resource
import sys
import time
from collections.abc import Callable
from typing import Any

import numpy as np
import torch
from torch.optim.optimizer import register_optimizer_step_pre_hook

from benchmarks.harness import tuning
from benchmarks.harness.turns import serve
from benchmarks.trainers.data import Size
from benchmarks.trainers.programs import EVERY_PROGRAM


def parse() -> argparse.Namespace:
    parser = argparse.ArgumentParser(prog="python -m benchmarks.trainers.train", description=__doc__)
    parser.add_argument("library", choices=EVERY_PROGRAM)
    parser.add_argument("num_rows", type=int)
    parser.add_argument("num_steps", type=int)
    parser.add_argument("--tuned", action="store_true", help="use fused=True, and flush subnormal numbers")
    parser.add_argument("--float64", action="store_true", help="make float64 the default dtype")
    return parser.parse_args()


def sparse_share() -> float:
    """Return the fraction of the largest table's updates that were sparse."""
    if "gradquorum.torch" not in sys.modules:
        return 0.0
    tables = sys.modules["gradquorum.torch"].explain().tables
    return tables[0].num_quick_steps / tables[0].num_steps if tables else 0.0


def peak_bytes() -> int:
    return resource.getrusage(resource.RUSAGE_SELF).ru_maxrss * (1 if sys.platform == "darwin" else 1024)


def set_up(seed: int, is_tuned: bool, clock: Callable[[], float] = time.perf_counter) -> list[float]:
    """Prepare this process for a library's trainer. Return a list that gets the time of each optimizer step."""
    if is_tuned:
        tuning.flush_subnormals()
    del sys.argv[1:]  # RecBole would parse the arguments.
    os.environ.update(HF_HUB_OFFLINE="1", HF_HUB_DISABLE_TELEMETRY="1", HF_HUB_DISABLE_UPDATE_CHECK="1")
    os.environ.update(HF_HOME=os.getcwd(), PYSTOW_HOME=os.getcwd(), CUDA_VISIBLE_DEVICES="")
    importlib.import_module("torch._dynamo")  # Otherwise the first optimizer would import it, in the timed part.
    for set_seed in random.seed, np.random.seed, torch.manual_seed:
        set_seed(seed)
    step_starts = []

    @register_optimizer_step_pre_hook
    def before_step(optimizer: torch.optim.Optimizer, *_: object) -> None:
        step_starts.append(clock())
        if is_tuned:  # Not every library has a setting for this.
            for group in optimizer.param_groups:
                group["fused"] = True

    return step_starts


def prepare() -> Callable[[], dict[str, Any]]:
    arguments = parse()
    step_starts = set_up(0, arguments.tuned)
    if arguments.float64:
        torch.set_default_dtype(torch.float64)
    program = EVERY_PROGRAM[arguments.library]
    train = program.prepare(Size(arguments.num_rows, program.width, program.batch_size, arguments.num_steps))

    def measure() -> dict[str, Any]:
        start, cpu_start = time.perf_counter(), time.process_time()
        results = train()
        return {
            "seconds": time.perf_counter() - start,
            "cpu_seconds": time.process_time() - cpu_start,
            "peak_bytes": peak_bytes(),
            "num_steps": len(step_starts),
            "step_seconds": float(np.median(np.diff(step_starts))),
            "sparse_share": sparse_share(),
            "results": [float(one) for one in results],
            "version": importlib.metadata.version(program.library or arguments.library),
        }

    return measure


if __name__ == "__main__":
    serve(prepare)
