"""Prepare one training run in the current directory, and start it when `variants.Process` requests a turn."""

from __future__ import annotations

import argparse
import importlib.metadata
import time
from collections.abc import Callable

import numpy as np
import torch

from benchmarks.harness.turns import serve
from benchmarks.real_data.programs import PROGRAMS
from benchmarks.trainers.train import peak_bytes, set_up


def parse() -> argparse.Namespace:
    parser = argparse.ArgumentParser(prog="python -m benchmarks.real_data.train", description=__doc__)
    parser.add_argument("program", choices=PROGRAMS)
    parser.add_argument("share", type=float, help="the fraction of the training examples to use")
    parser.add_argument("seed", type=int)
    parser.add_argument("--fused", action="store_true", help="give the library's optimizer fused=True")
    parser.add_argument("--flush", action="store_true", help="flush subnormal numbers to zero")
    return parser.parse_args()


def prepare() -> Callable[[], dict[str, object]]:
    arguments = parse()
    if arguments.flush:  # This must come first, so that PyTorch's threads inherit it.
        torch.set_flush_denormal(True)
    step_starts = set_up(arguments.seed, arguments.fused)
    program = PROGRAMS[arguments.program]
    train = program.prepare(arguments.share, arguments.seed)

    def measure() -> dict[str, object]:
        curve, peaks, pauses = [], [], []
        start = time.perf_counter()

        def record(metric: float) -> None:
            curve.append((time.perf_counter() - start, float(metric)))
            peaks.append(peak_bytes())
            pauses.append(len(step_starts) - 1)

        train(record)
        seconds = time.perf_counter() - start
        steps = np.delete(np.diff(step_starts), pauses[:-1])  # This leaves out the pauses for validation.
        return {
            "seconds": seconds,
            "curve": curve,
            "peak_bytes": peaks,
            "num_steps": len(step_starts),
            "step_seconds": [float(part.mean()) for part in np.array_split(steps, 10)],
            "version": importlib.metadata.version(program.package),
        }

    return measure


if __name__ == "__main__":
    serve(prepare)
