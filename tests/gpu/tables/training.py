"""A small model with a table, and the ways in which a program trains it."""

import contextlib

import torch
from torch import nn

import gradquorum.torch as gqt
from tests.gpu.support import zipf_ids

ROWS, DIM = 256, 8
WAYS = "sparsify", "enable"


def new_model(device, *, rows=ROWS, dtype=torch.float32, **options):
    torch.manual_seed(0)
    layers = nn.Embedding(rows, DIM, **options), nn.Linear(DIM, 4), nn.Tanh(), nn.Linear(4, 1)
    return nn.Sequential(*layers).to(device, dtype)


@contextlib.contextmanager
def optimizers_for(model, way):
    """Yield the module that has the optimizers of one way: "sparsify", "enable", or "plain" without gradquorum."""
    if way == "sparsify":
        gqt.sparsify(model)
    with gqt.enable(quiet=True) if way == "enable" else contextlib.nullcontext():
        yield gqt.optim if way == "sparsify" else torch.optim


def batch(number, model, size=24):
    return zipf_ids(size, ROWS, torch.Generator().manual_seed(number)).to(model[0].weight.device)


def loss_of(model, ids):
    return (model(ids).squeeze(-1) - ids % 2).square().mean()


def train(model, optimizer, steps=range(5), before_step=lambda: None):
    for number in steps:
        optimizer.zero_grad()
        loss_of(model, batch(number, model)).backward()
        before_step()
        optimizer.step()


def values(model):
    return [one.detach().to("cpu", copy=True) for one in model.parameters()]


def report():
    """Return the report of the one table, and start a new one."""
    [table] = gqt.explain(clear=True).tables
    return table


def assert_like_pytorch(program, way, num_sparse, tolerance=1e-5):
    """Check that `program(way)` returns what it does without gradquorum, after at least so many sparse updates."""
    expected = program("plain")
    gqt.explain(clear=True)
    torch.testing.assert_close(program(way), expected, rtol=tolerance, atol=tolerance)
    tables = gqt.explain(clear=True).tables
    assert sum(table.num_quick_steps for table in tables) >= num_sparse, tables


def is_deferring(model):
    table = model[0].weight.deferred.table
    return table is not None and table.num_steps > 0
