"""Converts PyTorch optimizers for a `WorkerPool` on Ray."""

from __future__ import annotations

import sys
from collections.abc import Mapping
from typing import Any

import torch

from gradquorum.core.errors import InvalidArgumentError
from gradquorum.tables.optimizers import Adagrad, RowOptimizer
from gradquorum.torch.steps.kinds import row_stepper_of

DENSE_HINT = "to keep an nn.Embedding in this process instead, create it with sparse=False"
"""The workaround at the end of error messages about tables that the shards do not support."""


def row_optimizer(name: str, optimizer: Any, group: Mapping[str, Any]) -> RowOptimizer:
    """Return the row optimizer that is equivalent to `optimizer` with the current settings of `group`.

    Raises:
        InvalidArgumentError: the shards have no equivalent optimizer.
    """
    title, modules = type(optimizer).__name__, (torch.optim, sys.modules.get("gradquorum.torch.optim"))
    stepper = row_stepper_of(optimizer)
    if stepper is None or all(type(optimizer) is not getattr(module, title, None) for module in modules):
        raise InvalidArgumentError(
            f"optimizer: {name}: expected SGD, Adagrad, SparseAdam or RowWiseAdagrad from torch.optim or "
            f"gq.torch.optim for a table on the shards, got {type(optimizer).__module__}.{title}; use a separate "
            f"optimizer for the table, and pass the pool a list of both; {DENSE_HINT}"
        )
    kind = type(stepper.rule)
    # The steppers handle these two options outside the kernels.
    outside = [option for option in ("lr_decay", "maximize") if group.get(option)]
    for option in *stepper.unsupported_in(optimizer, group), *outside:
        if option != "fused":  # It does not change the result.
            raise InvalidArgumentError(
                f"optimizer: {name}: expected no {option} for a table on the shards, got {group[option]!r}; put the "
                f"table in a parameter group without it; {DENSE_HINT}"
            )
    # An optimizer ignores a key that is not among its options, such as `weight_decay` in PyTorch's SparseAdam.
    known = [option for option in kind.__struct_fields__ if option in optimizer.defaults]
    options = {option: group[option] for option in known if group.get(option) is not None}
    if kind is Adagrad:  # PyTorch ignores the parameter group's value for this option.
        options["initial_accumulator_value"] = optimizer.defaults["initial_accumulator_value"]
    numbers: dict[str, Any] = {
        option: tuple(map(float, value)) if option == "betas" else float(value) for option, value in options.items()
    }
    return kind(**numbers)
