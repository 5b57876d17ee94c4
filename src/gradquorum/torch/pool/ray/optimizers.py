"""Converts PyTorch optimizers and their state for a `WorkerPool` on Ray."""

from __future__ import annotations

import sys
from collections.abc import Mapping
from typing import Any

import numpy as np
import torch
from numpy.typing import NDArray

from gradquorum.core.errors import InvalidArgumentError
from gradquorum.tables.optimizers import SGD, Adagrad, RowOptimizer, RowWiseAdagrad, SparseAdam

_KINDS = {kind.kind: kind for kind in (SGD, Adagrad, SparseAdam, RowWiseAdagrad)}
"""The row optimizer classes, by the name of the equivalent class in `torch.optim` or `gradquorum.torch.optim`."""
_UNSUPPORTED_OPTIONS = ("momentum", "lr_decay", "maximize", "differentiable")
"""Optimizer options that the shards do not support."""
_WITH_COUPLED_DECAY = (SGD, Adagrad)
"""In PyTorch, the weight decay of these optimizers changes all rows in every step. The shards cannot do that."""
DENSE_HINT = "to keep an nn.Embedding in this process instead, create it with sparse=False"
"""The workaround at the end of error messages about tables that the shards do not support."""


def group_of(optimizer: Any, weight: Any) -> dict[str, Any] | None:
    """Return the parameter group that contains a weight, or None."""
    return next((group for group in optimizer.param_groups if any(one is weight for one in group["params"])), None)


def row_optimizer(name: str, optimizer: Any, group: Mapping[str, Any]) -> RowOptimizer:
    """Return the row optimizer that is equivalent to `optimizer` with the current settings of `group`.

    Raises:
        InvalidArgumentError: the shards have no equivalent optimizer.
    """
    title, modules = type(optimizer).__name__, (torch.optim, sys.modules.get("gradquorum.torch.optim"))
    if title not in _KINDS or all(type(optimizer) is not getattr(module, title, None) for module in modules):
        raise InvalidArgumentError(
            f"optimizer: {name}: expected SGD, Adagrad, SparseAdam or RowWiseAdagrad from torch.optim or "
            f"gq.torch.optim for a table on the shards, got {type(optimizer).__module__}.{title}; use a separate "
            f"optimizer for the table, and pass the pool a list of both; {DENSE_HINT}"
        )
    kind = _KINDS[title]
    for option in (*_UNSUPPORTED_OPTIONS, "weight_decay") if kind in _WITH_COUPLED_DECAY else _UNSUPPORTED_OPTIONS:
        if group.get(option):
            raise InvalidArgumentError(
                f"optimizer: {name}: expected no {option} for a table on the shards, got {group[option]!r}; put the "
                f"table in a parameter group without it; {DENSE_HINT}"
            )
    options = {option: group[option] for option in kind.__struct_fields__ if option in group}
    if kind is Adagrad:  # PyTorch ignores the parameter group's value for this option.
        options["initial_accumulator_value"] = optimizer.defaults["initial_accumulator_value"]
    numbers: dict[str, Any] = {
        option: tuple(map(float, value)) if option == "betas" else float(value) for option, value in options.items()
    }
    return kind(**numbers)


def state_rule(optimizer: torch.optim.Optimizer, group: Mapping[str, Any]) -> RowOptimizer | None:
    """Return a row optimizer that keeps the same kinds of state as `optimizer`, or None if there is none."""
    if isinstance(optimizer, torch.optim.Adagrad):
        return Adagrad(initial_accumulator_value=optimizer.defaults["initial_accumulator_value"])
    if isinstance(optimizer, torch.optim.SparseAdam):
        return SparseAdam()
    if isinstance(optimizer, torch.optim.SGD) and not group["momentum"]:
        return SGD()
    ours = sys.modules.get("gradquorum.torch.optim")
    if ours is not None and isinstance(optimizer, ours.RowWiseAdagrad):
        return RowWiseAdagrad()
    return None


def columns_of(name: str, weight: Any, state: Mapping[str, Any], rule: RowOptimizer) -> dict[str, NDArray[Any]]:
    """Return zero-copy matrix views of a weight and of its optimizer state, by column name.

    Raises:
        InvalidArgumentError: the state's shape does not match the weight.
    """
    rows = weight.detach().numpy()
    shape = rows.shape[:1] if rule.is_rowwise else rows.shape
    columns = {"rows": rows}
    for column in rule.state_names:
        first = np.broadcast_to(np.array(rule.initial_state, rows.dtype), shape)  # The state before any update.
        values = state[column].detach().numpy() if column in state else first
        if values.shape != shape:
            raise InvalidArgumentError(
                f"optimizer: {name}: expected a state of shape {list(shape)}, got {list(values.shape)}"
            )
        columns[column] = values[:, None] if rule.is_rowwise else values
    return columns


def num_updates_of(state: Mapping[str, Any]) -> int:
    """Return the number of updates that an optimizer state records in its `step` entry.

    Some optimizers do not count their updates. For those, return 1 if there is any state, and 0 otherwise.
    """
    return int(state.get("step", bool(state)))


def state_of(columns: Mapping[str, NDArray[Any]], num_updates: int, rule: RowOptimizer) -> dict[str, Any]:
    """Return the state that PyTorch's optimizer would have for a table, as zero-copy views of its columns."""
    state = {
        name: torch.from_numpy(columns[name][:, 0] if rule.is_rowwise else columns[name]) for name in rule.state_names
    }
    if isinstance(rule, Adagrad):
        return {"step": torch.tensor(float(num_updates), device="cpu"), **state}
    if not num_updates:
        return {}
    return {"step": num_updates, **state} if isinstance(rule, SparseAdam) else state
