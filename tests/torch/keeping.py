"""Seeded random programs that keep `state_dict`s. Each runs on a model of ours and on a plain twin."""

import contextlib
import copy
import io
import random

import torch
from torch import nn

import gradquorum as gq
import gradquorum.torch as gqt

ROWS, DIM = 12, 3
IDS = torch.arange(ROWS)
WAYS_TO_KEEP = {
    "itself": lambda state: state,
    "detached": lambda state: {key: value.detach().cpu() for key, value in state.items()},
    "cloned": lambda state: {key: value.clone() for key, value in state.items()},
    "deepcopy": copy.deepcopy,
}


def make_model(kind="sparse", seed=0):
    """Return a table and a head. All kinds have the same values."""
    torch.manual_seed(seed)
    rows, head = torch.randn(ROWS, DIM, dtype=torch.float64), nn.Linear(DIM, 1, dtype=torch.float64)
    if kind == "keyed":
        return nn.Sequential(gqt.KeyedEmbedding.from_pretrained(IDS, rows, freeze=False), head)
    return nn.Sequential(nn.Embedding.from_pretrained(rows, freeze=False, sparse=kind == "sparse"), head)


def loss_of(model, ids):
    return model(ids).sin().sum()


def saved(state):
    """Return what a file of `state` holds. The file must open without gradquorum."""
    torch.save(state, file := io.BytesIO())
    assert b"gradquorum" not in file.getvalue()
    return torch.load(io.BytesIO(file.getvalue()))


def assert_same(state, plain):
    torch.testing.assert_close({key: state[key] for key in plain}, dict(plain))


def run_program(seed, model, twin, kept, step, twins_step, gathered=contextlib.nullcontext):
    """Run random actions on both models. `kept` has pairs of earlier dicts. Return how many uses have raised.

    Only a dict that would follow in PyTorch may raise, and only after the model has changed.
    """
    choose, num_raised = random.Random(seed).choice, 0
    fresh = set()
    kept = [(ours, plain, "itself") for ours, plain in kept]
    fresh.update(range(len(kept)))
    for _ in range(14):
        action = choose(["keep", "train", "save", "load", "edit"]) if kept else "keep"
        if action == "keep":
            way = choose(list(WAYS_TO_KEEP))
            with gathered():
                kept.append((WAYS_TO_KEEP[way](model.state_dict()), WAYS_TO_KEEP[way](twin.state_dict()), way))
            fresh.add(len(kept) - 1)
        elif action == "train":
            ids = torch.tensor([choose(range(ROWS)) for _ in range(3)])
            step(ids), twins_step(ids)
            fresh.clear()
        elif action == "edit":
            with gathered():
                for one in model, twin:
                    state = one.state_dict()
                    state["0.weight"].mul_(0.5)
                    one.load_state_dict(state)
            fresh.clear()
        else:
            ours, plain, way = kept[index := choose(range(len(kept)))]
            try:
                assert_same(saved(ours), plain)
                copy.deepcopy(ours)
            except gq.InvalidArgumentError as error:
                assert "outdated" in str(error) and way in ("itself", "detached") and index not in fresh
                num_raised += 1
                continue
            if action == "load":
                with gathered():
                    model.load_state_dict(ours), twin.load_state_dict(plain)
                fresh &= {index}
    with gathered():
        assert_same(saved(model.state_dict()), twin.state_dict())
    return num_raised


def stepper(model, optimizer):
    """Return a function that trains a model on some ids."""

    def step(ids):
        optimizer.zero_grad()
        loss_of(model, ids).backward()
        optimizer.step()

    return step


def pools_stepper(pool, optimizer):
    def step(ids):
        for _ in pool.backward(loss_of, [ids]):
            optimizer.step()

    return step
