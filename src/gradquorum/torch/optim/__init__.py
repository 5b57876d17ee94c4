"""PyTorch's optimizers for sparse gradients, with each step fused into one pass over the touched rows.

Write ``from gradquorum.torch import optim`` in place of ``from torch import optim``. Constructors, parameter groups,
schedulers, hooks, closures and `GradScaler` work as they do there, and a `state_dict` loads both ways. Results differ
from PyTorch's by rounding only. All other names and submodules, such as `Adam` and `lr_scheduler`, are those of
`torch.optim`.

The kernels cover contiguous float32 and float64 parameters on the CPU, with dense gradients or sparse ones, coalesced
or not. All other parameters, and options such as momentum, are left to PyTorch's own code.

These four also step keyed tables, such as that of `gradquorum.torch.KeyedEmbedding`. Their `state_dict` then has `ids`.
"""

from __future__ import annotations

import math
import sys
from collections import defaultdict
from collections.abc import Callable, Iterator, Sequence
from types import ModuleType
from typing import Any

import torch
from torch.optim.adam import adam as adam_step

from gradquorum.core.engine import engine_name
from gradquorum.core.engine.row_updates import RowUpdate
from gradquorum.core.errors import InvalidArgumentError
from gradquorum.tables import optimizers
from gradquorum.torch.optim._steps import FusedStep, KeyedStep, is_covered
from gradquorum.torch.weights.keyed import KeyedWeight

__all__ = ["SGD", "Adagrad", "RowWiseAdagrad", "SparseAdam"]

_Group = dict[str, Any]


def __getattr__(name: str) -> Any:
    """Return what was added to `torch.optim` after `_add_pytorchs_names`. Type checkers accept any name for this."""
    if name.startswith("_") or not hasattr(torch.optim, name):
        raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
    return getattr(torch.optim, name)


