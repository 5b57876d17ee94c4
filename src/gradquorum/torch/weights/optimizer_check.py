"""Lets a table reject a PyTorch optimizer, or warn of it, before the step has changed any parameter."""

from __future__ import annotations

import functools
import weakref
from typing import Any

import torch
from torch.optim import Optimizer
from torch.optim.optimizer import register_optimizer_step_pre_hook

from gradquorum.torch import _compat
from gradquorum.torch.report import ledger
from gradquorum.torch.weights.base import MemberWeight


@functools.cache
def watch_optimizers() -> None:
    """Run `check_optimizer` before each step of any optimizer."""
    register_optimizer_step_pre_hook(check_optimizer)


def check_optimizer(optimizer: Optimizer, *_: object) -> None:
    """If PyTorch's code will run this optimizer's step, call `check_pytorchs_optimizer` of each table that has it."""
    kind = type(optimizer)
    if torch.compiler.is_compiling() or hasattr(kind, "_stepper_class"):
        return
    base = next(one for one in kind.__mro__ if one.__module__.startswith("torch.optim."))
    if not (tables := _tables_of(optimizer)):
        return
    if not ledger.counts:
        name = f"{kind.__module__}.{kind.__qualname__}"
        ledger.why_no_table = f"the optimizer is {name}; use one from gradquorum.torch.optim"
    if base is Optimizer:
        return
    if kind is base or not hasattr(base, _compat.GROUP_METHOD):
        for table in tables:
            if kind is base or table.grad is not None:
                table.check_pytorchs_optimizer(base.__name__)
    elif any(isinstance(table, MemberWeight) for table in tables):
        # A subclass may update such a table itself. So wait until PyTorch's step collects its first gradients.
        vars(optimizer)[_compat.GROUP_METHOD] = functools.partial(_check_late, weakref.ref(optimizer), base.__name__)


def _tables_of(optimizer: Optimizer) -> list[Any]:
    parameters = (one for group in optimizer.param_groups for one in group["params"])
    return [one for one in parameters if hasattr(type(one), "check_pytorchs_optimizer") and one.requires_grad]


def _check_late(reference: weakref.ref[Optimizer], name: str, *args: object, **kwargs: object) -> object:
    optimizer = reference()
    assert optimizer is not None
    vars(optimizer).pop(_compat.GROUP_METHOD, None)
    for table in _tables_of(optimizer):
        if table.grad is not None:
            table.check_pytorchs_optimizer(name)
    return getattr(optimizer, _compat.GROUP_METHOD)(*args, **kwargs)
