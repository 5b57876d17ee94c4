"""A typed PyTorch program that subclasses our modules and optimizers, checked by mypy --strict."""

from collections.abc import Callable, Iterable
from typing import Any, Self

import torch
from torch import Tensor

import gradquorum as gq
from gradquorum.torch import optim
from gradquorum.typing import TensorLike


def hashed(ids: object) -> Tensor:
    return torch.as_tensor(ids) % 97


class Hashed(gq.torch.KeyedEmbedding):
    @classmethod
    def from_pretrained(cls, ids: TensorLike, rows: TensorLike, *, freeze: bool = False, **options: object) -> Self:
        return super().from_pretrained(hashed(ids), rows, freeze=freeze, **options)

    def forward(self, input: Tensor) -> Tensor:
        return super().forward(input % 97)

    def contains(self, ids: TensorLike) -> Tensor:
        return super().contains(hashed(ids))

    def assign(self, ids: TensorLike, rows: TensorLike) -> None:
        super().assign(hashed(ids), rows)

    def remove(self, ids: TensorLike | Iterable[int]) -> None:
        super().remove(hashed(ids))


class KeyedBag(gq.torch.KeyedEmbeddingBag):
    def forward(self, input: Tensor, offsets: Tensor | None = None, per_sample_weights: Tensor | None = None) -> Tensor:
        return super().forward(input, offsets, per_sample_weights).relu()


class Scaled(gq.torch.Embedding):
    def forward(self, input: Tensor) -> Tensor:
        return 2 * super().forward(input)


class Bag(gq.torch.EmbeddingBag):
    def forward(self, input: Tensor, offsets: Tensor | None = None, per_sample_weights: Tensor | None = None) -> Tensor:
        return super().forward(input, offsets, per_sample_weights).relu()


class Counting(optim.SparseAdam):
    num_steps = 0

    def step(self, closure: Callable[[], float] | None = None) -> Any:
        self.num_steps += 1
        return super().step(closure)


table, head = Hashed(4), torch.nn.Linear(4, 1)
model = torch.nn.Sequential(table, head)
group, _ = gq.torch.make_parameters(model, gq.optim.SGD(0.1))

# mypy infers a list's type from the common base of its elements.
ours = [optim.SparseAdam(table.parameters()), optim.Adam(head.parameters())]
mixed = [Counting(table.parameters()), torch.optim.SGD(head.parameters())]
gq.torch.WorkerPool(model, 2, target="ray", optimizer=ours)
gq.torch.WorkerPool(model, 2, target="ray", optimizer=ours[0])
gq.torch.WorkerPool(model, 2, target="ray", optimizer=mixed)
gq.SyncReplicas(group, 1, num_workers=1, update=ours)
gq.SyncReplicas(group, 1, num_workers=1, update=ours[0])

groups = [{"params": table.parameters(), "lr": 0.1}, {"params": head.parameters()}]
optim.RowWiseAdagrad(groups)
optim.SparseAdam(groups)