class _FusedOptimizer:
    """Divides a step between the kernels and PyTorch. Subclasses give the rule, and PyTorch's class as a second base.

    It is no `Optimizer` itself. pykeen indexes the subclasses of `Optimizer` by name, and skips only those whose parent
    is of another package: below a parent of ours it would find a second ``Adagrad``, and fail to import.
    """

    param_groups: list[_Group]
    """The groups of parameters, each with its options, as in PyTorch."""
    state: dict[Any, dict[str, Any]]
    """The state of each parameter, as in PyTorch."""

    _rule: type[optimizers.RowOptimizer]
    """The row optimizer that has the same state."""
    _uncovered_options: tuple[str, ...] = ()
    """A group in which one of these is set is left to PyTorch."""
    _was_made_fused = False

    @property
    def _step_supports_amp_scaling(self) -> bool:
        """Whether `GradScaler` leaves unscaling and skipping to the step, which only PyTorch's ``fused`` code does.

        PyTorch sets this once, in the constructor, but a group that is loaded or added may have another ``fused``.
        """
        return self._was_made_fused and all(group.get("fused") for group in self.param_groups)

    @_step_supports_amp_scaling.setter
    def _step_supports_amp_scaling(self, value: bool) -> None:
        self._was_made_fused = value

    def _begin_step(self, group: _Group, parameter: Any) -> RowUpdate:
        """Make a parameter's state if it has none, count the step in it, and return the step for the kernels."""
        raise NotImplementedError

    def _step_unfused(self, groups: Sequence[_Group]) -> None:
        """Step these groups by the code of the class of PyTorch that this one replaces."""
        step = super(_FusedOptimizer, type(self)).step  # type: ignore[misc] # of the second base
        if getattr(step, "hooked", False):  # the hooks run around our own step
            step = step.__wrapped__
        view: Any = object.__new__(type(self))
        vars(view).update(vars(self), param_groups=groups)
        step(view)

    def step(self, closure: Callable[[], Any] | None = None) -> Any:
        """Step all parameters that have a gradient, and return what the closure returns.

        Args:
            closure: computes the loss and its gradients; it is called first.

        Raises:
            InvalidArgumentError: a sparse gradient has an id outside its parameter, or a loaded state does not fit its
                parameter, or a keyed table has an option such as momentum. Nothing has changed.
            ResourceExhaustedError: a keyed table has no memory to grow. Nothing has changed.
        """
        with torch.enable_grad():
            loss = None if closure is None else closure()
        self._step()
        return loss

    @torch.compiler.disable  # type: ignore[untyped-decorator] # the kernels are nothing that it could trace
    def _step(self) -> None:
        fused: list[tuple[_Group, FusedStep | KeyedStep]] = []
        unfused = []
        for group in self.param_groups:
            is_plain = engine_name == "native" and not any(group.get(name) for name in self._uncovered_options)
            rest = []
            for parameter in group["params"]:
                if parameter.grad is None:
                    continue
                self._check_state(parameter)
                if type(parameter) is KeyedWeight:
                    fused.append((group, self._prepare_keyed(group, parameter)))
                elif is_plain and is_covered(parameter, self._state_of(parameter)):
                    fused.append((group, FusedStep.of(parameter, negate=group.get("maximize", False))))
                else:
                    rest.append(parameter)
            if rest:
                unfused.append({**group, "params": rest})
        if unfused:  # first: PyTorch may refuse it
            self._step_unfused(unfused)
        for group, step in fused:
            update = self._begin_step(group, step.parameter)
            step.run(update, self._state_of(step.parameter))

    def _prepare_keyed(self, group: _Group, parameter: KeyedWeight) -> KeyedStep:
        for name in self._uncovered_options:
            if group.get(name):
                raise InvalidArgumentError(
                    f"step: expected no {name} for a keyed table, got {group[name]!r}; gradquorum.torch.optim leaves "
                    "that option to PyTorch, so give the table a parameter group without it. Nothing has changed"
                )
        parameter.own.attach_optimizer_state(
            self.state[parameter] if self._rule.state_names else {}, self._row_optimizer()
        )
        return KeyedStep.of(parameter, negate=group.get("maximize", False))

    def _row_optimizer(self) -> optimizers.RowOptimizer:
        """Return one that gives a new row the state that it begins with."""
        return self._rule()

    def _check_state(self, parameter: Any) -> None:
        """Refuse a state of another shape, which `load_state_dict` lets in."""
        expected = self._state_shape(parameter)
        if type(parameter) is KeyedWeight:
            expected = len(self.state.get(parameter, {}).get("ids", ())), *expected[1:]
        for tensor in self._state_of(parameter):
            if tensor.shape != expected:
                raise InvalidArgumentError(
                    f"step: expected a state of shape {list(expected)} for a parameter of shape "
                    f"{list(parameter.shape)}, got {list(tensor.shape)}; resize the state with the parameter, or make "
                    "a new optimizer. Nothing has changed"
                )

    def _state_shape(self, parameter: Any) -> Any:
        return parameter.shape

    def _state_of(self, parameter: Any) -> list[Any]:
        state = self.state.get(parameter, {})
        return [state[name] for name in self._rule.state_names if name in state]

    # Saving and loading. Our hooks are the innermost, so the user's can change what is loaded, and see the result.

    def state_dict(self: Any) -> dict[str, Any]:
        """Return the state as PyTorch does. That of a keyed table is a copy, by ascending `ids`."""

        def complete(_: Any, saved: dict[str, Any]) -> None:
            for parameter, key in self._keys_in(saved):
                saved["state"][key] = _whole_state(parameter, saved["state"][key])

        with self.register_state_dict_post_hook(complete, prepend=True):
            return super().state_dict()  # type: ignore[misc, no-any-return] # of the second base

    def load_state_dict(self: Any, state_dict: dict[str, Any]) -> None:
        """Load a state as PyTorch does, but without rounding ids, or a row's sum, to the dtype of the parameter."""
        loaded: dict[str, Any] = {}

        def restore(_: Any) -> None:
            for parameter, key in self._keys_in(loaded):
                saved, state = loaded["state"][key], self.state[parameter]
                if "ids" in saved:
                    state["ids"] = saved["ids"]
                if self._rule.is_rowwise and saved.get("sum") is not None:
                    state["sum"] = saved["sum"].to(parameter.device, _wide_dtype(parameter))

        with (
            self.register_load_state_dict_pre_hook(lambda _, final: loaded.update(final)),
            self.register_load_state_dict_post_hook(restore, prepend=True),
        ):
            super().load_state_dict(state_dict)  # type: ignore[misc] # of the second base

    def _keys_in(self, saved: dict[str, Any]) -> Iterator[tuple[Any, Any]]:
        """Yield the parameters that have a state in a `state_dict`, each with its key."""
        for group, saved_group in zip(self.param_groups, saved["param_groups"], strict=True):
            for parameter, key in zip(group["params"], saved_group["params"], strict=True):
                if key in saved["state"]:
                    yield parameter, key

    def __getstate__(self) -> dict[str, Any]:
        attributes: Any = super().__getstate__()
        states = {parameter: _whole_state(parameter, state) for parameter, state in self.state.items()}
        return {**attributes, "state": defaultdict(dict, states)}


def _whole_state(parameter: Any, state: dict[str, Any]) -> dict[str, Any]:
    return parameter.own.whole_state(state) if type(parameter) is KeyedWeight else state


