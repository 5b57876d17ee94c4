"""The measured programs, in plain PyTorch. Each trains a classifier with one table."""

from __future__ import annotations

import argparse
import itertools
from collections.abc import Callable, Iterator
from time import perf_counter

import torch
from torch import Tensor, nn, optim
from torch.nn import functional

from benchmarks.harness import tuning
from benchmarks.harness.turns import serve
from benchmarks.real_data import data

NUM_WARM_UP_STEPS = 20
"""These include all compilation, and the ten steps after which a tied table is paused."""
TURN_SECONDS = 1.0

Batch = tuple[Tensor, Tensor]
"""Ids and labels."""


class Classifier(nn.Module):
    """A table and a head. The model returns its loss, so that the graph includes it."""

    def __init__(self, table: nn.Embedding | nn.EmbeddingBag, head: nn.Module) -> None:
        super().__init__()
        self.table, self.head = table, head

    def forward(self, ids: Tensor, labels: Tensor) -> Tensor:
        return functional.cross_entropy(self.head(self.table(ids)), labels)


Program = tuple[Classifier, list[Batch]]


def random_batches(num_rows: int, num_classes: int, batch_size: int) -> list[Batch]:
    """Return ids from a Zipf distribution, with uniform labels. The frequent ids are spread over the table."""
    ranks = (num_rows ** torch.rand(10_000, batch_size)).long() - 1
    return list(zip(torch.randperm(num_rows)[ranks], torch.randint(num_classes, ranks.shape), strict=True))


def perceptron(num_rows: int) -> Program:
    head = nn.Sequential(nn.Linear(32, 64), nn.ReLU(), nn.Linear(64, 2))
    return Classifier(nn.Embedding(num_rows, 32), head), random_batches(num_rows, 2, 1024)


def tied() -> Program:
    table, head = nn.Embedding(20_000, 32), nn.Linear(32, 20_000, bias=False)
    table.weight = head.weight
    return Classifier(table, head), random_batches(20_000, 20_000, 64)


def glosses() -> Program:
    ids, labels = (torch.from_numpy(array).split(128)[:-1] for array in data.glosses())  # The last batch is smaller.
    table = nn.EmbeddingBag(data.NUM_BUCKETS, 32, padding_idx=0)
    return Classifier(table, nn.Linear(32, 45)), list(zip(ids, labels, strict=True))


PROGRAMS: dict[str, Callable[[], Program]] = {
    "large": lambda: perceptron(1_000_000),
    "glosses": glosses,
    "small": lambda: perceptron(1000),
    "tied": tied,
}


def steps(model: nn.Module, optimizers: list[optim.Optimizer], batches: list[Batch]) -> Iterator[None]:
    for batch in itertools.cycle(batches):
        for optimizer in optimizers:
            optimizer.zero_grad()
        model(*batch).backward()
        for optimizer in optimizers:
            optimizer.step()
        yield


def prepare(case: str, *, tuned: bool, sparse: bool, eager: bool) -> Callable[[], float]:
    """Warm up a program, and return a function that runs one turn and returns the seconds per step."""
    model, batches = PROGRAMS[case]()
    model.table.sparse = sparse
    # With `fused=False` PyTorch would not choose its default implementation.
    optimizers: list[optim.Optimizer] = [
        optim.AdamW((model.head if sparse else model).parameters(), fused=tuned or None)
    ]
    if sparse:
        optimizers.append(optim.SparseAdam(model.table.parameters()))
    run = steps(model if eager else torch.compile(model, fullgraph=True), optimizers, batches)
    for _ in range(NUM_WARM_UP_STEPS):
        next(run)
    torch.compiler.set_stance("fail_on_recompile")

    def turn() -> float:
        start, count = perf_counter(), 0
        while perf_counter() - start < TURN_SECONDS:
            next(run)
            count += 1
        model.state_dict()  # This applies all deferred updates, so their cost is included.
        return (perf_counter() - start) / count

    return turn


def main() -> None:
    parser = argparse.ArgumentParser(prog="python -m benchmarks.compiled.programs", description=__doc__)
    parser.add_argument("case", choices=PROGRAMS)
    parser.add_argument("--tuned", action="store_true", help="use fused=True, and flush subnormal numbers")
    parser.add_argument("--sparse", action="store_true", help="train the table with sparse=True and SparseAdam")
    parser.add_argument("--eager", action="store_true", help="do not compile the model")
    arguments = parser.parse_args()
    if arguments.tuned:
        tuning.flush_subnormals()
    torch.manual_seed(0)
    serve(lambda: prepare(**vars(arguments)))


if __name__ == "__main__":
    main()
