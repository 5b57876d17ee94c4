"""The optimizer steps that update only the rows in the gradient."""

from __future__ import annotations

import math
from abc import abstractmethod
from collections.abc import Sequence
from functools import partial
from typing import TYPE_CHECKING, Any

import torch
from torch import Tensor, nn
from torch.optim.adam import adam as adam_step

from gradquorum.core.engine import get_engine
from gradquorum.core.engine.row_updates import RowUpdate
from gradquorum.core.errors import InvalidArgumentError
from gradquorum.tables import optimizers
from gradquorum.torch import _compat
from gradquorum.torch.kernels.devices import is_on_gpu
from gradquorum.torch.steps.arrays import FusedStep, KeyedStep, is_supported
from gradquorum.torch.steps.stepper import AbstractStepper, Action, Group
from gradquorum.torch.weights.gradients import has_rows
from gradquorum.torch.weights.keyed.weight import OPTIMIZERS, KeyedWeight
from gradquorum.torch.weights.placeholders.tracing import is_traced
from gradquorum.torch.weights.sparsified.alignment import try_align
from gradquorum.torch.weights.sparsified.weight import SparsifiedWeight

if TYPE_CHECKING:
    from gradquorum._native import UpdateBatch


class AbstractRowStepper(AbstractStepper):
    """Base class of the steppers that update only the gradient's rows, in an ordinary table or a keyed table."""

    @abstractmethod
    def _begin_step(self, group: Group, parameter: Tensor) -> RowUpdate:
        """Create a parameter's state if necessary, increment its step count, and return the kernel's arguments."""

    def _skips_zero_rows(self, group: Group) -> bool:
        """Return whether the zero rows of a dense gradient have no effect, so that a step may skip them."""
        return not group["weight_decay"] and group.get("eps", 1) > 0

    def _prepare_group(self, group: Group) -> tuple[list[Action], list[Tensor]]:
        batch = get_engine().update_batch()
        if batch is None or group.get("maximize") or self.why_unsupported(group):
            return super()._prepare_group(group)
        skips_zero_rows = self._skips_zero_rows(group)
        takes_sparse = not self._needs_dense(group)
        batched, others = [], []
        with _compat.unguarded_if_possible():  # Disabling `__torch_function__` makes attribute reads faster.
            for parameter in group["params"]:
                if self._try_add(batch, parameter, skips_zero_rows, takes_sparse):
                    batched.append(parameter)
                else:
                    others.append(parameter)
        actions, rest = super()._prepare_group({**group, "params": others}) if others else ([], [])
        if batched:
            actions.append(partial(self._step_batch, group, batched, batch))
        return actions, rest

    def _try_add(self, batch: UpdateBatch, parameter: Tensor, skips_zero_rows: bool, takes_sparse: bool) -> bool:
        """Add an ordinary parameter whose state exists. `_prepare_parameter` handles all others, and all errors."""
        if type(parameter) not in (nn.Parameter, SparsifiedWeight) or (grad := parameter.grad) is None:
            return False
        columns = []
        for name in self.rule.state_names:
            column = self.state.get(parameter, {}).get(name)
            if type(column) is not Tensor or column.is_sparse or column.shape != self.state_shape(parameter):
                return False
            columns.append(column)
        if type(grad) is Tensor and grad.layout is torch.strided:
            ids, values = None, grad
        elif type(grad) is Tensor and grad.is_sparse and takes_sparse:
            ids, values = grad._indices(), grad._values()
        elif skips_zero_rows and has_rows(grad):
            ids, values = grad.stored
        else:
            return False
        if grad.shape != parameter.shape or any(map(Tensor.is_neg, (parameter, values, *columns))):
            return False
        # The layers on a GPU never get here, so only a table needs the check.
        is_table = ids is not None or type(parameter) is SparsifiedWeight
        if (is_table and is_on_gpu(parameter)) or not batch.add(parameter, columns, ids, values.contiguous()):
            return False
        if type(parameter) is SparsifiedWeight:
            parameter.deferred.flush()
            parameter.policy.count_row_update(parameter, ids, skips_zero_rows)
        return True

    def _step_batch(self, group: Group, parameters: list[Tensor], batch: UpdateBatch) -> None:
        with _compat.unguarded_if_possible():
            updates = [self._begin_step(group, parameter) for parameter in parameters]
            torch.autograd.graph.increment_version(parameters)
        batch.run(updates, torch.get_num_threads())

    def _prepare_parameter(self, group: Group, parameter: Tensor, supports_options: bool) -> Action | None:
        if type(parameter) is not KeyedWeight:  # A keyed table checks the state itself, against its ids.
            self._check_state(parameter)
        step: FusedStep | KeyedStep
        if type(parameter) is KeyedWeight:
            step = self._prepare_keyed(group, parameter)
        elif supports_options and self._fits(parameter):
            step = FusedStep.of(parameter, negate=group.get("maximize", False), as_rows=self._skips_zero_rows(group))
        else:
            return None
        return lambda: step.run(self._begin_step(group, parameter), self._state_of(parameter))

    def _fits(self, parameter: Tensor) -> bool:
        state = self._state_of(parameter)
        if self.why_no_gain(parameter) or not is_supported(parameter, state):
            return False
        return all(map(try_align, (parameter, *state)))

    def _prepare_keyed(self, group: Group, parameter: KeyedWeight) -> KeyedStep:
        if names := self.unsupported_in(self.optimizer, group):
            name = names[0]
            raise InvalidArgumentError(
                f"step: {name}={group[name]!r} is not supported for keyed tables; put the table in a parameter group "
                "without that option. Nothing has changed"
            )
        if is_traced():
            raise InvalidArgumentError(
                "step: a tracer cannot record the update of a keyed table; call step outside the traced function. "
                "Nothing has changed"
            )
        OPTIMIZERS.add(self.optimizer)
        parameter.own.attach_optimizer_state(  # `own` wraps the parameter's keyed table.
            self.state[parameter] if self.rule.state_names else {}, self.state_rule(self.optimizer)
        )
        return KeyedStep.of(parameter, negate=group.get("maximize", False))

    @classmethod
    def state_rule(cls, optimizer: torch.optim.Optimizer) -> optimizers.RowOptimizer:
        """Return the settings from which a keyed table initializes the optimizer state of a new row."""
        return cls.rule


