"""Train a click model on two worker processes, with its eight tables in `Parameters`.

    OMP_NUM_THREADS=1 python examples/torch_replicas.py

docs/pytorch-and-jax.md shows how this program differs from its single-process version.
"""

import torch
from torch import nn

import gradquorum as gq

TABLES, ROWS, DIM, STEPS = 8, 200, 8, 150


class ClickModel(nn.Module):
    """A model that predicts a click from dense features and one bag of ids per table."""

    def __init__(self):
        super().__init__()
        self.bags = nn.ModuleList(nn.EmbeddingBag(ROWS, DIM, mode="sum", sparse=True) for _ in range(TABLES))
        self.bottom = nn.Sequential(nn.Linear(4, DIM), nn.ReLU())
        self.top = nn.Sequential(nn.Linear((TABLES + 1) * DIM, 32), nn.ReLU(), nn.Linear(32, 1))
        for bag in self.bags:
            nn.init.normal_(bag.weight, std=0.05)

    def forward(self, dense, sparse):
        features = torch.cat([self.bottom(dense), *(bag(ids) for bag, ids in zip(self.bags, sparse, strict=True))], 1)
        return self.top(features).squeeze(1)


def batch(seed, size=256):
    """Return dense features, three ids per table, and labels. Odd ids make a click more likely."""
    generator = torch.Generator().manual_seed(seed)
    dense = torch.randn(size, 4, generator=generator)
    sparse = torch.randint(ROWS, (TABLES, size, 3), generator=generator)
    return dense, sparse, (dense[:, 0] + (sparse % 2 - 0.5).sum((0, 2)) > 0).float()


def accuracy(model):
    """Return the model's accuracy on unseen examples."""
    dense, sparse, labels = batch(seed=1_000_000, size=4096)
    return ((model(dense, sparse) > 0) == labels).float().mean().item()


def train(rank, model, sync):
    with sync.worker(rank) as worker:
        for step in worker:
            dense, sparse, labels = batch(2 * step + rank)
            with gq.torch.fetch(model, zip(model.bags, sparse, strict=True)):
                loss = nn.functional.binary_cross_entropy_with_logits(model(dense, sparse), labels)
            model.zero_grad()
            loss.backward()
            gq.torch.apply_grad(worker, model, wait=True)


if __name__ == "__main__":
    torch.manual_seed(0)
    model = ClickModel()
    with gq.Server() as server:
        group, params = gq.torch.make_parameters(model, gq.optim.Adagrad(0.05), target=server, num_workers=2)
        with gq.SyncReplicas(group, 2, num_workers=2, update=params) as sync:
            workers = torch.multiprocessing.spawn(train, (gq.torch.make_replica(model, params), sync), 2, join=False)
            group.wait_for_workers(2, timeout=60)
            sync.run(STEPS - params.step, timeout=60)
        workers.join()
    gq.torch.load_parameters(model, params)
    print(f"accuracy {accuracy(model):.2f}")
