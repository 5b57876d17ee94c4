"""The valid and invalid options from PyTorch's own optimizer tests, each applied to an embedding table."""

import copy
import functools
import itertools
import sys
import types
import unittest

import torch

from tests.torch.abilities import adagrad_steps_added_groups
from tests.torch.automatic.unedited import Training, program

NAMES = "Adam", "AdamW", "Adagrad", "SGD", "SparseAdam"


def info_of(name):
    # PyTorch's test helpers import this package only for a base class, which `optim_db` does not use.
    sys.modules.setdefault("expecttest", types.SimpleNamespace(TestCase=unittest.TestCase))
    from torch.testing._internal.common_optimizers import optim_db

    return next(info for info in optim_db if info.optim_cls.__name__ == name)


def outcome(kind, options, is_sparse, parameters=None):
    """Train, and return the optimizer state and the weight. On an error, its encoded text replaces the state."""
    run = Training()
    run.model = run.table.double()
    run.table.sparse = is_sparse
    try:
        run.optimizer = kind(run.table.parameters() if parameters is None else parameters, **copy.deepcopy(options))
        if parameters is not None:
            run.optimizer.add_param_group({"params": run.table.weight})
            if kind is torch.optim.Adagrad and not adagrad_steps_added_groups():
                run.optimizer.state.update(kind([run.table.weight]).state)  # Otherwise, step raises KeyError.
        run.train()
    except Exception as error:
        return torch.tensor([*repr(error).encode()]), run.table.weight
    return run.optimizer.state_dict()["state"], run.table.weight


def valid_inputs(name, run):
    info = info_of(name)
    ways = [{}, *({way: True} for way in info.supported_impls)]
    cases = itertools.product(info.optim_inputs_func(device="cpu"), ways, [False, True])
    return {
        f"{one.desc}, {way}, {is_sparse=}": outcome(info.optim_cls, one.kwargs | way, is_sparse)
        for one, way, is_sparse in cases
    }


def invalid_inputs(name, run):
    info = info_of(name)
    cases = [one.optimizer_error_input for one in info.optim_error_inputs_func(device="cpu", dtype=torch.float32)]
    return {one.desc: outcome(info.optim_cls, one.kwargs, name == "SparseAdam", one.params) for one in cases}


for name in NAMES:
    program(functools.partial(valid_inputs, name), name=f"valid_inputs_{name}")
    program(functools.partial(invalid_inputs, name), name=f"invalid_inputs_{name}", is_declined=True)
