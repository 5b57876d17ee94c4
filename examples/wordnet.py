"""Learn the is-a relation between WordNet nouns with keyed tables, and answer queries from the checkpoint.

    python examples/wordnet.py
    python examples/wordnet.py CHECKPOINT [--workers 2] [--ray local]
    python examples/wordnet.py CHECKPOINT --ask dog.02084071 animal.00015388 plant.00017222

docs/tutorial.md explains this program, which needs wordnet_data.py. The data's license is at the top of its file:
WordNet 3.0 Copyright 2006 by Princeton University. All rights reserved.
"""

import argparse
import contextlib
from pathlib import Path
from typing import NamedTuple

import torch
from torch import Tensor, nn
from tqdm import tqdm
from wordnet_data import WORDNET, read_kinds

import gradquorum as gq
from gradquorum.ray import local_cluster

DIM, EPOCHS, HELD_OUT = 16, 3, 37_000
PAIRS_PER_STEP, BATCHES_PER_STEP = 4096, 4
BATCH_SIZE = PAIRS_PER_STEP // BATCHES_PER_STEP


def ids_of(strings: list) -> Tensor:
    return torch.from_numpy(gq.string_ids(strings))


class Data(NamedTuple):
    """Pairs of ids: a noun and a kind."""

    training: Tensor
    held_out: Tensor
    false: Tensor


def split(kinds_of: dict[str, set[str]]) -> Data:
    pairs = [(noun, kind) for noun, kinds in kinds_of.items() for kind in sorted(kinds)]
    pairs = [pairs[i] for i in torch.randperm(len(pairs)).tolist()]
    held_out, training = pairs[:HELD_OUT], pairs[HELD_OUT:]

    nouns = list(kinds_of)
    guesses = [(nouns[torch.randint(len(nouns), ())], kind) for _, kind in held_out]
    false = [(noun, kind) for noun, kind in guesses if kind not in kinds_of[noun]]
    return Data(ids_of(training), ids_of(held_out), ids_of(false))


class Model(nn.Module):
    """A scorer for pairs of a noun and a kind. A positive score predicts that the noun is of that kind."""

    def __init__(self) -> None:
        super().__init__()
        self.nouns = gq.torch.KeyedEmbedding(DIM)
        self.kinds = gq.torch.KeyedEmbedding(DIM)

    def forward(self, nouns: Tensor, kinds: Tensor) -> Tensor:
        return (self.nouns(nouns) * self.kinds(kinds)).sum(-1)


def loss_of(model: Model, batch: Tensor, all_nouns: Tensor, all_kinds: Tensor) -> Tensor:
    nouns, kinds = batch.T
    random_nouns = all_nouns[torch.randint(len(all_nouns), nouns.shape)]
    random_kinds = all_kinds[torch.randint(len(all_kinds), kinds.shape)]
    scores = model(torch.stack([nouns, random_nouns, nouns]), torch.stack([kinds, kinds, random_kinds]))
    true, false = scores[0], scores[1:]
    return nn.functional.softplus(-true).sum() + nn.functional.softplus(false).sum()


@torch.no_grad()
def auc(model: Model, data: Data) -> float:
    """Return the probability that a held-out pair scores higher than a false pair. A tie counts as one half."""
    true, false = model(*data.held_out.T), model(*data.false.T).sort().values
    beaten = (torch.searchsorted(false, true) + torch.searchsorted(false, true, right=True)) / 2
    return beaten.mean().item() / len(false)


def train_plainly(model: Model, data: Data) -> None:
    all_nouns, all_kinds = (ids.unique() for ids in data.training.T)
    optimizer = gq.torch.optim.Adagrad(model.parameters(), lr=0.4, initial_accumulator_value=0.16)
    for _ in range(EPOCHS):
        for batch in data.training[torch.randperm(len(data.training))].split(PAIRS_PER_STEP):
            optimizer.zero_grad()
            loss_of(model, batch, all_nouns, all_kinds).backward()
            optimizer.step()
    print(f"held-out AUC {auc(model.eval(), data):.3f}")


