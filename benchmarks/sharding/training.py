"""The models, and the training loop of one rank."""

from __future__ import annotations

import contextlib
import time
from abc import ABC, abstractmethod
from pathlib import Path

import numpy as np
import torch
import torch.distributed as dist
from torch import Tensor, nn

from benchmarks.ddp.cases import BPR, CLICKS
from benchmarks.sharding.cases import REPLICATED, SHARDED, ShardingCase
from gradquorum.torch import DistributedDataParallel, fetch, optim

LEARNING_RATE = 0.001
WIDTHS = {BPR: [64] * 2, CLICKS: [16] * 8}
"""The width of each table."""


class BprLoss(nn.Module):
    def __init__(self) -> None:
        super().__init__()
        self.head = nn.Linear(1, 1)

    def forward(self, users: Tensor, positives: Tensor, negatives: Tensor) -> Tensor:
        return nn.functional.softplus(-self.head((users * (positives - negatives)).mean(1, keepdim=True))).mean()


class ClickLoss(nn.Module):
    def __init__(self) -> None:
        super().__init__()
        self.head = nn.Sequential(nn.Linear(8 * 16, 256), nn.ReLU(), nn.Linear(256, 64), nn.ReLU(), nn.Linear(64, 1))
        # The labels cannot be learned. Otherwise the gradients would shrink to denormals, which are slow.
        self._signs = torch.tensor([[-1.0], [1.0]]).repeat(512, 1)

    def forward(self, features: Tensor) -> Tensor:
        return nn.functional.softplus(self._signs * self.head(features)).mean()


def _table(case: ShardingCase, width: int) -> nn.Module:
    weight = torch.empty(case.num_rows, width)
    if dist.get_rank() == 0:  # The wrapper sends these values to the other ranks.
        weight.view(-1, 1000, width).copy_(torch.randn(1000, width))
    if case.bag_size > 1:
        return nn.EmbeddingBag.from_pretrained(weight, freeze=False, mode="sum")
    return nn.Embedding.from_pretrained(weight, freeze=False)


class Model(nn.Module):
    def __init__(self, case: ShardingCase) -> None:
        super().__init__()
        self.loss = BprLoss() if case.model == BPR else ClickLoss()
        self.tables = nn.ModuleList(_table(case, width) for width in WIDTHS[case.model])

    def forward(self, batch: list[Tensor]) -> Tensor:
        rows = [table(ids) for table, ids in zip(self.tables, batch, strict=True)]
        if isinstance(self.loss, BprLoss):
            return self.loss(rows[0], *rows[1].chunk(2))
        return self.loss(torch.cat(rows, 1))


def _private_bytes() -> int:
    """Return the unique set size, which leaves out the libraries that the ranks share."""
    lines = Path("/proc/self/smaps_rollup").read_text().splitlines()
    return 1024 * sum(int(line.split()[1]) for line in lines if line.startswith("Private_"))


class AbstractTrainer(ABC):
    """One rank. All variants get the same ids, and are timed by the same loop."""

    optimizer: torch.optim.Optimizer

    def __init__(self, case: ShardingCase) -> None:
        torch.manual_seed(0)
        self.case = case
        self._rng = np.random.default_rng(dist.get_rank())

    @abstractmethod
    def collate(self, ids: Tensor) -> object:
        """Return the model's input, given the ids of each field. This is a data loader's work, so it is not timed."""

    @abstractmethod
    def loss(self, batch: object) -> Tensor:
        """Run the forward pass."""

    def turn(self, num_steps: int) -> dict[str, float]:
        """Train, and return the times per step, the memory afterwards, and the last loss."""
        batches = [self.collate(torch.from_numpy(self._ids())) for _ in range(num_steps)]
        dist.barrier()
        start, cpu_start = time.perf_counter(), time.process_time()
        for batch in batches:
            self.optimizer.zero_grad()
            loss = self.loss(batch)
            loss.backward()
            self.optimizer.step()
        seconds, cpu_seconds = time.perf_counter() - start, time.process_time() - cpu_start
        return {
            "seconds": seconds / num_steps,
            "cpu_seconds": cpu_seconds / num_steps,
            "private_bytes": _private_bytes(),
            "loss": loss.item(),
        }

    def _ids(self) -> np.ndarray:
        if self.case.model == CLICKS:
            return self._zipf(8, 1024, self.case.bag_size).squeeze()
        users, negatives = self._rng.integers(self.case.num_rows, size=(2, 2048))
        return np.stack([users, self._zipf(2048), negatives])

    def _zipf(self, *shape: int) -> np.ndarray:
        return (self._rng.zipf(1.05, shape) - 1) % self.case.num_rows


class OurTrainer(AbstractTrainer):
    def __init__(self, case: ShardingCase, variant: str) -> None:
        super().__init__(case)
        self._fetches = variant == SHARDED
        self._wrapper = DistributedDataParallel(Model(case), shard_tables=variant != REPLICATED)
        self.optimizer = getattr(optim, case.optimizer)(self._wrapper.parameters(), LEARNING_RATE)

    def collate(self, ids: Tensor) -> list[Tensor]:
        return [ids[0], ids[1:].flatten()] if self.case.model == BPR else list(ids)

    def loss(self, batch: list[Tensor]) -> Tensor:
        ids = zip(self._wrapper.module.tables, batch, strict=True)
        with fetch(self._wrapper, ids) if self._fetches else contextlib.nullcontext():
            return self._wrapper(batch)
