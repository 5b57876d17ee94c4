"""What kind an optimizer is, and its state for a table as columns. The stepper classes describe the kinds."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

import numpy as np
import torch
from numpy.typing import NDArray
from torch.optim import Optimizer
from torch.optim.adagrad import Adagrad
from torch.optim.adam import Adam
from torch.optim.adamw import AdamW
from torch.optim.sgd import SGD
from torch.optim.sparse_adam import SparseAdam

from gradquorum.core.errors import InvalidArgumentError
from gradquorum.tables import optimizers
from gradquorum.tables.optimizers import RowOptimizer
from gradquorum.torch.steps.adam import AdamStepper
from gradquorum.torch.steps.rows import AbstractRowStepper, AdagradStepper, SGDStepper, SparseAdamStepper
from gradquorum.torch.steps.stepper import AbstractStepper

STEPPERS: dict[type[Optimizer], type[AbstractStepper]] = {
    Adam: AdamStepper,
    AdamW: AdamStepper,
    Adagrad: AdagradStepper,
    SGD: SGDStepper,
    SparseAdam: SparseAdamStepper,
}
"""The stepper for each optimizer of PyTorch that has one."""


def row_stepper_of(optimizer: Optimizer) -> type[AbstractRowStepper] | None:
    """Return the stepper of a row optimizer, which may be ours, PyTorch's or a subclass. Return None for any other."""
    inherited = next((STEPPERS[kind] for kind in type(optimizer).__mro__ if kind in STEPPERS), None)
    stepper: type[AbstractStepper] | None = getattr(type(optimizer), "_stepper_class", inherited)
    if stepper is None or not issubclass(stepper, AbstractRowStepper):
        return None
    return stepper


def group_of(optimizer: Any, weight: Any) -> dict[str, Any] | None:
    """Return the parameter group that contains a weight, or None."""
    return next((group for group in optimizer.param_groups if any(one is weight for one in group["params"])), None)


def state_rule(optimizer: Optimizer, group: Mapping[str, Any]) -> RowOptimizer | None:
    """Return a row optimizer that keeps the same kinds of state as `optimizer`, or None if there is none."""
    stepper = row_stepper_of(optimizer)
    if stepper is None or (stepper is SGDStepper and group["momentum"]):
        return None
    return stepper.state_rule(optimizer)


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
    if isinstance(rule, optimizers.Adagrad):
        return {"step": torch.tensor(float(num_updates), device="cpu"), **state}
    if not num_updates:
        return {}
    return {"step": num_updates, **state} if counts_steps(rule) else state


def counts_steps(rule: RowOptimizer) -> bool:
    """Return whether PyTorch's state for this rule has the entry `step`."""
    return rule.kind in (optimizers.Adagrad.kind, optimizers.SparseAdam.kind)
