"""The `.grad` of a sharded table."""

from __future__ import annotations

import dataclasses
from collections.abc import Callable, Sequence
from typing import Any, NoReturn, Self, SupportsIndex

import numpy as np
import torch
from torch import Tensor

from gradquorum.core.errors import InvalidArgumentError
from gradquorum.torch import _compat
from gradquorum.torch.bags import merged
from gradquorum.torch.sharding.shard import AbstractShard
from gradquorum.torch.tensors import DTYPES, check_order
from gradquorum.torch.weights.base import find, name_of
from gradquorum.torch.weights.gradients import ONE_BY_ONE, Rows

_SCALING = frozenset({"mul", "div", "neg"})
"""These operations distribute over the two parts of a gradient."""
_ELEMENTWISE = frozenset({"clamp", "clamp_min", "clamp_max", "nan_to_num"})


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

    def map(self, function: Callable[[Tensor], Tensor]) -> tuple[Rows | None, Rows | None]:
        """Return both parts with a function applied to their values."""
        unsent, mean = (part and Rows(part.ids, function(part.values)) for part in (self.unsent, self.mean))
        return unsent, mean


NormFunction = Callable[[AbstractShard, Parts, float], float]


class ShardedTableGradient(Tensor):
    """Stands for the gradient of the whole table. It supports accumulation, zeroing, scaling, clamping and norms."""

    shard: AbstractShard
    parts: Parts
    _whole_norm: NormFunction

    __torch_function__ = _compat.no_torch_function

    def __new__(cls, shard: AbstractShard, whole_norm: NormFunction, parts: Parts) -> Self:
        """Wrap the parts. `whole_norm` computes a norm of the mean together with the other ranks."""
        (num_rows, dim), dtype = shard.spec
        self = _compat.make_wrapper_subclass(cls, (max(num_rows, 0), dim), dtype=DTYPES[dtype], device="cpu")
        self.shard, self._whole_norm, self.parts = shard, whole_norm, parts
        return self

    @classmethod
    def __torch_dispatch__(
        cls, operator: Any, types: Sequence[type], args: Sequence[Any] = (), kwargs: Any = None
    ) -> Any:
        name, kwargs = name_of(operator), kwargs or {}
        if name in ONE_BY_ONE and not kwargs and not any(isinstance(one, list) for one in args[1:]):
            results = [ONE_BY_ONE[name](one, *args[1:]) for one in args[0]]
            return None if name.endswith("_") else results
        if type(args[0]) is not cls or "out" in kwargs:
            cls._reject(find(cls, (*args, *kwargs.values()))[0], name)
        return cls._run(args[0], operator, args[1:], kwargs)

    def _run(self, operator: Callable[..., Tensor], others: Sequence[Any], kwargs: dict[str, Any]) -> Tensor:
        name, parts = name_of(operator), self.parts
        kind = name.removesuffix("_")
        if name in ("detach", "alias"):
            with torch.inference_mode(self.is_inference()):
                return type(self)(self.shard, self._whole_norm, parts)
        if name in ("linalg_vector_norm", "norm") and not any(others[1:]):
            norm = self._norm(check_order(others[0] if others and others[0] is not None else 2))
            return torch.tensor(norm, dtype=kwargs.get("dtype") or self.dtype, device="cpu")

        def apply(values: Tensor) -> Tensor:
            return operator(values, *others, **kwargs)

        tensors: list[Any] = [one for one in others if isinstance(one, Tensor) and one.ndim]
        if any(type(one) is not type(self) or one.shard is not self.shard for one in tensors):
            self._reject(name)
        if kind == "add" and tensors and not kwargs:
            unsent, mean = tensors[0].parts.unsent, tensors[0].parts.mean
            result = add_rows(parts.unsent, unsent), add_rows(parts.mean, mean)
        elif kind == "clone":
            result = parts.map(torch.clone)
        elif kind == "copy" and tensors:  # Autograd clones a gradient with `new_empty_strided` and `copy_`.
            result = tensors[0].parts.map(torch.clone)
        elif kind in ("zero", "new_empty_strided"):
            result = None, None
        elif kind in _SCALING and not tensors and not kwargs:
            result = parts.map(apply)
        elif kind in _ELEMENTWISE and not tensors and not apply(torch.zeros((), dtype=self.dtype, device="cpu")):
            self._check_is_one_part(name)
            result = parts.map(apply)
        else:
            self._reject(name)
        if kind == name:
            return type(self)(self.shard, self._whole_norm, Parts(*result))
        parts.set(*result)
        return self

    def _norm(self, order: float) -> float:
        self._check_is_one_part("norm")
        if self.parts.unsent is not None:  # As under `no_sync` in plain DDP, this is the rank's own gradient.
            return norm_of(self.parts.unsent, order)
        if order not in self.parts.norms:
            return self._whole_norm(self.shard, self.parts, order)
        return self.parts.norms[order]

    def _check_is_one_part(self, what: str) -> None:
        if self.parts.unsent is not None and self.parts.mean is not None:
            raise InvalidArgumentError(
                f"{what}: only a part of the gradient of {self.shard.name!r} is averaged over the ranks; call this "
                "after a backward pass outside no_sync"
            )

    def _reject(self, what: str) -> NoReturn:
        if what.startswith("_amp_"):
            raise InvalidArgumentError(
                f"GradScaler does not support the sharded table {self.shard.name!r}; use bfloat16 without a scaler"
            )
        raise InvalidArgumentError(
            f"{what}: expected a tensor with values, got the gradient of {self.shard.name!r}, which is sharded over "
            "the ranks; you can take its norm, scale it, clip it, and apply it with an optimizer of gq.torch.optim"
        )

    @property
    def data(self) -> Tensor:
        """The gradient, detached from the graph."""
        return self.detach()

    @data.setter
    def data(self, data: Tensor) -> None:
        if type(data) is not ShardedTableGradient or data.shard is not self.shard:
            self._reject("an assignment to .data")
        self.parts = data.parts

    def __reduce_ex__(self, protocol: SupportsIndex) -> NoReturn:
        self._reject("pickling")

    def __deepcopy__(self, memo: dict[int, object]) -> Tensor:
        return self.clone()

    def __repr__(self) -> str:
        return f"<gradient of {self.shard.name!r}, sharded over the ranks>"


def add_rows(first: Rows | None, second: Rows | None) -> Rows | None:
    """Return the sum of two parts, in new memory."""
    if first is None or second is None:
        only = first or second
        return only and Rows(only.ids, only.values.clone())
    return Rows(*merged(np.concatenate([first.ids, second.ids]), torch.cat([first.values, second.values])))


def norm_of(rows: Rows | None, order: float) -> float:
    """Return the norm of a part."""
    if rows is None or not len(rows.ids):
        return 0.0
    return float(torch.linalg.vector_norm(rows.values, order))
