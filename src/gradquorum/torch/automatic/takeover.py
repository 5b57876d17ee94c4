"""The step of PyTorch's optimizers under `enable`: it finds the tables, sparsifies them, and runs our kernels.

If a stepper does not support a table or cannot speed it up, PyTorch updates that table.
"""

from __future__ import annotations

import functools
import inspect
from collections.abc import Callable, Sequence

import torch
import torch.distributed as dist
from torch import Tensor
from torch.optim import Optimizer

from gradquorum.core.errors import InvalidArgumentError
from gradquorum.torch import _compat
from gradquorum.torch.automatic.adoption import IS_PRECOMPILED, AdoptedTables
from gradquorum.torch.automatic.claims import Claims
from gradquorum.torch.automatic.matrices import Matrices
from gradquorum.torch.automatic.tables import Entry, Tables
from gradquorum.torch.ddp.agreement import needs_pytorchs_update
from gradquorum.torch.kernels.devices import is_on_gpu
from gradquorum.torch.nn.sparsify import is_small
from gradquorum.torch.patches import Function, Patches
from gradquorum.torch.report import TOUCHES_MOST, Streak
from gradquorum.torch.steps.adam import AdamStepper
from gradquorum.torch.steps.arrays import is_supported, why_unfit
from gradquorum.torch.steps.kinds import STEPPERS
from gradquorum.torch.steps.rows import SGDStepper, SparseAdamStepper
from gradquorum.torch.steps.stepper import AbstractStepper, Group, why_not_on_gpu, with_groups
from gradquorum.torch.tensors import for_numpy
from gradquorum.torch.weights.gradients import has_rows
from gradquorum.torch.weights.sparsified.compiling import needs_plain_tables
from gradquorum.torch.weights.sparsified.weight import HAS_PENALTY, SparsifiedWeight, why_dense

_FEW_ROWS = 1024
"""If a sparse gradient has fewer rows than this, PyTorch's SGD takes less time than our Python overhead alone."""

_SMALL = "it is too small for sparse updates to pay off"