class SGD(_FusedOptimizer, torch.optim.SGD):  # type: ignore[misc]
    """`torch.optim.SGD`, fused unless it has momentum or weight decay.

    Example:
        >>> import torch
        >>> from gradquorum.torch import optim
        >>> embedding = torch.nn.Embedding.from_pretrained(torch.ones(3, 1), freeze=False, sparse=True)
        >>> optimizer = optim.SGD(embedding.parameters(), lr=0.25)
        >>> embedding(torch.tensor([2, 0, 2])).sum().backward()
        >>> optimizer.step()
        >>> embedding.weight.detach().ravel()
        tensor([0.7500, 1.0000, 0.5000])
    """

    _rule = optimizers.SGD
    _uncovered_options = ("momentum", "weight_decay", "differentiable", "fused")

    def _begin_step(self, group: _Group, parameter: Any) -> RowUpdate:
        return RowUpdate("sgd", float(group["lr"]))


class Adagrad(_FusedOptimizer, torch.optim.Adagrad):  # type: ignore[misc]
    """`torch.optim.Adagrad`, fused unless it has weight decay, which PyTorch refuses for sparse gradients."""

    _rule = optimizers.Adagrad
    _uncovered_options = ("weight_decay", "differentiable", "fused")

    def _row_optimizer(self) -> optimizers.RowOptimizer:
        return optimizers.Adagrad(initial_accumulator_value=self.defaults["initial_accumulator_value"])

    def _begin_step(self, group: _Group, parameter: Any) -> RowUpdate:
        state = self.state[parameter]
        if not state:  # its group was added later
            state.update(
                step=torch.tensor(0.0), sum=torch.full_like(parameter, self.defaults["initial_accumulator_value"])
            )
        state["step"] += 1
        lr = float(group["lr"]) / (1 + (float(state["step"]) - 1) * group["lr_decay"])
        return RowUpdate("adagrad", lr, group["eps"])


class SparseAdam(_FusedOptimizer, torch.optim.SparseAdam):  # type: ignore[misc]
    """`torch.optim.SparseAdam`, which also steps by dense gradients, as `torch.optim.Adam` does.

    So one optimizer serves a whole model.

    Args:
        params: parameters, or groups of them.
        lr: the learning rate.
        betas: the decay of the first and of the second moment.
        eps: keeps the denominator from 0.
        maximize: ascend instead of descending.
        weight_decay: each touched row is first multiplied by ``1 - lr * weight_decay``, as in `torch.optim.AdamW`.
    """

    _rule = optimizers.SparseAdam

    def __init__(
        self,
        params: Any,
        lr: float = 1e-3,
        betas: tuple[float, float] = (0.9, 0.999),
        eps: float = 1e-8,
        maximize: bool = False,
        *,
        weight_decay: float = 0,
    ) -> None:
        optimizers.SparseAdam(weight_decay=weight_decay)  # refuses what is not a number of 0 or more
        super().__init__(params, lr, betas, eps, maximize)
        self.defaults["weight_decay"] = weight_decay
        self._fill_groups()

    def __setstate__(self, state: dict[str, Any]) -> None:
        super().__setstate__(state)
        self._fill_groups()  # a state of PyTorch's own has no weight decay

    def _fill_groups(self) -> None:
        for group in self.param_groups:
            group.setdefault("weight_decay", self.defaults["weight_decay"])

    def _made_state(self, parameter: Any) -> dict[str, Any]:
        state: dict[str, Any] = self.state[parameter]
        if not state:
            state.update(step=0, **{name: torch.zeros_like(parameter) for name in self._rule.state_names})
        return state

    def _begin_step(self, group: _Group, parameter: Any) -> RowUpdate:
        state = self._made_state(parameter)
        state["step"] += 1
        settings = float(group["lr"]), group["betas"], group["eps"], group["weight_decay"]
        return optimizers.adam_update(*settings, int(state["step"]), dense=not parameter.grad.is_sparse)

    @torch.no_grad()
    def _step_unfused(self, groups: Sequence[_Group]) -> None:
        for group in groups:
            for parameter in group["params"]:
                _decay(group, parameter)
                if parameter.grad.is_sparse:
                    super()._step_unfused([{**group, "params": [parameter]}])
                else:
                    self._step_dense(group, parameter)

    def _step_dense(self, group: _Group, parameter: Any) -> None:
        state, (beta1, beta2) = self._made_state(parameter), group["betas"]
        tensors = [parameter], [parameter.grad], [state["exp_avg"]], [state["exp_avg_sq"]]
        settings = {name: group[name] for name in ("lr", "eps", "maximize")}
        count = [torch.tensor(float(state["step"]))]
        adam_step(*tensors, [], count, amsgrad=False, beta1=beta1, beta2=beta2, weight_decay=0, **settings)
        state["step"] += 1