class SGDStepper(AbstractRowStepper):
    """The step of `SGD`."""

    rule = optimizers.SGD()
    unsupported_options = ("momentum", "weight_decay", "differentiable")
    dense_only_options = ("fused",)
    supported_options = ("dampening", "nesterov")  # These matter only with momentum.

    def why_no_gain(self, weight: Tensor) -> str | None:
        """PyTorch adds a sparse gradient on a GPU in one launch, while we would first sort it."""
        if weight.grad is not None and weight.grad.is_sparse and is_on_gpu(weight.grad):
            return "PyTorch's own sparse update is as fast on a GPU"
        return None

    def _begin_step(self, group: Group, parameter: Any) -> RowUpdate:
        return RowUpdate("sgd", float(group["lr"]))


class AdagradStepper(AbstractRowStepper):
    """The step of `Adagrad`."""

    rule = optimizers.Adagrad()
    unsupported_options = ("weight_decay", "differentiable")
    dense_only_options = ("fused",)
    supported_options = ("lr_decay", "initial_accumulator_value", "eps")

    @classmethod
    def state_rule(cls, optimizer: torch.optim.Optimizer) -> optimizers.RowOptimizer:
        """Return settings with the optimizer's initial sum."""
        return optimizers.Adagrad(initial_accumulator_value=optimizer.defaults["initial_accumulator_value"])

    def _begin_step(self, group: Group, parameter: Any) -> RowUpdate:
        state = self.state[parameter]
        if not state:  # The parameter's group was added after construction.
            state.update(
                step=torch.tensor(0.0, device=parameter.device if group.get("fused") else "cpu"),
                sum=torch.full_like(parameter, self.optimizer.defaults["initial_accumulator_value"]),
            )
        if type(count := state["step"]) is Tensor:
            count.fill_(count.item() + 1)  # This is three times as fast as an addition.
        else:
            state["step"] += 1
        lr = float(group["lr"])
        if group["lr_decay"]:
            lr /= 1 + (float(state["step"]) - 1) * float(group["lr_decay"])
        return RowUpdate("adagrad", lr, group["eps"])