class Takeover:
    """Finds the tables with at least `min_size` elements, and runs the step of any optimizer with such a table."""

    def __init__(self, patches: Patches, min_size: int, *, defers: bool) -> None:
        self.adopted = AdoptedTables(patches, defers)
        self._tables = Tables(min_size)
        self._claims = Claims()

    @torch.compiler.disable  # type: ignore[untyped-decorator]
    def step(
        self,
        kind: type[Optimizer],
        original: Function,
        optimizer: Optimizer,
        closure: Callable[[], object] | None,
        matrices: Matrices,
    ) -> object:
        """Run the equivalent of ``original(optimizer, closure)``.

        `original` is the undecorated `step` of the class `kind`. `matrices` caches which of the optimizer's parameters
        may be tables.
        """
        loss = None
        if closure is not None:
            with torch.enable_grad():
                loss = closure()
        # Our kernels would be invisible to tracing and to `torch.func` transforms.
        if _compat.is_transformed() or not self._try_step(kind, original, optimizer, matrices):
            original(optimizer)
        return loss

    def _try_step(self, kind: type[Optimizer], original: Function, optimizer: Optimizer, matrices: Matrices) -> bool:
        """Take the step, or return False to leave the whole step to PyTorch."""
        if kind not in STEPPERS or not _steps_like(kind, type(optimizer)):
            reason = f"{type(optimizer).__name__} is not among the optimizers that we speed up"
            self._choose(optimizer, matrices, lambda *_: reason)
            return False
        stepper = STEPPERS[kind](optimizer, lambda groups: original(with_groups(kind, optimizer, groups)))
        entries = self._choose(optimizer, matrices, functools.partial(_why_no_speedup, stepper))
        if not (entries or self._steps_without_tables(stepper)) or not _has_right_layouts(stepper):
            return False
        if not entries:
            return self._update(stepper, entries)
        return self._run_exclusively(
            optimizer, entries, lambda: self._prepare_all(stepper, entries) and self._update(stepper, entries)
        )

    def _steps_without_tables(self, stepper: AbstractStepper) -> bool:
        """Return whether to take a step in which none of our tables has a gradient.

        Our Adam also updates the dense layers, and rounds differently than PyTorch's. Another rank may have a gradient
        for the table, and the ranks' dense layers must stay bitwise identical.
        """
        if type(stepper) is not AdamStepper or not (dist.is_available() and dist.is_initialized()):
            return False
        return any(not _why_no_speedup(stepper, *table) for table in self._tables.unused(stepper.optimizer))

    def prepare_tables(self, stepper: AbstractStepper, matrices: Matrices) -> None:
        """Sparsify or pause the tables of a `gradquorum.torch.optim` optimizer, which then runs its own step."""
        if entries := self._choose(stepper.optimizer, matrices, functools.partial(_why_no_speedup, stepper)):
            self._run_exclusively(stepper.optimizer, entries, lambda: self._prepare_all(stepper, entries))

    def _run_exclusively(self, optimizer: Optimizer, entries: list[Entry], use: Callable[[], bool]) -> bool:
        """Return ``use()``, while no other thread can run a step on these tables."""
        return self._claims.run(optimizer, [entry.weight for entry in entries], use)

    def _choose(
        self, optimizer: Optimizer, matrices: Matrices, why_no_gain: Callable[[Group, Tensor], str | None]
    ) -> list[Entry]:
        """Return the tables that our step speeds up, and record the others for the report printed at exit."""
        entries = self._tables.of(optimizer, matrices.places, lambda *table: not why_no_gain(*table))
        chosen, declined = [], []
        for entry in entries:
            if reason := why_no_gain(entry.group, entry.weight):
                self._leave_to_pytorch(entry, reason)
                if type(entry.weight) is not SparsifiedWeight:
                    declined.append((entry.table.log, reason))
            else:
                chosen.append(entry)
        if len(declined) == self._tables.num_candidates(optimizer):
            # No table can be sped up, so skip our step for a while. As long as `matrices.streak` is set, steps go
            # straight to PyTorch, and the `Streak` counts them for the report.
            matrices.streak = Streak()
            for log, reason in declined:
                log.join(matrices.streak, reason)
        return chosen

    def _leave_to_pytorch(self, entry: Entry, reason: str) -> None:
        """Record for the report that PyTorch updates the table. After several such steps, pause a sparsified table."""
        _, weight, table = entry  # `weight` is the tensor. `table` is only a record of how it has been updated.
        if type(weight) is not SparsifiedWeight:
            table.log.count_full_update(weight.shape, reason, is_fused=False)
            return
        weight.policy.count_full_update(weight.shape, reason, is_fused=False)
        table.note_full_update(reason)
        if table.why_paused:
            self.adopted.pause(weight, is_dense=False)

    def _update(self, stepper: AbstractStepper, entries: list[Entry]) -> bool:
        """Run the step with our kernels. Return False if PyTorch must run the whole step instead."""
        groups, others = stepper.optimizer.param_groups, list[Group]()
        # Split off the parameters that are not tables, for PyTorch to update. `AdamStepper` accepts all parameters.
        if not isinstance(stepper, AdamStepper):
            groups, others = _split(groups, {id(entry.weight) for entry in entries})
        if type(stepper) is SparseAdamStepper:  # Our stepper reads `weight_decay`, which PyTorch's SparseAdam lacks.
            groups = [{**group, "weight_decay": 0} for group in groups]
        try:
            actions = stepper.prepare(groups, others)
        except InvalidArgumentError:
            return False
        for action in actions:
            action()
        stepper.sort_new_states()
        return True

    def _prepare_all(self, stepper: AbstractStepper, entries: list[Entry]) -> bool:
        """Call `_prepare` for each table. Return whether the kernels support at least one of them."""
        are_supported = [self._prepare(stepper, entry) for entry in entries]
        return any(are_supported)

    def _prepare(self, stepper: AbstractStepper, entry: Entry) -> bool:
        """Sparsify or pause a table, based on its recent steps. Return whether our kernels support the table.

        If the table is not sparsified, also record its update for the report. A sparsified table records its own.
        """
        group, weight, table = entry
        grad = weight.grad
        if type(weight) is SparsifiedWeight:
            self.adopted.patch_pytorch()
            if reason := _why_not_sparse(stepper, group, weight):
                table.note_full_update(reason)
            else:
                table.note_sparse_gradient()
            if table.why_paused:
                self.adopted.pause(weight, is_dense=not has_rows(grad))
            if type(weight) is SparsifiedWeight:
                return True
        if not is_supported(weight, []):
            self._leave_to_pytorch(entry, "its layout or its gradient needs PyTorch's own code")
            return False
        if grad is not None and grad.is_sparse and not isinstance(stepper, AdamStepper):
            table.log.count_rows(weight.shape, for_numpy(grad)._indices(), may_repeat=True)
            return True
        if is_small(weight):
            reason = _SMALL
        elif isinstance(stepper, AdamStepper) and is_small(weight, has_penalty=stepper.has_penalty(group)):
            reason = HAS_PENALTY
        else:
            reason = table.why_paused or self._claims.why_not_sparsify(weight)
        reason = reason or self.adopted.adopt(weight, table.log)
        if reason is None or table.why_paused:
            table.note_full_update(reason or "the model is evaluated after almost every step")
        if reason is None:
            return True
        is_fused = not is_on_gpu(weight)
        table.log.count_full_update(weight.shape, reason, is_fused=is_fused)
        return is_fused


