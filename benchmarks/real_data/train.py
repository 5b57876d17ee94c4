"""Train once in the current directory, in turns that `variants.Process` requests. Only the last turn has an answer."""

from __future__ import annotations

import argparse
import functools
import importlib.metadata
import time

import numpy as np
import torch
from torch import Tensor, nn
from torch.optim.optimizer import register_optimizer_step_pre_hook

from benchmarks.harness.turns import Reply, connected
from benchmarks.real_data.programs import PROGRAMS
from benchmarks.trainers.train import peak_bytes, set_up, sparse_share

TURN_STEPS = 50


def parse() -> argparse.Namespace:
    parser = argparse.ArgumentParser(prog="python -m benchmarks.real_data.train", description=__doc__)
    parser.add_argument("program", choices=PROGRAMS)
    parser.add_argument("share", type=float, help="the fraction of the training examples to use")
    parser.add_argument("--seed", type=int, default=0)
    parser.add_argument("--tuned", action="store_true", help="use fused=True, and flush subnormal numbers")
    parser.add_argument("--frozen", action="store_true", help="give the tables neither gradients nor updates")
    return parser.parse_args()


class Stopwatch:
    """The time that this process has spent in its own turns."""

    def __init__(self, reply: Reply) -> None:
        self._reply = reply
        self._origin = time.perf_counter()

    def seconds(self) -> float:
        return time.perf_counter() - self._origin

    def wait_for_turn(self) -> None:
        seconds = self.seconds()
        if not self._reply(None):
            raise SystemExit("the benchmark ended before this training run")
        self._origin = time.perf_counter() - seconds


def freeze_tables(layer: type[nn.Embedding | nn.EmbeddingBag]) -> None:
    """Make the backward pass end at the output of each such layer. All other layers do their usual work."""
    look_up = layer.forward

    @functools.wraps(look_up)
    def forward(self: nn.Embedding | nn.EmbeddingBag, *inputs: Tensor | None, **options: Tensor | None) -> Tensor:
        self.weight.requires_grad_(False)
        return look_up(self, *inputs, **options).requires_grad_(torch.is_grad_enabled())

    layer.forward = forward


def measure(arguments: argparse.Namespace, stopwatch: Stopwatch) -> dict[str, object]:
    step_starts = set_up(arguments.seed, arguments.tuned, stopwatch.seconds)
    if arguments.frozen:
        freeze_tables(nn.Embedding)
        freeze_tables(nn.EmbeddingBag)
    program = PROGRAMS[arguments.program]
    train = program.prepare(arguments.share, arguments.seed)
    curve, peaks, validations = [], [], []

    @register_optimizer_step_pre_hook
    def end_turn_if_due(*_: object) -> None:
        if len(step_starts) % TURN_STEPS == 0:
            stopwatch.wait_for_turn()

    def record(metric: float) -> None:
        curve.append((stopwatch.seconds() - start, float(metric)))
        peaks.append(peak_bytes())
        validations.append(len(step_starts) - 1)

    stopwatch.wait_for_turn()
    start = stopwatch.seconds()
    train(record)
    seconds = stopwatch.seconds() - start
    steps = np.delete(np.diff(step_starts), validations[:-1])
    return {
        "seconds": seconds,
        "curve": curve,
        "peak_bytes": peaks,
        "num_steps": len(step_starts),
        "step_seconds": [float(part.mean()) for part in np.array_split(steps, 10)],
        "sparse_share": sparse_share(),
        "version": importlib.metadata.version(program.package),
    }


def main() -> None:
    arguments = parse()
    with connected() as reply:
        reply(measure(arguments, Stopwatch(reply)))


if __name__ == "__main__":
    main()
