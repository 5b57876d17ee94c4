"""Runs `nn.init` on a table that other processes store.

PyTorch discards writes on ``meta``, so a table from there starts as NaN. Using it raises until no NaN is left.
"""

from __future__ import annotations

import functools
import math
from collections.abc import Callable, Mapping, Sequence
from typing import Any, NamedTuple

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor, nn

from gradquorum.core.engine.keys import fractions
from gradquorum.core.errors import InvalidArgumentError
from gradquorum.tables.initializers import Initializer, Normal, Uniform
from gradquorum.torch import _compat
from gradquorum.torch.patches import Function, Patches
from gradquorum.torch.weights.placeholders.remote import AbstractRemoteTable


def uninitialized_error(operation: str, name: str, remedy: str) -> InvalidArgumentError:
    """Return the error for using a table from ``meta`` that still lacks values. `remedy` says when to initialize it."""
    return InvalidArgumentError(
        f"{operation}: expected values in all rows of {name!r}, but it was created on the meta device, where PyTorch "
        f"discards them. {remedy}, call its module's reset_parameters() or an initializer such as "
        "nn.init.normal_(weight), or load a checkpoint. Nothing has changed"
    )


class _TruncatedNormal(Initializer, frozen=True):
    mean: float
    std: float
    low: float
    high: float

    def _from_bits(self, bits: NDArray[np.uint64]) -> NDArray[np.float64]:
        std = -self.std if self.low > self.mean else self.std  # The distribution function is precise in its left tail.
        first, last = (math.erfc((self.mean - bound) / std / math.sqrt(2)) / 2 for bound in (self.low, self.high))
        quantiles = first + (last - first) * (fractions(bits >> np.uint64(12), 52) + 2.0**-53)
        values: Tensor = torch.special.ndtri(torch.from_numpy(quantiles)) * std + self.mean
        return values.clamp(self.low, self.high).numpy()


def _truncated_normal(tensor: Tensor, mean: float, std: float, a: float, b: float) -> Initializer:
    return _TruncatedNormal(float(mean), float(std), *np.nan_to_num([float(a), float(b)]).tolist())


def _kaiming_uniform(tensor: Tensor, a: float, mode: str, nonlinearity: Any) -> Initializer:
    fans = {"fan_in": tensor.shape[1], "fan_out": tensor.shape[0]}
    if mode.lower() not in fans:
        raise InvalidArgumentError(f"mode: expected 'fan_in' or 'fan_out', got {mode!r}")
    bound = nn.init.calculate_gain(nonlinearity, a) * math.sqrt(3 / fans[mode.lower()])
    return Uniform(-bound, bound)


_INITIALIZERS: dict[str, Callable[..., Initializer]] = {
    "normal_": lambda tensor, mean=0.0, std=1.0: Normal(mean, std),
    "uniform_": lambda tensor, a=0.0, b=1.0, **bounds: Uniform(bounds.get("from", a), bounds.get("to", b)),
    "constant_": lambda tensor, val: Uniform(val, val),
    "zero_": lambda tensor: Uniform(0, 0),
    "kaiming_uniform_": _kaiming_uniform,
    _compat.TRUNCATED_NORMAL: _truncated_normal,
}
"""The functions behind `nn.init` and the methods of a tensor, with PyTorch's names for their arguments."""


class Drawing(NamedTuple):
    """A call of an initializer."""

    initializer: Initializer
    generator: torch.Generator | None

    def draw_seed(self) -> int:
        """Return the number that determines all values."""
        return int(torch.randint(2**63 - 1, (), generator=self.generator, device="cpu"))


def as_drawing(name: str, args: Sequence[object], kwargs: Mapping[str, Any]) -> Drawing | None:
    """Return what the function `name` would do to a table, or None if it is no initializer."""
    if name not in _INITIALIZERS:
        return None
    options = dict(kwargs)
    generator = options.pop("generator", None)
    return Drawing(_INITIALIZERS[name](*args, **options), generator)


@functools.cache
def patch_initializers() -> None:
    """Handle the two initializers of PyTorch that read a table or take a view of it after they have overwritten it."""

    def truncated_normal(original: Function, tensor: Tensor, *args: object, **kwargs: object) -> object:
        if isinstance(tensor, AbstractRemoteTable):
            return tensor.__torch_function__(original, (), (tensor, *args), kwargs)
        return original(tensor, *args, **kwargs)

    def zero_padding(original: Function, module: nn.Embedding | nn.EmbeddingBag) -> None:
        if module.padding_idx is not None and isinstance(module.weight, AbstractRemoteTable):
            module.weight.zero_rows([module.padding_idx])
        else:
            original(module)

    patches = Patches()
    if hasattr(nn.init, _compat.TRUNCATED_NORMAL):
        patches.wrap(nn.init, _compat.TRUNCATED_NORMAL, truncated_normal)
    for kind in nn.Embedding, nn.EmbeddingBag:
        if _compat.ZERO_PADDING_METHOD in vars(kind):
            patches.wrap(kind, _compat.ZERO_PADDING_METHOD, zero_padding)