def save(checkpoint: Path, pool: gq.torch.WorkerPool, parts: dict) -> None:
    unfinished = Path(f"{checkpoint}.part")
    with pool.gathered():
        states = {name: part.state_dict() for name, part in parts.items()}
        torch.save({**states, "step": pool.step}, unfinished)
    unfinished.replace(checkpoint)  # The atomic rename never leaves a partial checkpoint.


def resume(checkpoint: Path, pool: gq.torch.WorkerPool, parts: dict) -> None:
    saved = torch.load(checkpoint)
    with pool.gathered():
        for name, part in parts.items():
            part.load_state_dict(saved[name])
    pool.step = saved["step"]


def train(model: Model, data: Data, checkpoint: Path, num_workers: int = 0, target: str | None = None) -> None:
    all_nouns, all_kinds = (ids.unique() for ids in data.training.T)
    optimizer = gq.torch.optim.Adagrad(model.parameters(), lr=0.4, initial_accumulator_value=0.16)
    scheduler = torch.optim.lr_scheduler.ExponentialLR(optimizer, gamma=0.8)
    parts = {"model": model, "optimizer": optimizer, "scheduler": scheduler}

    def loss(model: Model, batch: Tensor) -> Tensor:
        return BATCHES_PER_STEP * loss_of(model, batch, all_nouns, all_kinds)

    with gq.torch.WorkerPool(
        model, num_workers, batches_per_step=BATCHES_PER_STEP, seed=0, target=target, optimizer=optimizer
    ) as pool:
        if checkpoint.exists():
            resume(checkpoint, pool, parts)
            print(f"{checkpoint} has {scheduler.last_epoch} of {EPOCHS} epochs")

        for epoch in range(scheduler.last_epoch + 1, EPOCHS + 1):
            torch.manual_seed(epoch)  # A resumed run gets the same shuffle.
            batches = data.training[torch.randperm(len(data.training))].split(BATCH_SIZE)
            model.train()
            for _ in tqdm(pool.backward(loss, batches), desc=f"epoch {epoch}", leave=False, disable=None):
                optimizer.step()
            scheduler.step()

            model.eval()
            print(f"epoch {epoch}: held-out AUC {auc(model, data):.3f}")
            save(checkpoint, pool, parts)


@torch.no_grad()
def ask(checkpoint: Path, noun: str, *kinds: str) -> None:
    model = Model().eval()
    model.load_state_dict(torch.load(checkpoint)["model"])
    for kind, score in zip(kinds, model(ids_of([noun]), ids_of(list(kinds))), strict=True):
        answer = "yes" if score > 0 else "no" if score < 0 else "unknown name"
        print(f"Is {noun} a kind of {kind}? {answer} ({score:.1f})")


def ray_cluster(address: str, num_workers: int) -> contextlib.AbstractContextManager:
    """Join a cluster. The address "local" starts a loopback-only cluster on this machine."""
    import ray

    return local_cluster(num_cpus=num_workers) if address == "local" else ray.init(address)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("checkpoint", type=Path, nargs="?", help="file to save and resume; omit it for a plain loop")
    parser.add_argument("--data", type=Path, default=WORDNET, help="WordNet's data.noun (default: %(default)s)")
    parser.add_argument("--workers", type=int, default=0, help="number of workers; 0 trains in this process")
    parser.add_argument("--ray", metavar="ADDRESS", help='cluster to train on; "local" starts one')
    parser.add_argument("--ask", nargs="+", metavar="NAME", help="score a noun against kinds, instead of training")
    args = parser.parse_args()

    if args.checkpoint is None and (args.ask or args.workers or args.ray):
        parser.error("--ask, --workers and --ray need a checkpoint: give a file as the first argument")
    if args.ask:
        if len(args.ask) < 2:
            parser.error("--ask needs a noun and at least one kind")
        if not args.checkpoint.is_file():
            parser.error(f"{args.checkpoint} is missing: train first, without --ask")
        ask(args.checkpoint, *args.ask)
        return

    torch.manual_seed(0)
    data = split(read_kinds(args.data))
    if args.checkpoint is None:
        train_plainly(Model(), data)
        return

    args.checkpoint.parent.mkdir(parents=True, exist_ok=True)
    with ray_cluster(args.ray, args.workers) if args.ray else contextlib.nullcontext():
        train(Model(), data, args.checkpoint, args.workers, "ray" if args.ray else None)


if __name__ == "__main__":
    main()
