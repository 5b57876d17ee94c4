"""Train a matrix factorization with Accelerate. Its tables are sharded, and no rank ever holds a whole one.

    torchrun --nproc-per-node 2 sharded_accelerate.py --epochs 2
    torchrun --nproc-per-node 3 sharded_accelerate.py --epochs 4   # resumes

Unlike other Accelerate programs, this one wraps the model itself, and calls `save_checkpoint` in place of `save_state`.
"""

import argparse
import contextlib
import math
from pathlib import Path

import torch
from accelerate import Accelerator, DataLoaderConfiguration
from accelerate.utils import set_seed
from torch import Tensor, nn
from torch.utils.data import DataLoader, TensorDataset

from gradquorum.torch import DistributedDataParallel, fetch, load_checkpoint, optim, save_checkpoint

GLOBAL_BATCH_SIZE = 600


class Model(nn.Module):
    def __init__(self, num_rows: int) -> None:
        super().__init__()
        self.users = nn.Embedding(num_rows, 16, device="meta")
        self.items = nn.Embedding(num_rows, 16, device="meta")
        self.bias = nn.Parameter(torch.zeros(()))

    def forward(self, users: Tensor, items: Tensor) -> Tensor:
        with fetch(self, {self.users: users, self.items: items}):
            return (self.users(users) * self.items(items)).sum(1) + self.bias


def generate_ratings(count: int, num_rows: int) -> TensorDataset:
    """Return noisy entries of a matrix of rank 2."""
    users, items = torch.randint(num_rows, (2, count))
    return TensorDataset(users, items, torch.cos(users - items) + 0.2 * torch.randn(count))


@torch.no_grad()
def validate(accelerator: Accelerator, model: nn.Module, batches: DataLoader) -> float:
    """Return the mean squared error. Accelerate gives all ranks the same number of batches."""
    errors = [accelerator.gather_for_metrics(model(users, items) - ratings) for users, items, ratings in batches]
    return torch.cat(errors).square().mean().item()


def train(accelerator: Accelerator, args: argparse.Namespace) -> None:
    set_seed(0)
    training = DataLoader(generate_ratings(12_000, args.rows), GLOBAL_BATCH_SIZE, shuffle=True)
    validation = DataLoader(generate_ratings(1800, args.rows), GLOBAL_BATCH_SIZE)
    model = DistributedDataParallel(Model(args.rows), shard_tables=True)
    nn.init.normal_(model.module.users.weight, std=0.01)
    nn.init.normal_(model.module.items.weight, std=0.01)
    optimizer = optim.AdamW(model.parameters(), lr=0.1)
    # Leave out the model, which `prepare` would wrap in PyTorch's DDP.
    optimizer, training, validation = accelerator.prepare(optimizer, training, validation)

    first_epoch, best_loss = 0, math.inf
    with contextlib.suppress(FileNotFoundError):
        first_epoch, best_loss = load_checkpoint(args.folder / "last", model, optimizer)
    for epoch in range(first_epoch, args.epochs):
        training.set_epoch(epoch)
        for users, items, ratings in training:
            optimizer.zero_grad()
            accelerator.backward(nn.functional.mse_loss(model(users, items), ratings))
            optimizer.step()
        loss = validate(accelerator, model, validation)
        accelerator.print(f"epoch {epoch}: validation loss {loss:.5f}")
        if loss < best_loss:  # All ranks have the same loss, so all of them save.
            best_loss = loss
            save_checkpoint(args.folder / "best", model)
        save_checkpoint(args.folder / "last", model, optimizer, extra=[epoch + 1, best_loss])

    load_checkpoint(args.folder / "best", model)
    accelerator.print(f"best model: validation loss {validate(accelerator, model, validation):.5f}")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--epochs", type=int, default=4, help="total number of epochs (default: %(default)s)")
    parser.add_argument("--rows", type=int, default=200, help="rows in each table (default: %(default)s)")
    parser.add_argument("--folder", type=Path, default="checkpoints", help="where to save (default: %(default)s)")
    args = parser.parse_args()

    # With these options, an epoch has the same global batches on any number of ranks.
    loading = DataLoaderConfiguration(split_batches=True, use_seedable_sampler=True)
    accelerator = Accelerator(cpu=True, dataloader_config=loading)
    if accelerator.num_processes == 1:
        parser.error("start two or more ranks, as with `torchrun --nproc-per-node 2`")
    train(accelerator, args)
    # The model is freed by now. PyTorch can deadlock if it frees a DDP wrapper right after this call.
    accelerator.end_training()


if __name__ == "__main__":
    main()
