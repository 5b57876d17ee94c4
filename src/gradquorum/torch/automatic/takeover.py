"""A step of PyTorch's optimizers under `enable`. Whatever we would refuse, or gain nothing on, is PyTorch's."""

from __future__ import annotations

import inspect
import weakref
from collections.abc import Callable, Sequence

import numpy as np
import torch
from torch import Tensor, nn
from torch.optim import Optimizer

from gradquorum.core.errors import InvalidArgumentError
from gradquorum.torch import _compat
from gradquorum.torch.automatic.adoption import AdoptedTables
from gradquorum.torch.automatic.claims import Claims
from gradquorum.torch.automatic.finding import find_tables
from gradquorum.torch.automatic.pauses import Pauses
from gradquorum.torch.patches import Function, Patches
from gradquorum.torch.report import ledger
from gradquorum.torch.steps.adam import AdamStepper
from gradquorum.torch.steps.arrays import is_covered
from gradquorum.torch.steps.rows import AdagradStepper, SGDStepper, SparseAdamStepper
from gradquorum.torch.steps.stepper import AbstractStepper, Group, with_groups
from gradquorum.torch.weights.sparsified import SparsifiedWeight

Table = tuple[Group, Tensor, str]
"""A table with its group and its name."""

_STEPPERS: dict[str, type[AbstractStepper]] = {
    "Adam": AdamStepper,
    "AdamW": AdamStepper,
    "Adagrad": AdagradStepper,
    "SGD": SGDStepper,
    "SparseAdam": SparseAdamStepper,
}
_TAKES_SPARSE = {"Adam": False, "AdamW": False, "SparseAdam": True}
"""These take gradients of one layout only. PyTorch is left to refuse the other."""


