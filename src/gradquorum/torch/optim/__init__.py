"""PyTorch's optimizers for embeddings, with each step fused into one pass over the rows that it moves.

Write ``from gradquorum.torch import optim`` in place of ``from torch import optim``. Constructors, parameter groups,
schedulers, hooks, closures and `GradScaler` work as they do there, and a `state_dict` loads both ways. Results differ
from PyTorch's by rounding only. All other names and submodules, such as `RMSprop` and `lr_scheduler`, are those of
`torch.optim`.

The kernels cover contiguous float32 and float64 parameters on the CPU, with dense gradients or sparse ones, coalesced
or not. All other parameters, and options such as momentum, are left to PyTorch's own code.

All but `Adam` and `AdamW` also step keyed tables, such as that of `gradquorum.torch.KeyedEmbedding`. Their
`state_dict` then has `ids`.
"""

from __future__ import annotations

import math
import sys
from abc import ABCMeta
from collections.abc import Sequence
from types import ModuleType
from typing import Any

import torch
from torch.optim.adam import adam as adam_step

from gradquorum.core.engine.row_updates import RowUpdate
from gradquorum.core.errors import InvalidArgumentError
from gradquorum.tables import optimizers
from gradquorum.torch.optim._adam import DenseAdam
from gradquorum.torch.optim._base import FusedOptimizer, Group

__all__ = ["SGD", "Adagrad", "Adam", "AdamW", "RowWiseAdagrad", "SparseAdam"]


def __getattr__(name: str) -> Any:
    """Return what was added to `torch.optim` after `_add_pytorchs_names`. Type checkers accept any name for this."""
    if name.startswith("_") or not hasattr(torch.optim, name):
        raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
    return getattr(torch.optim, name)


class GradQuorumSGD(FusedOptimizer, torch.optim.SGD):  # type: ignore[misc]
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

    def _begin_step(self, group: Group, parameter: Any) -> RowUpdate:
        return RowUpdate("sgd", float(group["lr"]))


class GradQuorumAdagrad(FusedOptimizer, torch.optim.Adagrad):  # type: ignore[misc]
    """`torch.optim.Adagrad`, fused unless it has weight decay, which PyTorch refuses for sparse gradients."""

    _rule = optimizers.Adagrad
    _uncovered_options = ("weight_decay", "differentiable", "fused")

    def _row_optimizer(self) -> optimizers.RowOptimizer:
        return optimizers.Adagrad(initial_accumulator_value=self.defaults["initial_accumulator_value"])

    def _begin_step(self, group: Group, parameter: Any) -> RowUpdate:
        state = self.state[parameter]
        if not state:  # its group was added later
            state.update(
                step=torch.tensor(0.0), sum=torch.full_like(parameter, self.defaults["initial_accumulator_value"])
            )
        state["step"] += 1
        lr = float(group["lr"]) / (1 + (float(state["step"]) - 1) * group["lr_decay"])
        return RowUpdate("adagrad", lr, group["eps"])


class _StandIn(ABCMeta):
    """Makes `Adam` and `AdamW` equal to PyTorch's, also as keys of a dict: up to 0.3.0 they were PyTorch's."""

    def _identity(cls) -> type:
        return cls.__bases__[-1] if cls.__bases__[0] is DenseAdam else cls

    def __eq__(cls, other: object) -> bool:
        return other is cls or other is cls._identity()

    def __hash__(cls) -> int:
        return type.__hash__(cls._identity())

    def __subclasscheck__(cls, other: type) -> bool:
        return type.__subclasscheck__(cls._identity(), other)


class GradQuorumAdam(DenseAdam, torch.optim.Adam, metaclass=_StandIn):  # type: ignore[misc]
    """`torch.optim.Adam` in one pass. After `gradquorum.torch.sparsify`, a step costs time by the touched rows.

    It also takes sparse gradients. One of those stands for the dense gradient with zeros, so every row moves.
    """


class GradQuorumAdamW(DenseAdam, torch.optim.AdamW, metaclass=_StandIn):  # type: ignore[misc]
    """`torch.optim.AdamW` in one pass. See `Adam`."""


class GradQuorumSparseAdam(FusedOptimizer, torch.optim.SparseAdam):  # type: ignore[misc]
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

    def _skips_zero_rows(self, group: Group) -> bool:
        return False

    def _made_state(self, parameter: Any) -> dict[str, Any]:
        state: dict[str, Any] = self.state[parameter]
        if not state:
            state.update(step=0, **{name: torch.zeros_like(parameter) for name in self._rule.state_names})
        return state

    def _begin_step(self, group: Group, parameter: Any) -> RowUpdate:
        state = self._made_state(parameter)
        state["step"] += 1
        settings = float(group["lr"]), group["betas"], group["eps"], group["weight_decay"]
        return optimizers.adam_update(*settings, int(state["step"]), dense=not parameter.grad.is_sparse)

    @torch.no_grad()
    def _step_unfused(self, groups: Sequence[Group]) -> None:
        for group in groups:
            for parameter in group["params"]:
                _decay(group, parameter)
                if parameter.grad.is_sparse:
                    super()._step_unfused([{**group, "params": [parameter]}])
                else:
                    self._step_dense(group, parameter)

    def _step_dense(self, group: Group, parameter: Any) -> None:
        state, (beta1, beta2) = self._made_state(parameter), group["betas"]
        tensors = [parameter], [parameter.grad], [state["exp_avg"]], [state["exp_avg_sq"]]
        settings = {name: group[name] for name in ("lr", "eps", "maximize")}
        count = [torch.tensor(float(state["step"]))]
        adam_step(*tensors, [], count, amsgrad=False, beta1=beta1, beta2=beta2, weight_decay=0, **settings)
        state["step"] += 1


class RowWiseAdagrad(FusedOptimizer, torch.optim.Optimizer):  # type: ignore[misc]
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

    def _restore_state(self, parameter: torch.Tensor, saved: dict[str, Any]) -> None:
        super()._restore_state(parameter, saved)
        if saved.get("sum") is not None:
            self.state[parameter]["sum"] = saved["sum"].to(parameter.device, _wide_dtype(parameter))

    def _begin_step(self, group: Group, parameter: Any) -> RowUpdate:
        state = self.state[parameter]
        if not state:
            state["sum"] = parameter.new_zeros(self._state_shape(parameter))
        state["sum"] = state["sum"].to(_wide_dtype(parameter))  # also one that was unpickled
        lr = float(group["lr"])
        return RowUpdate("rowwise_adagrad", lr, group["eps"], 1 - lr * group["weight_decay"])

    @torch.no_grad()
    def _step_unfused(self, groups: Sequence[Group]) -> None:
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


def _decay(group: Group, parameter: Any) -> None:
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


# The classes are defined under other names than PyTorch's, because LightningCLI refuses ``--optimizer SGD`` if the
# import paths of two subclasses end alike. Their `__name__`, which programs log and branch on, is PyTorch's.
SGD = GradQuorumSGD
Adagrad = GradQuorumAdagrad
Adam = GradQuorumAdam
AdamW = GradQuorumAdamW
SparseAdam = GradQuorumSparseAdam
for _name in __all__:
    globals()[_name].__name__ = _name

_add_pytorchs_names()