class SparseAdamStepper(AbstractRowStepper):
    """The step of `SparseAdam`."""

    rule = optimizers.SparseAdam()
    supported_options = ("betas", "eps")
    pytorch_needs_sparse = True

    def _skips_zero_rows(self, group: Group) -> bool:
        return False

    def _get_or_create_state(self, parameter: Any) -> dict[str, Any]:
        state: dict[str, Any] = self.state[parameter]
        if not state:
            state.update(step=0, **{name: torch.zeros_like(parameter) for name in self.rule.state_names})
        return state

    def _begin_step(self, group: Group, parameter: Any) -> RowUpdate:
        state = self._get_or_create_state(parameter)
        state["step"] += 1
        settings = float(group["lr"]), group["betas"], group["eps"], group["weight_decay"] or 0
        return optimizers.adam_update(*settings, int(state["step"]), dense=not parameter.grad.is_sparse)

    @torch.no_grad()
    def _step_unfused(self, groups: Sequence[Group]) -> None:
        for group in groups:
            parameters = [one for one in group["params"] if one.grad is not None]
            for parameter in parameters:
                _decay(group, parameter)
            if sparse := [one for one in parameters if one.grad.is_sparse]:
                super()._step_unfused([{**group, "params": sparse}])
            if dense := [one for one in parameters if not one.grad.is_sparse]:
                self._step_dense(group, dense)

    def _step_dense(self, group: Group, parameters: list[Any]) -> None:
        states, (beta1, beta2) = [self._get_or_create_state(one) for one in parameters], group["betas"]
        means, squares = ([state[name] for state in states] for name in self.rule.state_names)
        tensors = parameters, [one.grad for one in parameters], means, squares
        settings = {name: group[name] for name in ("lr", "eps", "maximize")}
        settings["has_complex"] = any(one.is_complex() for one in parameters)
        counts = [torch.tensor(float(state["step"]), device="cpu") for state in states]
        adam_step(*tensors, [], counts, amsgrad=False, beta1=beta1, beta2=beta2, weight_decay=0, **settings)
        for state in states:
            state["step"] += 1


class RowWiseAdagradStepper(AbstractRowStepper):
    """The step of `RowWiseAdagrad`, a variant of Adagrad that keeps one sum of squares per row."""

    rule = optimizers.RowWiseAdagrad()

    def _begin_step(self, group: Group, parameter: Any) -> RowUpdate:
        state = self.state[parameter]
        if not state:
            state["sum"] = parameter.new_zeros(self.state_shape(parameter))
        if type(parameter) is not KeyedWeight:  # A keyed table would take the copy for the program's assignment.
            state["sum"] = state["sum"].to(wide_dtype(parameter))  # An unpickled state may have another dtype.
        lr = float(group["lr"])
        return RowUpdate("rowwise_adagrad", lr, group["eps"], 1 - lr * float(group["weight_decay"]))

    @torch.no_grad()
    def _step_unfused(self, groups: Sequence[Group]) -> None:
        """Update the groups with basic PyTorch operations, because PyTorch has no such optimizer."""
        for parameter in (parameter for group in groups for parameter in group["params"]):
            if parameter.is_complex() or (parameter.grad.is_sparse and parameter.grad.sparse_dim() != 1):
                raise InvalidArgumentError(
                    f"step: expected a real parameter whose gradient is dense or has whole rows, got {parameter.dtype} "
                    f"with {parameter.grad.sparse_dim()} sparse dims; use Adagrad. Nothing has changed"
                )
        for group in groups:
            for parameter in group["params"]:
                update = self._begin_step(group, parameter)
                _decay(group, parameter)
                rows, grad = _touched(parameter.grad.to(wide_dtype(parameter)))
                squares = grad.square().reshape(*grad.shape[:1], math.prod(grad.shape[1:])).mean(-1)
                sums = self.state[parameter]["sum"][rows] + squares
                self.state[parameter]["sum"][rows] = sums
                rates = (update.lr if group["maximize"] else -update.lr) / (sums.sqrt() + update.eps)
                parameter[rows] += (grad * rates.reshape(*rates.shape, *[1] * (grad.ndim - 1))).to(parameter.dtype)


def wide_dtype(parameter: Any) -> Any:
    """Return the dtype for sums of squares, which is at least float32.

    Small squares underflow in float16, and a sum stops growing in bfloat16.
    """
    return torch.promote_types(parameter.dtype, torch.float32)


def _touched(grad: Any) -> tuple[Any, Any]:
    """Return an index that selects each touched row of the parameter once, and the gradient of those rows."""
    if not grad.is_sparse:
        return ..., grad
    grad = grad.coalesce()
    return tuple(grad.indices()), grad.values()


def _decay(group: Group, parameter: Any) -> None:
    """Apply decoupled weight decay to the rows that a parameter's gradient touches."""
    if group.get("weight_decay"):
        parameter[_touched(parameter.grad)[0]] *= 1 - float(group["lr"]) * float(group["weight_decay"])
