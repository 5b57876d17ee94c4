"""A model with keyed tables, and ids that span the whole int64 range."""

import torch

import gradquorum.torch as gqt

IDS = torch.tensor([-1, 0, 1, -(2**63), 2**63 - 1, *range(2**62, 2**62 + 8), *range(-9, -2)])
PLACES = torch.randint(len(IDS), (14, 6), generator=torch.Generator().manual_seed(0))
BATCHES = list(IDS[PLACES])


class Model(torch.nn.Module):
    def __init__(self, seed=0, mode="mean", **options):
        super().__init__()
        torch.manual_seed(seed)
        self.user = gqt.KeyedEmbedding(3, padding_idx=0, **options)
        self.tags = gqt.KeyedEmbeddingBag(3, mode=mode, padding_idx=0, **options)
        self.head = torch.nn.Linear(3, 1)

    def forward(self, ids):
        with gqt.fetch(self, {self.user: ids, self.tags: ids}):
            rows = self.user(ids[:2]) + self.user(ids[1:3]).exp() * self.tags(ids.view(2, 3))
        return (self.head(rows) - 1).square().mean()


def train(model, optimizer, batches):
    for ids in batches:
        optimizer.zero_grad()
        model(ids).backward()
        optimizer.step()


def assert_same(got, expected):
    torch.testing.assert_close(got, expected, rtol=0, atol=0)
