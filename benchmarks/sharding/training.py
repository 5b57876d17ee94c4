"""The model, and the training loop of one rank."""

from __future__ import annotations

import contextlib
import time
from abc import ABC, abstractmethod
from pathlib import Path

import numpy as np
import torch
import torch.distributed as dist
from torch import Tensor, nn

from benchmarks.harness.ranks import peak_bytes
from benchmarks.sharding.cases import REPLICATED, SHARDED, ShardingCase
from gradquorum.torch import DistributedDataParallel, fetch, optim

LEARNING_RATE = 0.001
WIDTH, BATCH_SIZE = 64, 2048


class BprLoss(nn.Module):
    def __init__(self) -> None:
        super().__init__()
        self.head = nn.Linear(1, 1)

    def forward(self, users: Tensor, positives: Tensor, negatives: Tensor) -> Tensor:
        return nn.functional.softplus(-self.head((users * (positives - negatives)).mean(1, keepdim=True))).mean()


def _table(case: ShardingCase) -> nn.Module:
    weight = torch.empty(case.num_rows, WIDTH)
    if dist.get_rank() == 0:  # The wrapper sends these values to the other ranks.
        weight.view(-1, 1000, WIDTH).copy_(torch.randn(1000, WIDTH))
    return nn.Embedding.from_pretrained(weight, freeze=False)


class Model(nn.Module):
    def __init__(self, case: ShardingCase) -> None:
        super().__init__()
        self.loss = BprLoss()
        self.tables = nn.ModuleList(_table(case) for _ in range(2))

    def forward(self, batch: list[Tensor]) -> Tensor:
        users, items = (table(ids) for table, ids in zip(self.tables, batch, strict=True))
        return self.loss(users, *items.chunk(2))


def _private_bytes() -> int:
    """Return the unique set size, which leaves out the libraries that the ranks share."""
    lines = Path("/proc/self/smaps_rollup").read_text().splitlines()
    return 1024 * sum(int(line.split()[1]) for line in lines if line.startswith("Private_"))


class AbstractTrainer(ABC):
    """One rank. All variants get the same ids, and are timed by the same loop."""

    optimizer: torch.optim.Optimizer

    def __init__(self) -> None:
        torch.manual_seed(0)
        self.rng = np.random.default_rng(dist.get_rank())

    @abstractmethod
    def batch(self) -> object:
        """Return the model's next input. This is a data loader's work, so it is not timed."""

    @abstractmethod
    def loss(self, batch: object) -> Tensor:
        """Run the forward pass."""

    def turn(self, num_steps: int) -> dict[str, float]:
        """Train, and return the times per step, the memory afterwards, and the last loss."""
        batches = [self.batch() for _ in range(num_steps)]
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
            "peak_bytes": peak_bytes(),
            "loss": loss.item(),
        }


def zipf(rng: np.random.Generator, num_rows: int, shape: tuple[int, ...]) -> Tensor:
    return torch.from_numpy((rng.zipf(1.05, shape) - 1) % num_rows)


def bpr_ids(rng: np.random.Generator, num_rows: int) -> list[Tensor]:
    """Return the ids of each table: the users, and the positive items followed by the negative ones."""
    users, negatives = torch.from_numpy(rng.integers(num_rows, size=(2, BATCH_SIZE)))
    return [users, torch.cat([zipf(rng, num_rows, (BATCH_SIZE,)), negatives])]


class OurTrainer(AbstractTrainer):
    def __init__(self, case: ShardingCase, variant: str) -> None:
        super().__init__()
        self._case = case
        self._fetches = variant == SHARDED
        self._wrapper = DistributedDataParallel(Model(case), shard_tables=variant != REPLICATED)
        self.optimizer = getattr(optim, case.optimizer)(self._wrapper.parameters(), LEARNING_RATE)

    def batch(self) -> list[Tensor]:
        return bpr_ids(self.rng, self._case.num_rows)

    def loss(self, batch: list[Tensor]) -> Tensor:
        ids = zip(self._wrapper.module.tables, batch, strict=True)
        with fetch(self._wrapper, ids) if self._fetches else contextlib.nullcontext():
            return self._wrapper(batch)
