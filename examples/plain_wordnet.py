"""Learn the is-a relation between WordNet nouns, in an ordinary PyTorch program with two embedding tables.

docs/tutorial.md explains this program, which needs wordnet_data.py. The data's license is at the top of its file:
WordNet 3.0 Copyright 2006 by Princeton University. All rights reserved.
"""

import argparse
import time
from pathlib import Path

import torch
from torch import Tensor, nn
from wordnet_data import WORDNET, read_kinds

DIM, BATCH_SIZE, HELD_OUT = 32, 1024, 37_000


def read_pairs(path: Path) -> Tensor:
    """Pair each noun with all of its kinds: a dog is a canine, and therefore also a mammal and an animal."""
    kinds_of = read_kinds(path)
    ids = {noun: i for i, noun in enumerate(kinds_of)}
    return torch.tensor([(ids[noun], i) for noun in ids for i in sorted(ids[kind] for kind in kinds_of[noun])])


class Model(nn.Module):
    """A scorer for pairs of a noun and a kind. A positive score predicts that the noun is of that kind."""

    def __init__(self, num_nouns: int, dim: int = DIM) -> None:
        super().__init__()
        self.nouns = nn.Embedding(num_nouns, dim)
        self.kinds = nn.Embedding(num_nouns, dim)
        for weight in self.parameters():
            nn.init.uniform_(weight, -0.05, 0.05)

    def forward(self, nouns: Tensor, kinds: Tensor) -> Tensor:
        return (self.nouns(nouns) * self.kinds(kinds)).sum(-1)


def margins(model: Model, pairs: Tensor) -> Tensor:
    """Return each pair's score minus the score of a random noun with the same kind."""
    nouns, kinds = pairs.T
    random_nouns = torch.randint(model.nouns.num_embeddings, nouns.shape, device=nouns.device)
    true, random = model(torch.stack([nouns, random_nouns]), kinds)
    return true - random


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--data", type=Path, default=WORDNET, help="WordNet's data.noun (default: %(default)s)")
    parser.add_argument("--steps", type=int, default=800, help="number of steps (default: %(default)s)")
    parser.add_argument("--dim", type=int, default=DIM, help="elements in a row (default: %(default)s)")
    parser.add_argument("--device", default="cpu", help="where to train (default: %(default)s)")
    args = parser.parse_args()

    torch.manual_seed(0)
    pairs = read_pairs(args.data)
    pairs = pairs[torch.randperm(len(pairs))].to(args.device)
    held_out, training = pairs[:HELD_OUT], pairs[HELD_OUT:]
    model = Model(int(pairs.max()) + 1, args.dim).to(args.device)
    optimizer = torch.optim.Adam(model.parameters(), lr=0.01)

    started = time.perf_counter()
    for _ in range(args.steps):
        batch = training[torch.randint(len(training), (BATCH_SIZE,))]
        optimizer.zero_grad()
        nn.functional.softplus(-margins(model, batch)).mean().backward()
        optimizer.step()
    with torch.no_grad():
        share = (margins(model, held_out) > 0).float().mean().item()
    print(f"trained in {time.perf_counter() - started:.1f} s; {share:.2%} of the held-out pairs beat a random noun")


if __name__ == "__main__":
    main()
