"""DLRM, and the layouts of its tables. All layouts start from the same values."""

from __future__ import annotations

import contextlib
import itertools
from abc import ABC, abstractmethod

import torch
import torch.distributed as dist
from torch import Tensor, nn

import gradquorum.torch
from benchmarks.dlrm.cases import NUM_DENSE_FEATURES, WIDTH, DlrmCase


def initialize(weight: Tensor) -> None:
    """Fill one table with a repeated block. Drawing every element would take longer than the timed steps."""
    block = torch.empty(4099, WIDTH).uniform_(-0.05, 0.05, generator=torch.Generator().manual_seed(len(weight)))
    for rows in weight.detach().split(len(block)):
        rows.copy_(block[: len(rows)])


class AbstractTables(nn.Module, ABC):
    """All tables of the model."""

    def collate(self, ids: list[Tensor]) -> object:
        """Return the input of `forward`, given the ids of each table, `[batch, bag_size]`."""
        return ids

    @abstractmethod
    def forward(self, ids: object) -> Tensor:
        """Return the sum of each bag, `[batch, tables, width]`."""


class ConstantTables(AbstractTables):
    """The limit: the dense layers compute the rows' gradient, but nothing is looked up or updated."""

    def __init__(self, case: DlrmCase) -> None:
        super().__init__()
        self._rows = torch.empty(case.batch_size, len(case.sizes), WIDTH).uniform_(-0.05, 0.05)

    def forward(self, ids: object) -> Tensor:
        return self._rows.detach().requires_grad_()


class SeparateTables(AbstractTables):
    def __init__(self, case: DlrmCase, *, fetches: bool) -> None:
        super().__init__()
        self._fetches = fetches
        self.bags = nn.ModuleList()
        for size in case.sizes:
            weight = torch.empty(size, WIDTH)
            if dist.get_rank() == 0:  # The wrapper sends these values to the other ranks.
                initialize(weight)
            self.bags.append(nn.EmbeddingBag.from_pretrained(weight, freeze=False, mode="sum", sparse=case.sparse))

    def forward(self, ids: list[Tensor]) -> Tensor:
        lookups = list(zip(self.bags, ids, strict=True))
        with gradquorum.torch.fetch(self, lookups) if self._fetches else contextlib.nullcontext():
            return torch.stack([bag(its_ids) for bag, its_ids in lookups], 1)


class StackedTables(AbstractTables):
    def __init__(self, case: DlrmCase) -> None:
        super().__init__()
        self._has_bags = case.has_bags
        options = {"sparse": case.sparse, "device": "meta"}
        if case.has_bags:
            self.stack = gradquorum.torch.StackedEmbeddingBag(case.sizes, WIDTH, mode="sum", **options)
        else:
            self.stack = gradquorum.torch.StackedEmbedding(case.sizes, WIDTH, **options)
        (weight,) = self.stack.to_empty(device="cpu").parameters()
        if dist.get_rank() == 0:
            for table in weight.detach().split(case.sizes):
                initialize(table)

    def collate(self, ids: list[Tensor]) -> Tensor | list[Tensor]:
        return ids if self._has_bags else torch.cat(ids, 1)

    def forward(self, ids: Tensor | list[Tensor]) -> Tensor:
        return self.stack(ids)


def _mlp(*widths: int) -> nn.Sequential:
    layers = []
    for inputs, outputs in itertools.pairwise(widths):
        layers += [nn.Linear(inputs, outputs), nn.ReLU()]
    return nn.Sequential(*layers[:-1])


class Interactions(nn.Module):
    """An MLP for the dense features, and an MLP for the products of all pairs of vectors."""

    def __init__(self, num_tables: int) -> None:
        super().__init__()
        num_vectors = num_tables + 1
        first, second = torch.tril_indices(num_vectors, num_vectors, -1)
        self._pairs = first * num_vectors + second
        self.bottom = _mlp(NUM_DENSE_FEATURES, 512, 256, 64, WIDTH)
        self.top = _mlp(WIDTH + len(self._pairs), 512, 256, 1)

    def forward(self, features: Tensor, rows: Tensor) -> Tensor:
        dense = self.bottom(features)
        vectors = torch.cat([dense.unsqueeze(1), rows], 1)
        products = torch.bmm(vectors, vectors.mT).flatten(1).index_select(1, self._pairs)
        return self.top(torch.cat([dense, products], 1))


class LinearHead(nn.Module):
    def __init__(self, num_tables: int) -> None:
        super().__init__()
        self.linear = nn.Linear(num_tables * WIDTH, 1)

    def forward(self, features: Tensor, rows: Tensor) -> Tensor:
        return self.linear(rows.flatten(1))


class Dlrm(nn.Module):
    def __init__(self, case: DlrmCase, tables: AbstractTables) -> None:
        super().__init__()
        torch.manual_seed(0)
        self.tables = tables
        self.head = (Interactions if case.has_interactions else LinearHead)(len(case.sizes))

    def forward(self, features: Tensor, ids: object, labels: Tensor) -> Tensor:
        return nn.functional.binary_cross_entropy_with_logits(self.head(features, self.tables(ids)), labels)
