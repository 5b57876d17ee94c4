"""A matrix factorization, with its seeded batches."""

from __future__ import annotations

import numpy as np
import torch
from torch import Tensor, nn

from benchmarks.ddp.cases import Case


class Model(nn.Module):
    """BPR. It maps a batch of ids, `[fields, batch]`, to a loss."""

    def __init__(self, case: Case, *, sparse: bool) -> None:
        super().__init__()
        self.case = case
        self.head = nn.Linear(1, 1)
        self.tables = nn.ModuleList()
        for _ in range(2):  # Initializing every element randomly would take longer than the timed steps.
            weight = torch.randn(1000, 64).repeat(case.num_rows // 1000, 1)
            self.tables.append(nn.Embedding.from_pretrained(weight, freeze=False, sparse=sparse))

    def forward(self, ids: Tensor) -> Tensor:
        loss = nn.functional.softplus(-self.head(self.features(ids))).mean()
        if self.case.has_penalty:
            loss = loss + 1e-6 * sum(table.weight.square().sum() for table in self.tables)
        return loss

    def features(self, ids: Tensor) -> Tensor:
        users, items = self.tables
        return (users(ids[0]) * (items(ids[1]) - items(ids[2]))).mean(1, keepdim=True)

    def batches(self, rng: np.random.Generator, num_steps: int) -> Tensor:
        """Return batches with uniform users and negative items, and positive items that follow Zipf's law."""
        ids = rng.integers(self.case.num_rows, size=(num_steps, 3, 2048))
        ids[:, 1] = (rng.zipf(1.05, (num_steps, 2048)) - 1) % self.case.num_rows
        return torch.from_numpy(ids)