def _why_no_speedup(stepper: AbstractStepper, group: Group, weight: Tensor) -> str | None:
    """Return why a table should be left to PyTorch's own update, or None."""
    if needs_pytorchs_update(weight):
        return "another rank uses PyTorch's own update, and all ranks must stay bitwise identical"
    grad = weight.grad
    if is_on_gpu(weight):
        return stepper.why_unsupported(group) or _why_no_speedup_on_gpu(stepper, weight)
    if type(weight) is SparsifiedWeight:
        return stepper.why_unsupported(group)
    if grad is not None:
        if grad.is_sparse:
            if type(stepper) is SGDStepper and grad._nnz() < _FEW_ROWS:
                return "PyTorch's own sparse update is as fast for so few rows"
        elif is_small(weight) and (type(stepper) is not AdamStepper or group["fused"]):
            return _SMALL
    return stepper.why_unsupported(group) or why_unfit(weight)


def _why_no_speedup_on_gpu(stepper: AbstractStepper, weight: Tensor) -> str | None:
    if type(weight) is not SparsifiedWeight and needs_plain_tables():
        return IS_PRECOMPILED
    return stepper.why_no_gain(weight) or why_not_on_gpu(weight)


def _why_not_sparse(stepper: AbstractStepper, group: Group, weight: SparsifiedWeight) -> str | None:
    """Return why sparsifying the table saved no work in this step, or None if it did save work."""
    grad = weight.grad
    if has_rows(grad):  # The gradient is still stored as ids and rows.
        return TOUCHES_MOST if 2 * len(grad.rows) > len(grad) else None
    if grad is None or grad.is_sparse:
        return None
    is_plain_adam = isinstance(stepper, AdamStepper) and not (group["weight_decay"] and stepper.decouples_decay(group))
    return why_dense(weight, is_plain_adam=is_plain_adam)


def _split(groups: Sequence[Group], chosen: set[int]) -> tuple[list[Group], list[Group]]:
    """Split the groups in two: one list with the parameters whose `id` is in `chosen`, and one with the rest."""
    ours = [{**group, "params": [one for one in group["params"] if id(one) in chosen]} for group in groups]
    others = [{**group, "params": [one for one in group["params"] if id(one) not in chosen]} for group in groups]
    return ours, [group for group in others if group["params"]]


def _steps_like(kind: type[Optimizer], subclass: type[Optimizer]) -> bool:
    """Return False if `subclass` overrides the optimizer method `_init_group`, which our step would bypass."""
    if subclass is kind:
        return True
    own, inherited = (getattr(one, _compat.GROUP_METHOD, kind.step) for one in (subclass, kind))
    # `torch.compile` wraps the method separately in each class, so also compare the unwrapped methods.
    return own is inherited or inspect.unwrap(own) is inspect.unwrap(inherited)


def _has_right_layouts(stepper: AbstractStepper) -> bool:
    """Return whether PyTorch's optimizer accepts the layouts of all gradients. If not, it must raise its own error."""
    if stepper.pytorch_needs_sparse is None:
        return True
    grads = [one.grad for group in stepper.optimizer.param_groups for one in group["params"]]
    return {grad.is_sparse for grad in grads if grad is not None} <= {stepper.pytorch_needs_sparse}
