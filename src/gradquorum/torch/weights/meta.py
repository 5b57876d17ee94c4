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
    """Return whether a table on ``meta`` was written by anything but the constructors of PyTorch's embeddings.

    The only trace of a write is the version counter. A write through ``.data`` leaves none, nor does `trunc_normal_`.
    """
    default_version = 0
    for module in modules:
        kind = nn.EmbeddingBag if isinstance(module, nn.EmbeddingBag) else nn.Embedding
        if getattr(type(module), "reset_parameters", None) is not kind.reset_parameters:
            return True
        twin = kind(1, 1, padding_idx=None if module.padding_idx is None else 0, device="meta")
        default_version = max(default_version, _compat.version_of(twin.weight))
    return _compat.version_of(weight) > default_version


def sample_ids(num_rows: int) -> NDArray[np.int64]:
    """Return the rows that show whether a table has been initialized or loaded since it was drawn."""
    return np.arange(0, num_rows, max(num_rows // _SAMPLE_SIZE, 1), dtype=np.int64)


def lost_initializer_error(name: str, remedy: str) -> InvalidArgumentError:
    """Return the error for training a table whose initializer was lost."""
    return InvalidArgumentError(
        f"step: expected {name!r} to have the values of your initializer, got standard normal ones, because PyTorch "
        f"discards writes on the meta device; {remedy}, or load a checkpoint. Nothing has changed"
    )
