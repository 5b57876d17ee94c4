"""Train a click model on four worker processes, one of them a backup, with its eight tables in `Parameters`.

    OMP_NUM_THREADS=1 python examples/torch_replicas.py

If you kill the program, start it again: it resumes from the folder `checkpoint`, and no batch counts twice or is lost.
"""

from concurrent.futures import ProcessPoolExecutor
from multiprocessing import get_context

import torch
from torch import nn

import gradquorum as gq

TABLES, ROWS, DIM = 8, 200, 8
SHARDS = [range(40), range(40, 70), range(70, 105), range(105, 120)]  # the batches of each worker
MAX_EPOCHS, PATIENCE = 20, 2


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


def work(sync, index, model, epoch):
    """Compute the gradient of each batch of this worker's shard that the epoch still lacks."""
    shard = SHARDS[index]
    with sync.worker(index) as worker:
        for _ in worker:
            if worker.position >= (epoch + 1) * len(shard):
                break
            dense, sparse, labels = batch(shard[worker.position % len(shard)])
            with gq.torch.fetch(model, zip(model.bags, sparse, strict=True)):
                loss = nn.functional.binary_cross_entropy_with_logits(model(dense, sparse), labels)
            model.zero_grad()
            loss.backward()
            gq.torch.apply_grad(worker, model, metrics={"loss": loss}, wait=True)


def train(model, server, processes):
    """Train until the accuracy stops improving, and leave the best parameters in `model`."""
    optimizer = gq.optim.Adagrad(lambda step: 0.1 / (1 + step / 200))
    group, params = gq.torch.make_parameters(
        model, optimizer, target=server, num_workers=len(SHARDS), checkpoint="checkpoint", checkpoint_every=25
    )
    replica, state = gq.torch.make_replica(model, params), params.extra
    with params, gq.SyncReplicas(group, len(SHARDS) - 1, num_workers=len(SHARDS), update=params) as sync:
        scores = state.setdefault("scores", [])  # of each finished epoch
        while (epoch := len(scores)) < MAX_EPOCHS and (epoch < PATIENCE or max(scores) in scores[-PATIENCE:]):
            calls = [processes.submit(work, sync, index, replica, epoch) for index in range(len(SHARDS))]
            for update in sync.rounds(timeout=120):
                if update.step % 25 == 0:
                    print(f"step {update.step}: loss {update.metrics['loss']:.3f}")
            for call in calls:
                call.result()
            gq.torch.load_parameters(model, params)
            score = accuracy(model)
            if score > max(scores, default=0):
                state["best"] = {name: value.clone() for name, value in model.state_dict().items()}
            scores.append(score)
    model.load_state_dict(state["best"])


if __name__ == "__main__":
    torch.manual_seed(0)
    model = ClickModel()
    with gq.Server() as server, ProcessPoolExecutor(len(SHARDS), get_context("spawn")) as processes:
        train(model, server, processes)
    print(f"accuracy {accuracy(model):.2f}")
