"""The settings, batches and initial state that all systems of a comparison share."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from typing import Any

import numpy as np
import torch
from torch import Tensor

from benchmarks.step.models import MODELS, Batch, Model
from gradquorum.torch import optim

WARM_UP = 3
"""The number of untimed steps at the start of a block."""
BATCHES_PER_STEP = 2
"""This is also the number of workers, excluding the backup worker."""
OPTIMIZERS = ("adagrad", "adam")
_LEARNING_RATES = {"towers": {"adagrad": 0.02, "adam": 0.005}, "dlrm": {"adagrad": 0.003, "adam": 0.001}}
_DELAY_SECONDS = 0.1


@dataclass(frozen=True)
class Comparison:
    model: str
    optimizer: str
    stragglers: bool
    num_rows: int
    num_steps: int
    """The number of steps in a block, including the warm-up."""

    @property
    def num_workers(self) -> int:
        """The number of workers, including the backup worker."""
        return BATCHES_PER_STEP + self.stragglers

    @property
    def lr(self) -> float:
        return _LEARNING_RATES[self.model][self.optimizer]

    def batches(self, worker: int) -> list[Batch]:
        """Return a worker's batch for each step. No batch repeats, so the training loss is on unseen examples."""
        rng = np.random.default_rng(worker)
        return [MODELS[self.model].batch(rng, self.num_rows) for _ in range(self.num_steps)]

    def joined_batches(self) -> list[Batch]:
        return [Batch.joined(step) for step in zip(*map(self.batches, range(self.num_workers)), strict=True)]

    def delays(self, worker: int, block: int) -> list[float]:
        """Return the extra delay of each of a worker's gradients. One in ten is delayed, identically in all systems."""
        rng = np.random.default_rng([worker, block])
        late = np.concatenate([rng.permutation(10) == 0 for _ in range(self.num_steps // 10 + 1)])
        return [0.0] * WARM_UP + list(late * _DELAY_SECONDS * self.stragglers)

    def torch_optimizers(self, model: Model) -> list[Any]:
        """Return PyTorch's optimizers for a model, with their state initialized."""
        lr, dense = self.lr, list(model.dense_parameters().values())
        if self.optimizer == "adagrad":
            groups = [{"params": model.tables.parameters()}]  # The fused optimizers reject sparse gradients.
            groups += [{"params": dense, "fused": True}] if dense else []
            return [torch.optim.Adagrad(groups, lr)]
        optimizers = [torch.optim.SparseAdam(model.tables.parameters(), lr)]
        optimizers += [torch.optim.Adam(dense, lr, fused=True)] if dense else []
        (0 * model(self.batches(0)[0])).backward()
        step_all(optimizers)
        return optimizers

    def our_optimizer(self, model: Model, states: Iterable[dict[str, Any]]) -> Any:
        """Return our optimizer for a model. To save memory, it shares other optimizers' `states`, one per parameter."""
        optimizer = (optim.Adagrad if self.optimizer == "adagrad" else optim.SparseAdam)(model.parameters(), self.lr)
        optimizer.state.update(zip(model.parameters(), states, strict=True))
        return optimizer


def step_all(optimizers: Iterable[Any]) -> None:
    for optimizer in optimizers:
        optimizer.step()
        optimizer.zero_grad()


def states_of(optimizers: Iterable[Any]) -> dict[Tensor, dict[str, Any]]:
    return {parameter: state for optimizer in optimizers for parameter, state in optimizer.state.items()}


class Start:
    """The initial values of everything that the batches touch. Restoring them makes all blocks train identically."""

    def __init__(self, model: Model, batches: Sequence[Batch]) -> None:
        touched = (torch.cat(ids).unique() for ids in zip(*(batch.ids for batch in batches), strict=True))
        self._rows = {f"tables.{i}.weight": ids for i, ids in enumerate(touched)}
        self._values = {name: one.data[self._rows.get(name, ...)].clone() for name, one in model.named_parameters()}

    def restore(self, name: str, values: Tensor, state: Iterable[Tensor]) -> None:
        rows = self._rows.get(name, ...)
        values.data[rows] = self._values[name]
        for tensor in state:
            tensor[rows] = 0

    def restore_model(self, model: Model, optimizers: Iterable[Any]) -> None:
        states = states_of(optimizers)
        for name, parameter in model.named_parameters():
            state = states[parameter]
            self.restore(name, parameter, [tensor for key, tensor in state.items() if key != "step"])
            state["step"] *= 0
