"""Train a matrix factorization with Lightning. Its tables are sharded, and no rank ever holds a whole one.

    python sharded_lightning.py --ranks 2 --epochs 2
    python sharded_lightning.py --ranks 3 --epochs 4   # resumes

To do the same in your program, copy `ShardedTablesStrategy`.
"""

import argparse
from pathlib import Path
from typing import Any

import lightning
import torch
from lightning.pytorch.callbacks import ModelCheckpoint
from lightning.pytorch.strategies import DDPStrategy
from torch import Tensor, nn
from torch.utils.data import DataLoader, TensorDataset

from gradquorum.torch import DistributedDataParallel, fetch, load_checkpoint, optim, save_checkpoint

GLOBAL_BATCH_SIZE = 600


class ShardedTablesStrategy(DDPStrategy):
    """DDP with sharded tables. A checkpoint is a folder, with Lightning's own state as its `extra`."""

    restore_checkpoint_after_setup = True  # The shards must exist before they are loaded.
    lightning_restore_optimizer = False

    def setup(self, trainer: lightning.Trainer) -> None:
        """Wrap the model, even to validate or test. Lightning would move and broadcast the whole tables."""
        self.model = DistributedDataParallel(self.lightning_module, shard_tables=True, **self._ddp_kwargs)
        if trainer.state.fn == "fit":
            self.setup_optimizers(trainer)
        self.setup_precision_plugin()

    def save_checkpoint(self, checkpoint: dict[str, Any], filepath: str | Path, storage_options: object = None) -> None:
        save_checkpoint(filepath, self.model, self.optimizers, extra=checkpoint)

    def load_checkpoint(self, checkpoint_path: str | Path, weights_only: bool | None = None) -> dict[str, Any]:
        return load_checkpoint(checkpoint_path, self.model, self.optimizers)

    # The two methods above cover the model and the optimizers, so Lightning must skip them.
    def lightning_module_state_dict(self) -> dict[str, Any]:
        return {}

    def optimizer_state(self, optimizer: torch.optim.Optimizer) -> dict[str, Any]:
        return {}

    def load_model_state_dict(self, checkpoint: dict[str, Any], strict: bool = True) -> None:
        pass


class Model(lightning.LightningModule):
    def __init__(self, num_rows: int) -> None:
        super().__init__()
        self.users = nn.Embedding(num_rows, 16, device="meta")
        self.items = nn.Embedding(num_rows, 16, device="meta")
        self.bias = nn.Parameter(torch.zeros(()))

    def on_fit_start(self) -> None:
        """Initialize the tables. Lightning calls this after wrapping the model, and before loading a checkpoint."""
        if self.global_step == 0:
            nn.init.normal_(self.users.weight, std=0.01)
            nn.init.normal_(self.items.weight, std=0.01)

    def forward(self, users: Tensor, items: Tensor) -> Tensor:
        with fetch(self, {self.users: users, self.items: items}):
            return (self.users(users) * self.items(items)).sum(1) + self.bias

    def training_step(self, batch: list[Tensor]) -> Tensor:
        users, items, ratings = batch
        return nn.functional.mse_loss(self(users, items), ratings)

    def validation_step(self, batch: list[Tensor]) -> None:
        users, items, ratings = batch  # Lightning's sampler gives all ranks the same number of batches.
        self.log("val_loss", nn.functional.mse_loss(self(users, items), ratings), sync_dist=True)

    def on_train_epoch_end(self) -> None:
        self.print(f"epoch {self.current_epoch}: validation loss {self.trainer.callback_metrics['val_loss']:.5f}")

    def configure_optimizers(self) -> torch.optim.Optimizer:
        return optim.AdamW(self.parameters(), lr=0.1)


def generate_ratings(count: int, num_rows: int) -> TensorDataset:
    """Return noisy entries of a matrix of rank 2."""
    users, items = torch.randint(num_rows, (2, count))
    return TensorDataset(users, items, torch.cos(users - items) + 0.2 * torch.randn(count))


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--ranks", type=int, default=2, help="number of processes (default: %(default)s)")
    parser.add_argument("--epochs", type=int, default=4, help="total number of epochs (default: %(default)s)")
    parser.add_argument("--rows", type=int, default=200, help="rows in each table (default: %(default)s)")
    parser.add_argument("--folder", type=Path, default="checkpoints", help="where to save (default: %(default)s)")
    args = parser.parse_args()

    lightning.seed_everything(0)
    training = DataLoader(generate_ratings(12_000, args.rows), GLOBAL_BATCH_SIZE // args.ranks, shuffle=True)
    validation = DataLoader(generate_ratings(1800, args.rows), GLOBAL_BATCH_SIZE // args.ranks)
    model = Model(args.rows)
    trainer = lightning.Trainer(
        accelerator="cpu",
        devices=args.ranks,
        strategy=ShardedTablesStrategy(),
        max_epochs=args.epochs,
        callbacks=[
            ModelCheckpoint(args.folder, "best", monitor="val_loss", enable_version_counter=False),
            ModelCheckpoint(args.folder, "last", enable_version_counter=False),
        ],
        logger=False,
        enable_progress_bar=False,
    )
    last = args.folder / "last.ckpt"
    trainer.fit(model, training, validation, ckpt_path=last if last.exists() else None)

    [metrics] = trainer.validate(model, validation, ckpt_path=args.folder / "best.ckpt", verbose=False)
    trainer.print(f"best model: validation loss {metrics['val_loss']:.5f}")


if __name__ == "__main__":
    main()
