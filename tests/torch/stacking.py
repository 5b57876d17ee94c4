"""Seeded random programs that run on stacked tables and on separate ones."""

import random

import torch
from torch import nn

import gradquorum.torch as gqt


class Separate(nn.ModuleList):
    """Separate tables with the interface of a stack."""

    def forward(self, inputs, offsets=None, weights=None):
        if isinstance(self[0], nn.Embedding):
            return torch.cat([table(inputs[..., [index]]) for index, table in enumerate(self)], -2)
        nothing = [None] * len(self)
        calls = zip(self, inputs, offsets or nothing, weights or nothing, strict=True)
        return torch.stack([pool_bags(*call) for call in calls], 1)


def pool_bags(table, ids, offsets, weights):
    return table(ids, offsets, weights)


class Program:
    """Random tables, their stack, an optimizer and batches. The first table has at least `min_rows` rows."""

    def __init__(self, seed, min_rows=1):
        print(f"seed {seed}")
        torch.manual_seed(seed)
        self.seed, pick = seed, random.Random(seed).choice
        self.mode = [None, "sum", "mean", None, "sum", "max"][seed % 6]
        self.has_last = pick([False, True])
        sparse = self.mode != "max" and pick([False, True])
        self.optimizer = pick(["SGD", "Adagrad", "SparseAdam"] if sparse else ["SGD", "Adagrad", "Adam", "AdamW"])
        kind, stacked, options = nn.Embedding, gqt.StackedEmbedding, {"sparse": sparse, "dtype": torch.float64}
        if self.mode:
            kind, stacked = nn.EmbeddingBag, gqt.StackedEmbeddingBag
            options |= {"mode": self.mode, "include_last_offset": self.has_last}
        self.sizes = [min_rows + pick([0, 5]), *(pick([1, 3, 300]) for _ in range(pick([0, 1, 2, 4])))]
        padding = pick([[None], [0], [None, 0, -1]])
        self.separate = Separate(kind(size, 4, padding_idx=pick(padding), **options) for size in self.sizes)
        for table in self.separate:
            table.weight.data.uniform_(-1, 1)  # Many models overwrite their padding rows like this.
        self.stack = stacked.from_tables(self.separate)

    def batch(self, step, rank=0):
        seed = 1000 * self.seed + 10 * step + rank
        torch.manual_seed(seed)
        pick = random.Random(seed).choice
        size, dtype = pick([1, 2, 7]), pick([torch.int64, torch.int32])

        def ids(rows, *shape):
            return torch.randint(-4, 4, shape, dtype=dtype) % rows  # These are the rows next to other tables.

        if not self.mode:
            shape = pick([(), (0,), (size,), (size,), (2, size)])
            return (torch.stack([ids(rows, *shape) for rows in self.sizes], -1),)
        inputs, offsets, are_ragged = [], [], pick([[False], [True], [False, True]])
        for rows in self.sizes:
            if pick(are_ragged):
                bounds = torch.tensor([0, *(pick([0, 1, 3]) for _ in range(size))]).cumsum(0).to(dtype)
                inputs.append(ids(rows, int(bounds[-1])))
                offsets.append(bounds[: size + self.has_last])
            else:
                inputs.append(ids(rows, size, pick([1, 2, 5])))
                offsets.append(None)
        weights = None
        if self.mode == "sum" and pick([False, True]):
            weights = [pick([None, torch.rand(one.shape, dtype=torch.float64)]) for one in inputs]
        return inputs, offsets if any(are_ragged) else None, weights

    def make_optimizer(self, model, optim):
        return getattr(optim, self.optimizer)(model.parameters(), lr=0.05)

    def train(self, model, optimizer, steps=range(6), ranks=(0,)):
        """Train on the mean loss over the batches of `ranks`, and return all outputs."""
        outputs = []
        for step in steps:
            optimizer.zero_grad()
            for rank in ranks:
                rows = model(*self.batch(step, rank))
                assert rows.is_contiguous()
                ((rows + torch.rand_like(rows)).sin().sum() / len(ranks)).backward()
                outputs.append(rows.detach())
            with torch.sparse.check_sparse_tensor_invariants(False):
                optimizer.step()
        return outputs

    def train_separate(self, **options):
        return self.train(self.separate, self.make_optimizer(self.separate, torch.optim), **options)

    def assert_same_tables(self):
        tables = self.stack.to_tables()
        torch.testing.assert_close(tables.state_dict(), self.separate.state_dict())
        for name in "__class__", "padding_idx", "sparse", "mode", "include_last_offset":
            assert [getattr(one, name, None) for one in tables] == [getattr(one, name, None) for one in self.separate]
