"""Whole training steps with tables on a GPU, in one unmodified program with and without `gradquorum run`.

The model averages 16 rows for each example, and has two dense layers. Its ids follow Zipf's law. A time is the mean of
consecutive steps after a warm-up. For deferred Adam these are 1,100, so they include the passes over the whole table.
"""

import contextlib
import gc
import os
import time
from typing import NamedTuple

import torch
from torch import nn

import gradquorum.torch as gqt
from benchmarks.gpu.timing import synchronize

IDS_PER_EXAMPLE, NUM_BATCHES, WARM_UP, STEPS_AT_ONCE = 16, 100, 10, 20


class Size(NamedTuple):
    rows: int
    width: int
    num_ids: int
    num_tables: int = 1

    def __str__(self):
        tables = f"{self.num_tables} x " if self.num_tables > 1 else ""
        return f"{tables}{self.rows / 1e6:g} M x {self.width:,}, {self.num_ids:,} ids"


class Recipe(NamedTuple):
    name: str
    kind: type
    options: dict
    is_sparse: bool = False


FUSED = Recipe("AdamW(fused=True)", torch.optim.AdamW, {"fused": True})
ADAMW = Recipe("AdamW", torch.optim.AdamW, {})
SGD = Recipe("SGD", torch.optim.SGD, {})
ADAGRAD = Recipe("Adagrad", torch.optim.Adagrad, {})
SPARSE_ADAM = Recipe("SparseAdam", torch.optim.SparseAdam, {}, is_sparse=True)
SPARSE_ADAGRAD = Recipe("Adagrad, sparse=True", torch.optim.Adagrad, {}, is_sparse=True)

MEDIUM, LARGE = Size(10_000_000, 64, 65_536), Size(40_000_000, 128, 262_144)
CASES = [
    *((MEDIUM, recipe) for recipe in (FUSED, ADAMW, SGD, ADAGRAD, SPARSE_ADAM, SPARSE_ADAGRAD)),
    *((LARGE, recipe) for recipe in (FUSED, SPARSE_ADAM)),
    *((Size(rows, 64, 4096), FUSED) for rows in (100_000, 1_000_000, 2_200_000)),
    (Size(262_144, 2048, 16_384), FUSED),
    (Size(3_000_000, 50, 16_384, num_tables=8), FUSED),
]


class Result(NamedTuple):
    seconds: float
    peak_tables: float
    """The peak of the GPU's memory after the warm-up, in sizes of the tables."""


def draw_batches(size, device):
    shape = NUM_BATCHES, size.num_ids // IDS_PER_EXAMPLE, IDS_PER_EXAMPLE
    ranks = (size.rows ** torch.rand(shape, dtype=torch.float64, device=device)).long() - 1
    return (ranks * 2654435761 % size.rows).unbind()


def program(size, recipe, device, table_device):
    """Return a function that takes the next step."""
    torch.manual_seed(0)
    options = {"sparse": recipe.is_sparse, "device": table_device}
    tables = nn.ModuleList(nn.Embedding(size.rows, size.width, **options) for _ in range(size.num_tables))
    head = nn.Sequential(nn.Linear(size.width * size.num_tables, 256), nn.Tanh(), nn.Linear(256, 1)).to(device)
    if recipe.is_sparse:
        optimizers = [recipe.kind(tables.parameters()), torch.optim.AdamW(head.parameters(), fused=True)]
    else:
        optimizers = [recipe.kind([*tables.parameters(), *head.parameters()], **recipe.options)]
    batches, labels = draw_batches(size, table_device), torch.rand(size.num_ids // IDS_PER_EXAMPLE, device=device)

    def step(number):
        ids = batches[number % NUM_BATCHES]
        features = torch.cat([table(ids).mean(1) for table in tables], 1).to(device)
        nn.functional.mse_loss(head(features)[:, 0], labels).backward()
        for optimizer in optimizers:
            optimizer.step()
            optimizer.zero_grad()

    return step


def measure(size, recipe, device, *, is_ours, min_steps, table_device=None):
    gc.collect()
    torch.cuda.empty_cache()
    with gqt.enable(quiet=True) if is_ours else contextlib.nullcontext():
        step = program(size, recipe, device, table_device or device)
        for number in range(min(WARM_UP, min_steps)):
            step(number)
        synchronize(device)
        if device.type == "cuda":
            torch.cuda.reset_peak_memory_stats()
        start, count = time.perf_counter(), 0
        while count < min_steps or (min_steps > STEPS_AT_ONCE and time.perf_counter() - start < 0.3):
            for number in range(count, count + min(STEPS_AT_ONCE, min_steps)):
                step(number)
            synchronize(device)
            count = number + 1
        seconds = (time.perf_counter() - start) / count
        peak_bytes = torch.cuda.max_memory_allocated() if device.type == "cuda" else 0
    return Result(seconds, peak_bytes / (4 * size.rows * size.width * size.num_tables))


def compare(size, recipe, device, is_tiny, table_device=None):
    """Return one row of the table."""
    theirs = measure(size, recipe, device, is_ours=False, min_steps=2 if is_tiny else 21)
    min_steps = 2 if is_tiny else 1100 if recipe.kind is torch.optim.AdamW and not table_device else 200
    ours = measure(size, recipe, device, is_ours=True, min_steps=min_steps, table_device=table_device)
    cells = [f"{size}{', ours on the host' if table_device else ''}", recipe.name]
    cells += [f"{theirs.seconds * 1e3:.2f}", f"{ours.seconds * 1e3:.2f}", f"{theirs.seconds / ours.seconds:.2f}"]
    return f"| {' | '.join([*cells, f'{theirs.peak_tables:.2f}', f'{ours.peak_tables:.2f}'])} |"


def fits(size, device):
    """Return whether PyTorch's own optimizers have room for a size."""
    return 5.5 * 4 * size.rows * size.width * size.num_tables < torch.cuda.mem_get_info(device)[1]


def run(device, is_tiny):
    os.environ["GRADQUORUM_GPU"] = "1"
    print("Milliseconds for a step, and the peak of the GPU's memory in sizes of the tables.\n")
    header = ["tables", "optimizer", "PyTorch", "ours", "speedup", "PyTorch's memory", "our memory"]
    print(f"| {' | '.join(header)} |\n|---|---|{'--:|' * (len(header) - 2)}")
    tiny = Size(5000, 8, 32)
    for size, recipe in [(tiny, FUSED), (tiny, SPARSE_ADAM)] if is_tiny else CASES:
        if is_tiny or fits(size, device):
            print(compare(size, recipe, device, is_tiny), flush=True)
    if is_tiny or fits(MEDIUM, device):
        print(compare(tiny if is_tiny else MEDIUM, ADAMW, device, is_tiny, torch.device("cpu")), flush=True)
