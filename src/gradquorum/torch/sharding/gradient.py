"""The `.grad` of a sharded table."""

from __future__ import annotations

import dataclasses
from collections.abc import Callable, Sequence
from typing import Any, NoReturn, Self, SupportsIndex

import torch
from torch import Tensor

from gradquorum.core.errors import InvalidArgumentError
from gradquorum.torch import _compat
from gradquorum.torch.sharding.shard import AbstractShard
from gradquorum.torch.tensors import DTYPES, check_order
from gradquorum.torch.weights.base import find, name_of
from gradquorum.torch.weights.row_operations import (
    LINEAR,
    NORMS,
    REDUCTIONS,
    AbstractRowGradient,
    Call,
    Rows,
    Terms,
    second_derivative_error,
)


@dataclasses.dataclass
class Parts:
    """The two parts of a gradient, which it shares with its ``.data``. A part that is None is zero."""

    unsent: Rows | None = None
    """What this rank has computed since the last exchange, for the rows of any owner."""
    mean: Rows | None = None
    """The mean over the ranks, for the rows that this rank owns, with local ids."""
    norms: dict[float, float] = dataclasses.field(default_factory=dict)
    """The known norms of the whole mean, by order."""

    def set(self, unsent: Rows | None, mean: Rows | None) -> None:
        """Change the values in place."""
        self.unsent, self.mean, self.norms = unsent, mean, {}


NormFunction = Callable[[AbstractShard, Parts, float], None]


class ShardedTableGradient(AbstractRowGradient):
    """Stands for the gradient of the whole table. Reducing it is a collective."""

    shard: AbstractShard
    parts: Parts
    _whole_norm: NormFunction

    def __new__(
        cls, shard: AbstractShard, whole_norm: NormFunction, parts: Parts, dtype: torch.dtype | None = None
    ) -> Self:
        """Wrap the parts. `whole_norm` adds an order to `Parts.norms`, together with the other ranks."""
        num_rows, dim = shard.spec.shape
        dtype = dtype or DTYPES[shard.spec.dtype]
        self = _compat.make_wrapper_subclass(cls, (max(num_rows, 0), dim), dtype=dtype, device="cpu")
        self.shard, self._whole_norm, self.parts = shard, whole_norm, parts
        return self

    def _terms(self) -> Terms:
        return self.parts.unsent, self.parts.mean

    def _set_terms(self, terms: Terms) -> None:
        self.parts.set(*terms)

    def _like(self, terms: Terms | None, dtype: torch.dtype) -> Self:
        parts = self.parts if terms is None else Parts(terms[0], terms[1])
        return type(self)(self.shard, self._whole_norm, parts, dtype)

    def _allows(self, call: Call, operands: Sequence[Self], of_other_rows: Tensor | None) -> bool:
        if any(one.shard is not self.shard or one.dtype is not self.dtype for one in operands):
            return False
        if call.kind in REDUCTIONS:
            self._check_is_one_part(call.kind)
            return call.reduces_everything
        if of_other_rows is None:
            return True
        is_linear = call.kind in LINEAR and len(operands) == 1 and not call.kwargs.get("rounding_mode")
        if is_linear and of_other_rows.is_floating_point():  # It distributes over the two parts.
            return of_other_rows.is_cpu
        self._check_is_one_part(call.kind)
        return of_other_rows.dtype is torch.bool or not of_other_rows

    def _reduce(self, call: Call) -> Tensor:
        unsent, mean = self._terms()
        if unsent is not None:  # As under `no_sync` in plain DDP, this is the rank's own gradient.
            return self._reduce_rows(call, unsent, has_other_rows=len(unsent.ids) != len(self))
        if call.kind in NORMS:
            order = check_order(call.order)
            if order not in self.parts.norms:
                self._whole_norm(self.shard, self.parts, order)
            return self._reduce_rows(call, None, has_other_rows=True).fill_(self.parts.norms[order])
        ours = self._reduce_rows(call, mean, has_other_rows=not mean or len(mean.ids) < self.shard.max_rows)
        by_rank = self.shard.channel.gather_floats(f"{call.kind}() of the gradient of {self.shard.name}", float(ours))
        return call.operator(by_rank[:, 0].to(ours.dtype), **call.kwargs)

    @classmethod
    def _fall_back(cls, operator: Any, args: Sequence[Any], kwargs: dict[str, Any]) -> Tensor:
        grad: ShardedTableGradient = find(cls, (*args, *kwargs.values()))[0]
        if name_of(operator) == "mean" and len(args) == 1 and not kwargs and grad.numel():
            return grad.sum() / grad.numel()
        cls._reject(grad, name_of(operator))

    def _check_is_one_part(self, what: str) -> None:
        if self.parts.unsent is not None and self.parts.mean is not None:
            raise InvalidArgumentError(
                f"{what}: only a part of the gradient of {self.shard.name!r} is averaged over the ranks; call this "
                "after a backward pass outside no_sync"
            )

    def _reject(self, what: str) -> NoReturn:
        if _compat.is_differentiating():
            raise second_derivative_error()
        if what.startswith("_amp_"):
            raise InvalidArgumentError(
                f"GradScaler does not support the sharded table {self.shard.name!r}; use bfloat16 without a scaler"
            )
        raise InvalidArgumentError(
            f"{what}: expected a tensor with values, got the gradient of {self.shard.name!r}, which is sharded over "
            "the ranks; you can reduce it to one number, scale it, clip it, and apply it with an optimizer of "
            "gq.torch.optim"
        )

    def _assign_data(self, data: Tensor) -> None:
        if type(data) is not ShardedTableGradient or data.shard is not self.shard or data.dtype is not self.dtype:
            self._reject("an assignment to .data")
        self.parts = data.parts

    def __reduce_ex__(self, protocol: SupportsIndex) -> NoReturn:
        self._reject("pickling")

    def __deepcopy__(self, memo: dict[int, object]) -> Tensor:
        return self.clone()

    def __repr__(self) -> str:
        return f"<gradient of {self.shard.name!r}, sharded over the ranks>"


def norm_of(rows: Rows | None, order: float) -> float:
    """Return the norm of a part."""
    if rows is None or not len(rows.ids):
        return 0.0
    return float(torch.linalg.vector_norm(rows.values, order))
