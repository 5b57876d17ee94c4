"""Train a PyTorch model on a worker pool, with a data loader, a scheduler, validation and checkpoints.

    python examples/torch_recommender.py [CHECKPOINT]

If you kill and restart the program, it resumes from the file CHECKPOINT and ends with a bitwise identical model.
"""

import os
import sys

import torch
from torch import nn
from torch.utils.data import DataLoader, TensorDataset

import gradquorum as gq

USERS, ITEMS, DIM, EPOCHS, WORKERS = 200, 100, 8, 6, 2


class Recommender(nn.Module):
    """A model that predicts a user's rating of an item."""

    def __init__(self):
        super().__init__()
        self.users = nn.Embedding(USERS, DIM, sparse=True)
        self.items = nn.Embedding(ITEMS, DIM, sparse=True)
        self.head = nn.Sequential(nn.Dropout(0.05), nn.Linear(DIM, 1))
        for table in self.users, self.items:
            nn.init.normal_(table.weight, std=0.1)

    def forward(self, users, items):
        return self.head(self.users(users) * self.items(items)).squeeze(1)


def loss_of(model, batch):
    users, items, ratings = batch
    return nn.functional.mse_loss(model(users, items), ratings)


def load_ratings():
    """Return synthetic ratings for training and for validation."""
    tastes, traits = torch.randn(USERS, 2), torch.randn(ITEMS, 2)
    users, items = torch.cartesian_prod(torch.arange(USERS), torch.arange(ITEMS))[torch.randperm(USERS * ITEMS)].T
    ratings = TensorDataset(users, items, (tastes[users] * traits[items]).sum(1))
    return TensorDataset(*ratings[:8192]), ratings[-2048:]


checkpoint = sys.argv[1] if len(sys.argv) > 1 else None
torch.manual_seed(0)  # This also decides the pool's seed, which a resumed run must share.
training, validation = load_ratings()
loader = DataLoader(training, batch_size=128, shuffle=True)
model = Recommender()
optimizer = gq.torch.optim.Adagrad(model.parameters(), lr=0.2)
scheduler = torch.optim.lr_scheduler.ExponentialLR(optimizer, 0.9)
parts = {"model": model, "optimizer": optimizer, "scheduler": scheduler}

with gq.torch.WorkerPool(model, WORKERS, batches_per_step=4) as pool:
    if checkpoint and os.path.exists(checkpoint):
        saved = torch.load(checkpoint)
        for name, part in parts.items():
            part.load_state_dict(saved[name])
        pool.step = saved["step"]  # The step seeds the workers' dropout.

    for epoch in range(scheduler.last_epoch, EPOCHS):
        torch.manual_seed(epoch)  # The seed fixes the order of the batches.
        model.train()
        losses = []
        for step in pool.backward(loss_of, loader):  # This replaces loss_of(model, batch).backward().
            gq.torch.clip_grad_norm_(model.parameters(), 1.0)
            optimizer.step()
            losses.append(step.loss)
        scheduler.step()

        model.eval()
        with torch.no_grad():
            print(f"epoch {epoch}: loss {sum(losses) / len(losses):.3f}, validation {loss_of(model, validation):.3f}")
        if checkpoint:
            state = {name: part.state_dict() for name, part in parts.items()}
            torch.save({**state, "step": pool.step}, f"{checkpoint}.part")
            os.replace(f"{checkpoint}.part", checkpoint)  # The atomic rename never leaves a partial file.
