"""Detects that a program has initialized a table on ``meta``, where PyTorch discards the values."""

from __future__ import annotations

from collections.abc import Sequence

import numpy as np
from numpy.typing import NDArray
from torch import Tensor, nn

from gradquorum.core.errors import InvalidArgumentError
from gradquorum.torch import _compat

_SAMPLE_SIZE = 64


def has_lost_initializer(weight: Tensor, modules: Sequence[nn.Module]) -> bool:
    """Return whether a table on ``meta`` may have been written by anything but PyTorch's constructors.

    The only trace of a write is the version counter. A write through ``.data`` leaves none, nor does `trunc_normal_`.
    A copy starts a new count, so its original's initializer is missed too.
    """
    for module in modules:
        kind = nn.EmbeddingBag if isinstance(module, nn.EmbeddingBag) else nn.Embedding
        if getattr(type(module), "reset_parameters", None) is not kind.reset_parameters:
            return True
    return all(_compat.version_of(weight) > _compat.version_of(new_on_meta(weight, one)) for one in modules)


def new_on_meta(weight: Tensor, module: nn.Module) -> Tensor:
    """Return a table on ``meta`` that is like `weight`, and has had only the writes of PyTorch's constructor."""
    padding_idx = None if getattr(module, "padding_idx", None) is None else 0
    return nn.Embedding(weight.shape[0], weight.shape[1], padding_idx, dtype=weight.dtype, device="meta").weight


def sample_ids(num_rows: int) -> NDArray[np.int64]:
    """Return the rows that show whether a table has been initialized or loaded since it was drawn."""
    return np.arange(0, num_rows, max(num_rows // _SAMPLE_SIZE, 1), dtype=np.int64)


def excess_of_unchanged(drawn: NDArray[np.generic], current: NDArray[np.generic]) -> int:
    """Return how many more of the drawn values are unchanged than changed. The zeros of padding rows do not count."""
    are_unchanged = np.equal(drawn, current)[drawn.nonzero()]
    return int(2 * are_unchanged.sum() - are_unchanged.size)


def lost_initializer_error(name: str, remedy: str) -> InvalidArgumentError:
    """Return the error for training a table whose initializer may have been lost."""
    return InvalidArgumentError(
        f"step: expected {name!r} to have the values of your initializer, got mostly standard normal ones. The table "
        f"was written on the meta device, where PyTorch discards values; {remedy}, or load a checkpoint. To "
        "keep the standard normal values, remove any write to the table on the meta device, including "
        "reset_parameters and the zeroing of a padding row. Nothing has changed"
    )