class Takeover:
    """Finds the tables with at least `min_size` numbers, and steps the optimizers that have one."""

    def __init__(self, patches: Patches, min_size: int, *, defers: bool) -> None:
        self._min_size = min_size
        self._adopted = AdoptedTables(patches, defers)
        self._claims = Claims()
        self._pauses: weakref.WeakKeyDictionary[Optimizer, Pauses] = weakref.WeakKeyDictionary()
        self._names: weakref.WeakKeyDictionary[Optimizer, dict[int, str | None]] = weakref.WeakKeyDictionary()
        """For each optimizer, what `find_tables` has said of its parameters."""

    @torch.compiler.disable  # type: ignore[untyped-decorator]
    def step(
        self, kind: type[Optimizer], original: Function, optimizer: Optimizer, closure: Callable[[], object] | None
    ) -> object:
        """Do what ``original(optimizer, closure)`` does, which is the undecorated step of the class `kind`."""
        if not _steps_like(kind, optimizer) or _compat.is_transformed():
            return original(optimizer, closure)
        loss = None
        if closure is not None:
            with torch.enable_grad():
                loss = closure()
        stepper = _STEPPERS[kind.__name__](optimizer, lambda groups: original(with_groups(kind, optimizer, groups)))
        if not self._with_tables(stepper, lambda tables: self._try_step(kind.__name__, stepper, tables)):
            original(optimizer)
        return loss

    def _try_step(self, kind: str, stepper: AbstractStepper, tables: list[Table]) -> bool:
        """Make our step, or return False to leave all of it to PyTorch."""
        groups = stepper.optimizer.param_groups
        if not tables or not _has_right_layouts(kind, groups) or not self._take_all(stepper, tables):
            return False
        if kind == "SparseAdam":  # Only our class has this option.
            groups = [{**group, "weight_decay": 0} for group in groups]
        try:
            actions = stepper.prepare(groups)
        except InvalidArgumentError:
            return False
        for action in actions:
            action()
        return True

    def take_tables(self, stepper: AbstractStepper) -> None:
        """Make the tables of one of our own optimizers ready for its step."""
        self._with_tables(stepper, lambda tables: self._take_all(stepper, tables))

    def _with_tables(self, stepper: AbstractStepper, use: Callable[[list[Table]], bool]) -> bool:
        tables = self._tables(stepper.optimizer)
        return self._claims.run(stepper.optimizer, [weight for _, weight, _ in tables], lambda: use(tables))

    def _take_all(self, stepper: AbstractStepper, tables: list[Table]) -> bool:
        """Make tables ready for a step. Return whether our step gains on one."""
        gains = [self._take(stepper, *table) for table in tables]
        return any(gains)

    def _tables(self, optimizer: Optimizer) -> list[Table]:
        """Return the tables that are sparsified or have a gradient."""
        tables: list[Table] = []
        plain = []
        for group in optimizer.param_groups:
            for one in group["params"]:
                if type(one) is SparsifiedWeight:
                    tables.append((group, one, one.policy.name))
                elif type(one) in (nn.Parameter, Tensor) and one.ndim == 2 and one.numel() >= self._min_size:
                    plain.append((group, one))
        known = self._names.get(optimizer, {})
        names = self._names[optimizer] = {id(one): known[id(one)] for _, one in plain if id(one) in known}
        if new := [one for _, one in plain if id(one) not in names and is_covered(one, [])]:
            names.update(find_tables(new))
        for group, one in plain:
            if (name := names.get(id(one))) is not None and one.grad is not None:
                tables.append((group, one, name or _name_by_place(optimizer, one)))
        return tables

    def _take(self, stepper: AbstractStepper, group: Group, weight: Tensor, name: str) -> bool:
        """Sparsify a table if that helps, or else count its step. Return whether our step gains on it."""
        pauses = self._pauses.get(stepper.optimizer) or self._pauses.setdefault(stepper.optimizer, Pauses())
        if type(weight) is SparsifiedWeight and pauses.begins(weight):
            self._adopted.release(weight)
        if type(weight) is SparsifiedWeight:
            return True
        obstacle = stepper.why_uncovered(group)
        if obstacle is None and not is_covered(weight, []):
            obstacle = "its dtype, its device or its layout needs PyTorch's own code"
        grad = weight.grad
        why_plain = obstacle or pauses.why_paused(weight) or self._claims.why_stay_plain(weight)
        if obstacle is None and grad is not None and grad.is_sparse and not isinstance(stepper, AdamStepper):
            ledger.count_quick_step(name, weight.shape, _count_distinct(grad))
        elif reason := why_plain or self._adopted.adopt(weight, name):
            ledger.count_slow_step(name, weight.shape, reason)
        return obstacle is None


def _steps_like(kind: type[Optimizer], optimizer: Optimizer) -> bool:
    """Tell whether a subclass leaves alone what the step builds on. Ours get here with what they leave to PyTorch."""
    subclass = type(optimizer)
    if hasattr(subclass, "_stepper_class") or "param_groups" not in vars(optimizer) or subclass.__hash__ is None:
        return False
    own, inherited = (getattr(one, _compat.GROUP_METHOD, kind.step) for one in (subclass, kind))
    return own is inherited or inspect.unwrap(own) is inspect.unwrap(inherited)  # The compiler wraps it in each class.


def _has_right_layouts(kind: str, groups: Sequence[Group]) -> bool:
    if kind not in _TAKES_SPARSE:
        return True
    grads = (one.grad for group in groups for one in group["params"])
    return all(grad is None or grad.is_sparse is _TAKES_SPARSE[kind] for grad in grads)


def _name_by_place(optimizer: Optimizer, weight: Tensor) -> str:
    ids = [id(one) for group in optimizer.param_groups for one in group["params"]]
    return f"parameter {ids.index(id(weight))}"


def _count_distinct(grad: Tensor) -> int:
    ids = np.sort(grad._indices().numpy()[0])
    return len(ids) - int(np.count_nonzero(ids[1:] == ids[:-1]))
