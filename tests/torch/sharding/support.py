"""Runs test functions on several ranks, and has the model that they train."""

import contextlib
import copy
import functools
import gc
import importlib
import multiprocessing
from concurrent.futures import ProcessPoolExecutor

import pytest
import torch
import torch.distributed as dist
from torch import nn

import gradquorum as gq
import gradquorum.torch as gqt
from tests.torch.ddp.forked_ranks import ForkedRanks
from tests.torch.ddp.ranks import configure_process

ROWS, DIM = 1001, 4


def on_ranks(test):
    """Make a test run on each of three ranks. Its arguments must be picklable."""

    @functools.wraps(test)
    def run(**arguments):
        call_on_ranks(3, test, **arguments)

    return run


def call_on_ranks(num_ranks, function, **arguments):
    """Call a module's function on each rank, and return the results by rank."""
    return launcher().submit(_launch, num_ranks, function.__module__, function.__name__, arguments).result()


@functools.cache
def launcher():
    """Return the process that forks the ranks. This process must not, because it has threads."""
    return ProcessPoolExecutor(1, multiprocessing.get_context("spawn"))


@functools.cache
def _ranks(num_ranks):
    configure_process()
    for name in "optim", *gqt.__all__:  # Otherwise each new rank would import these.
        getattr(gqt, name)
    gc.freeze()
    return ForkedRanks(num_ranks)


def _launch(num_ranks, *arguments):
    return _ranks(num_ranks).call(_call, *arguments)


def _call(module, name, arguments):
    function = getattr(importlib.import_module(module), name)
    torch.manual_seed(dist.get_rank())
    gqt.explain(clear=True)
    try:
        return getattr(function, "__wrapped__", function)(**arguments)
    except pytest.fail.Exception as failure:
        raise AssertionError(str(failure)) from failure
    finally:
        gc.collect()  # This closes the connections of the test's wrappers.


class Model(nn.Module):
    """Two large tables of a `kind` ("dense", "sparse" or "keyed"), a small table and a head."""

    def __init__(self, kind="dense", device="cpu", mode="mean"):
        super().__init__()
        options = {"padding_idx": 0, "device": device, "dtype": torch.float64}
        if kind == "keyed":
            self.table = gqt.KeyedEmbedding(DIM, **options)
            self.bag = gqt.KeyedEmbeddingBag(DIM, mode=mode, admit_after=2, evict_after=3, **options)
        else:
            self.table = nn.Embedding(ROWS, DIM, sparse=kind == "sparse", **options)
            self.bag = nn.EmbeddingBag(ROWS, DIM, mode=mode, sparse=kind == "sparse", **options)
        self.small = nn.Embedding(5, DIM, dtype=torch.float64)
        self.head = nn.Linear(DIM, 1, dtype=torch.float64)

    def forward(self, ids):
        rows = self.table(ids[:, 0]) * self.bag(ids) + self.table(ids[:, 1]) + self.small(ids[:, 0] % 5)
        return self.head(rows).sin().sum()


def batch(step, rank=None):
    """Return ids that overlap between ranks and steps, and include padding. Some batches are empty."""
    rank = dist.get_rank() if rank is None else rank
    generator = torch.Generator().manual_seed(10 * step + rank)
    return torch.randint(21, ((step + rank) % 5, 2), generator=generator) * 50


def from_rank_0(thing):
    things = [copy.deepcopy(thing)]
    dist.broadcast_object_list(things)
    return things[0]


def wrap(model=None, **options):
    return gqt.DistributedDataParallel(model or Model(), **{"shard_tables": True} | options)


def wrap_with_twin(model, **options):
    """Return a sharded wrapper, and a plain copy of rank 0's model."""
    twin = from_rank_0(model)
    return wrap(model, **options), twin


def backward(model, step, fetches=False):
    """Run a wrapper on this rank's batch, or a plain model on the batches of all ranks."""
    if not isinstance(model, gqt.DistributedDataParallel):
        size = dist.get_world_size()
        (sum(model(batch(step, rank)) for rank in range(size)) / size).backward()
        return
    ids, inner = batch(step), model.module
    with gqt.fetch(model, {inner.table: ids, inner.bag: ids}) if fetches else contextlib.nullcontext():
        model(ids).backward()


def train(model, optimizer, steps=range(6), fetches=False):
    for step in steps:
        optimizer.zero_grad(set_to_none=step % 3 > 0)
        backward(model, step, fetches)
        optimizer.step()


def assert_same_model(wrapper, twin):
    with wrapper.gathered():
        torch.testing.assert_close(wrapper.module.state_dict(), twin.state_dict())


def rejects(match):
    return pytest.raises(gq.InvalidArgumentError, match=match)
