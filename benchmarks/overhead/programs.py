"""The measured programs, in plain PyTorch.

Each program takes the optimizer's `fused` option, and returns a function that runs one turn. A turn does the same fixed
amount of work in every variant. It returns its measurements in seconds or bytes, keyed by their names.
"""

from __future__ import annotations

import argparse
import copy
import functools
import gc
import multiprocessing
import statistics
from collections.abc import Callable, Iterable
from pathlib import Path
from time import perf_counter

import torch
from torch import Tensor, nn, optim
from torch.nn import functional

from benchmarks.harness import tuning
from benchmarks.harness.turns import serve

Turn = Callable[[], dict[str, float]]

ROWS_OF_49_MB = 192_000
"""This many rows of width 64 take 49 MB."""


def table_model(num_rows: int, width: int) -> nn.Sequential:
    return nn.Sequential(nn.Embedding(num_rows, width), nn.Linear(width, 1))


def train(model: nn.Sequential, optimizer: optim.Optimizer, num_steps: int) -> None:
    """Train a model whose first layer is a table, on batches of 256 uniform ids."""
    for ids in torch.randint(model[0].num_embeddings, (num_steps, 256)):
        optimizer.zero_grad()
        model(ids).square().mean().backward()
        optimizer.step()


def trained_model(num_rows: int, width: int, num_steps: int, fused: bool | None) -> nn.Sequential:
    """Return a trained model whose optimizer and gradients have been freed."""
    model = table_model(num_rows, width)
    train(model, optim.AdamW(model.parameters(), fused=fused), num_steps)
    model.zero_grad()
    return model


def time_steps(optimizer: optim.Optimizer, loss_of: Callable[..., Tensor], batches: Iterable) -> tuple[float, float]:
    """Return the mean duration of `optimizer.step` and of a complete training step, in seconds."""
    updates, steps = [], []
    for batch in batches:
        start = perf_counter()
        optimizer.zero_grad()
        loss_of(batch).backward()
        middle = perf_counter()
        optimizer.step()
        end = perf_counter()
        updates.append(end - middle)
        steps.append(end - start)
    return statistics.fmean(updates), statistics.fmean(steps)


def perceptron(*widths: int) -> nn.Sequential:
    layers = []
    for index in range(1, len(widths)):
        layers += [nn.Linear(widths[index - 1], widths[index]), nn.ReLU()]
    return nn.Sequential(*layers[:-1])


class DLRM(nn.Module):
    """26 embedding bags of 3 to 1,000,000 rows, an MLP for 13 dense features, and an MLP for the pairwise products."""

    def __init__(self) -> None:
        super().__init__()
        self.sizes = [round(3 * (1e6 / 3) ** (index / 25)) for index in range(26)]
        self.bags = nn.ModuleList(nn.EmbeddingBag(size, 16, mode="sum", sparse=True) for size in self.sizes)
        for bag in self.bags:
            nn.init.uniform_(bag.weight, -0.05, 0.05)
        self.pairs = torch.tril_indices(27, 27, -1)
        self.bottom = perceptron(13, 512, 256, 64, 16)
        self.top = perceptron(16 + self.pairs.shape[1], 512, 256, 1)

    def forward(self, dense: Tensor, ids: list[Tensor]) -> Tensor:
        offsets = torch.arange(len(dense))
        bottom = self.bottom(dense)
        vectors = torch.stack([bottom, *(bag(one, offsets) for bag, one in zip(self.bags, ids, strict=True))], dim=1)
        products = (vectors @ vectors.mT)[:, self.pairs[0], self.pairs[1]]
        return self.top(torch.cat([bottom, products], dim=1)).squeeze(1)


def dlrm(fused: bool | None) -> Turn:
    """Train a DLRM with `sparse=True` under SGD, on batches of 128."""
    model = DLRM()
    parameters = model.parameters()
    if fused:  # PyTorch's fused SGD rejects sparse gradients, so only the MLPs use it.
        layers = [*model.bottom.parameters(), *model.top.parameters()]
        parameters = [{"params": model.bags.parameters()}, {"params": layers, "fused": True}]
    optimizer = optim.SGD(parameters, lr=0.1)

    def batch() -> tuple[Tensor, list[Tensor], Tensor]:
        return torch.rand(128, 13), [torch.randint(size, (128,)) for size in model.sizes], torch.rand(128).round()

    def loss_of(batch: tuple[Tensor, list[Tensor], Tensor]) -> Tensor:
        dense, ids, labels = batch
        return functional.binary_cross_entropy_with_logits(model(dense, ids), labels)

    def turn() -> dict[str, float]:
        update, step = time_steps(optimizer, loss_of, [batch() for _ in range(25)])
        return {"DLRM: `SGD.step`": update, "DLRM: training step": step}

    return turn