class RowWiseAdagrad(_FusedOptimizer, torch.optim.Optimizer):  # type: ignore[misc]
    """Adagrad with one number of state for each row: ``s += mean(g ** 2)``, then ``w -= lr * g / (sqrt(s) + eps)``.

    Rows are the first dim of a parameter; in a vector each number is a row. The state of a float16 or bfloat16
    parameter is float32.

    Args:
        params: parameters, or groups of them.
        lr: the learning rate.
        eps: keeps the denominator from 0.
        weight_decay: each touched row is first multiplied by ``1 - lr * weight_decay``.
        maximize: ascend instead of descending.

    Raises:
        InvalidArgumentError: a number is negative or not finite.

    Source:
        FBGEMM's ``EXACT_ROWWISE_ADAGRAD``.
    """

    _rule = optimizers.RowWiseAdagrad

    def __init__(
        self, params: Any, lr: float = 1e-2, eps: float = 1e-8, weight_decay: float = 0, *, maximize: bool = False
    ) -> None:
        optimizers.RowWiseAdagrad(lr, eps, weight_decay)  # refuses what is not a number of 0 or more
        super().__init__(params, {"lr": lr, "eps": eps, "weight_decay": weight_decay, "maximize": maximize})

    def _state_shape(self, parameter: Any) -> Any:
        return parameter.shape[:1]

    def _begin_step(self, group: _Group, parameter: Any) -> RowUpdate:
        state = self.state[parameter]
        if not state:
            state["sum"] = parameter.new_zeros(self._state_shape(parameter))
        state["sum"] = state["sum"].to(_wide_dtype(parameter))  # also one that was unpickled
        lr = float(group["lr"])
        return RowUpdate("rowwise_adagrad", lr, group["eps"], 1 - lr * group["weight_decay"])

    @torch.no_grad()
    def _step_unfused(self, groups: Sequence[_Group]) -> None:
        """Step by PyTorch's operations: it has no such optimizer."""
        for parameter in (parameter for group in groups for parameter in group["params"]):
            if parameter.is_complex() or (parameter.grad.is_sparse and parameter.grad.sparse_dim() != 1):
                raise InvalidArgumentError(
                    f"step: expected a real parameter whose gradient is dense or has whole rows, got {parameter.dtype} "
                    f"with {parameter.grad.sparse_dim()} sparse dims; step it with Adagrad. Nothing has changed"
                )
        for group in groups:
            for parameter in group["params"]:
                update = self._begin_step(group, parameter)
                _decay(group, parameter)
                rows, grad = _touched(parameter.grad.to(_wide_dtype(parameter)))
                squares = grad.square().reshape(*grad.shape[:1], math.prod(grad.shape[1:])).mean(-1)
                sums = self.state[parameter]["sum"][rows] + squares
                self.state[parameter]["sum"][rows] = sums
                rates = (update.lr if group["maximize"] else -update.lr) / (sums.sqrt() + update.eps)
                parameter[rows] += (grad * rates.reshape(*rates.shape, *[1] * (grad.ndim - 1))).to(parameter.dtype)


def _wide_dtype(parameter: Any) -> Any:
    """Return the dtype for sums of squares: small squares vanish in float16, and a sum stops growing in bfloat16."""
    return torch.promote_types(parameter.dtype, torch.float32)


def _touched(grad: Any) -> tuple[Any, Any]:
    """Return the index of the distinct rows of a gradient, and their values."""
    if not grad.is_sparse:
        return ..., grad
    grad = grad.coalesce()
    return tuple(grad.indices()), grad.values()


def _decay(group: _Group, parameter: Any) -> None:
    """Apply decoupled weight decay to the rows that a parameter's gradient touches."""
    if group["weight_decay"]:
        parameter[_touched(parameter.grad)[0]] *= 1 - float(group["lr"]) * group["weight_decay"]


def _add_pytorchs_names() -> None:
    """Give this module all the names and submodules of `torch.optim`, so that a program changes only its imports."""
    ours = {name: globals()[name] for name in __all__}
    globals().update({name: value for name, value in vars(torch.optim).items() if not name.startswith("_")} | ours)
    __all__.extend(name for name in torch.optim.__all__ if name not in ours)
    for path, module in sys.modules.copy().items():
        if path.startswith("torch.optim."):
            alias = __name__ + path.removeprefix("torch.optim")
            if replaced := ours.keys() & vars(module):  # `optim.sgd.SGD` is `optim.SGD`, as it is in PyTorch
                names = {name: value for name, value in vars(module).items() if not name.startswith("__")}
                module = ModuleType(alias)
                vars(module).update(names, **{name: ours[name] for name in replaced})
            sys.modules[alias] = module


def _set_distinct_paths() -> None:
    """End each import path unlike PyTorch's: LightningCLI refuses ``--optimizer SGD`` if two subclasses' end alike.

    New pickles have these paths. `__name__`, which programs log and branch on, stays PyTorch's.
    """
    for kind in (SGD, Adagrad, SparseAdam):
        kind.__qualname__ = f"GradQuorum{kind.__name__}"
        globals()[kind.__qualname__] = kind


_add_pytorchs_names()
_set_distinct_paths()