def small_table(fused: bool | None) -> Turn:
    """Train a table of 1,000 x 40 and ten linear layers under SGD."""
    model = nn.Sequential(nn.Embedding(1000, 40), perceptron(*[40] * 11))
    optimizer = optim.SGD(model.parameters(), lr=0.01, fused=fused)

    def turn() -> dict[str, float]:
        update, step = time_steps(optimizer, lambda ids: model(ids).square().mean(), torch.randint(1000, (100, 64)))
        return {"small table: `SGD.step`": update, "small table: training step": step}

    return turn


def lookups(fused: bool | None) -> Turn:
    """Train a table of 82,000 x 64 for four steps, and then time lookups without gradients."""
    model = table_model(82_000, 64)
    optimizer = optim.AdamW(model.parameters(), fused=fused)

    def seconds_of_lookup(num_ids: int, num_lookups: int) -> float:
        train(model, optimizer, 4)
        table = model[0]
        batches = torch.randint(82_000, (100, num_ids)).unbind() * (num_lookups // 100)
        start = perf_counter()
        with torch.no_grad():
            for ids in batches:
                table(ids)
        return (perf_counter() - start) / num_lookups

    return lambda: {
        "evaluation: lookup of 100 ids": seconds_of_lookup(100, 10_000),
        "evaluation: lookup of 4,096 ids": seconds_of_lookup(4096, 1000),
    }


def row_products(fused: bool | None) -> Turn:
    """Train a table of 40,000 x 8 for ten steps, and then time 10,000 dot products of two rows."""
    model = table_model(40_000, 8)
    optimizer = optim.AdamW(model.parameters(), fused=fused)

    def turn() -> dict[str, float]:
        train(model, optimizer, 10)
        w = model[0].weight
        pairs = torch.randint(len(w), (10_000, 2)).tolist()
        start = perf_counter()
        with torch.no_grad():
            for i, j in pairs:
                w[i] @ w[j]
        return {"`w[i] @ w[j]` after training": (perf_counter() - start) / len(pairs)}

    return turn


def copies(fused: bool | None) -> Turn:
    """Train 40 deep copies of a model for five steps each, as in federated learning."""
    model = table_model(2000, 32)

    def turn() -> dict[str, float]:
        start = perf_counter()
        for _ in range(40):
            local = copy.deepcopy(model)
            train(local, optim.AdamW(local.parameters(), fused=fused), 5)
        return {"short-lived model: copy and five steps": (perf_counter() - start) / 40}

    return turn


def all_rows(fused: bool | None) -> Turn:
    """Train a table of 40,000 x 8 with a loss that looks up all rows, to score every item."""
    table = nn.Embedding(40_000, 8)
    optimizer = optim.AdamW(table.parameters(), fused=fused)

    def loss_of(pairs: Tensor) -> Tensor:
        scores = table(pairs[0]) @ table(torch.arange(len(table.weight))).T
        return functional.cross_entropy(scores, pairs[1])

    def turn() -> dict[str, float]:
        _, step = time_steps(optimizer, loss_of, torch.randint(40_000, (25, 2, 8)))
        return {"training step that looks up all rows": step}

    return turn


def memory_bytes(*fields: str) -> int:
    """Return the sum of the given fields of Linux's memory statistics for this process."""
    lines = Path("/proc/self/smaps_rollup").read_text().splitlines()
    return sum(1024 * int(line.split()[1]) for line in lines if line.partition(":")[0] in fields)


def summed_loss(fused: bool | None) -> Turn:
    """Measure memory after `total += loss` has kept the autograd graphs of 300 steps alive."""
    model = nn.Sequential(nn.EmbeddingBag(40_000, 8), nn.Linear(8, 1))
    optimizer = optim.AdamW(model.parameters(), fused=fused)

    def turn() -> dict[str, float]:
        total = 0
        for _ in range(300):
            optimizer.zero_grad()
            loss = model(torch.randint(40_000, (1024, 50))).square().mean()
            loss.backward()
            optimizer.step()
            total += loss
        return {"`total += loss` for 300 steps: resident": memory_bytes("Rss")}

    return turn


def kept_models(fused: bool | None) -> Turn:
    """Measure memory after four models of 49 MB have been trained and then used without their optimizers."""

    def turn() -> dict[str, float]:
        models = [trained_model(ROWS_OF_49_MB, 64, 4, fused) for _ in range(4)]
        gc.collect()
        with torch.no_grad():
            for model in models:
                for ids in torch.randint(ROWS_OF_49_MB, (20, 1024)):
                    model(ids)
        return {"four trained models predict: resident": memory_bytes("Rss")}

    return turn


def forked_workers(fused: bool | None) -> Turn:
    """Measure the private memory of forked workers that score all rows of a trained table of 49 MB."""
    model = table_model(ROWS_OF_49_MB, 64)
    optimizer = optim.AdamW(model.parameters(), fused=fused)
    context = multiprocessing.get_context("fork")
    answers = context.SimpleQueue()

    @torch.no_grad()
    def score() -> None:
        torch.set_num_threads(1)  # OpenMP's threads do not survive a fork.
        table = model[0]
        for user in torch.arange(10):
            (table.weight @ table(user)).topk(10)
        answers.put(memory_bytes("Private_Clean", "Private_Dirty"))

    def private_bytes_of_worker() -> int:
        worker = context.Process(target=score)
        worker.start()
        worker.join()
        if worker.exitcode:
            raise RuntimeError(f"expected the worker to end with status 0, got {worker.exitcode}")
        return answers.get()

    def turn() -> dict[str, float]:
        train(model, optimizer, 5)
        private = statistics.fmean(private_bytes_of_worker() for _ in range(2))
        return {"forked worker scores all items: private": private}

    return turn


def timed_with_peak(optimizer: optim.Optimizer, loss_of: Callable[[Tensor], Tensor], batches: Tensor) -> Turn:
    """Return a turn that trains on `batches`, and measures the time of a step and the peak memory so far."""

    def turn() -> dict[str, float]:
        _, step = time_steps(optimizer, loss_of, batches)
        peak_kib = int(Path("/proc/self/status").read_text().partition("VmHWM:")[2].split()[0])
        return {"seconds": step, "peak_bytes": 1024 * peak_kib}

    return turn


def three_lookups(make_optimizer: Callable[..., optim.Optimizer], num_rows: int, num_steps: int, _: object) -> Turn:
    """Train BPR on one table of width 32, with batches of 256. Each of its three lookups makes a dense gradient."""
    table = nn.Embedding(num_rows, 32)

    def loss_of(triples: Tensor) -> Tensor:
        users, positives, negatives = map(table, triples)
        return functional.softplus((users * (negatives - positives)).sum(1)).mean()

    return timed_with_peak(make_optimizer(table.parameters()), loss_of, torch.randint(num_rows, (num_steps, 3, 256)))


def no_table(fused: bool | None) -> Turn:
    """Train two linear layers with Adam. Each weight and the hidden activations take 4 MB."""
    model = perceptron(256, 4096, 256)
    optimizer = optim.Adam(model.parameters(), fused=fused)
    return timed_with_peak(optimizer, lambda x: functional.mse_loss(model(x), x), torch.randn(12, 256, 256))


_DECAYING_SGD = functools.partial(optim.SGD, lr=0.01, weight_decay=1e-4)
PROGRAMS = {
    program.__name__: program
    for program in (
        dlrm,
        small_table,
        lookups,
        row_products,
        copies,
        all_rows,
        summed_loss,
        kept_models,
        forked_workers,
        no_table,
    )
} | {
    "sgd_1": functools.partial(three_lookups, _DECAYING_SGD, 8200, 300),
    "sgd_5": functools.partial(three_lookups, _DECAYING_SGD, 40_000, 100),
    "sgd_40": functools.partial(three_lookups, _DECAYING_SGD, 312_500, 5),
    "sgd_300": functools.partial(three_lookups, _DECAYING_SGD, 2_343_750, 1),
    "rmsprop": functools.partial(three_lookups, optim.RMSprop, 40_000, 50),
}


def main() -> None:
    parser = argparse.ArgumentParser(prog="python -m benchmarks.overhead.programs", description=__doc__)
    parser.add_argument("case", choices=PROGRAMS)
    parser.add_argument("--tuned", action="store_true", help="use fused=True, and flush subnormal numbers")
    arguments = parser.parse_args()
    if arguments.tuned:
        tuning.flush_subnormals()
    torch.manual_seed(0)
    # With `fused=False` PyTorch would not choose its default implementation.
    serve(lambda: PROGRAMS[arguments.case](arguments.tuned or None))


if __name__ == "__main__":
    main()
