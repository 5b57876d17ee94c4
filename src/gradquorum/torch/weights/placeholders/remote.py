"""The base class of the placeholders for rows that other processes store: Ray's actors, or DDP's ranks."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from typing import Any, NoReturn, SupportsIndex

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor
from torch.nn import functional

from gradquorum.core.errors import InvalidArgumentError
from gradquorum.torch import _compat
from gradquorum.torch.weights.base import find, name_of
from gradquorum.torch.weights.placeholders.lookups import embed, embed_bags
from gradquorum.torch.weights.placeholders.table import CONVERSIONS, AbstractTableWeight


class AbstractRemoteTable(AbstractTableWeight):
    """A weight that intercepts lookups, so that its module keeps its class and hooks. It cannot be saved or copied.

    Attributes:
        passes_for_meta: whether `state_dict` returns a ``meta`` tensor instead of raising. Checkpoints set this.
    """

    passes_for_meta = False

    def raise_no_values(self, what: str) -> NoReturn:
        """Raise the error for an operation that needs the whole table."""
        raise NotImplementedError

    def zero_rows(self, ids: list[int]) -> None:
        """Set padding rows to zeros."""
        raise NotImplementedError

    def _call(self, function: Callable[..., Any], args: Sequence[Any], kwargs: dict[str, Any]) -> Any:
        """Run a function that this base class does not handle, or raise."""
        raise NotImplementedError

    @classmethod
    def __torch_function__(
        cls, function: Callable[..., Any], types: Sequence[type], args: Sequence[Any] = (), kwargs: Any = None
    ) -> Any:
        name, kwargs = name_of(function), kwargs or {}
        weight: AbstractRemoteTable = find(cls, (*args, *kwargs.values()))[0]
        with _compat.unguarded():
            if function in (functional.embedding, functional.embedding_bag) and args[1] is weight:
                return _look_up(weight, function, args[0], kwargs)
            if name in CONVERSIONS:
                # Convert an empty tensor, to learn whether the conversion does anything.
                empty = torch.empty(0, dtype=weight.dtype, device="cpu")
                result = function(*(empty if one is weight else one for one in args), **kwargs)
                if args[0] is not weight or isinstance(result, str):
                    return result
                asks_for_copy = kwargs.get("copy") or (len(args) > 3 and args[-1] is True and type(args[-2]) is bool)
                if result.is_cpu and result.dtype is weight.dtype and not asks_for_copy:  # This includes "cpu:0".
                    return weight
            if name == "data=" and args[0] is args[1]:  # `Module.to` does this.
                return None
            if weight.passes_for_meta and name == "detach":
                return torch.empty(weight.shape, dtype=weight.dtype, device="meta")
            if weight.passes_for_meta and name == "copy_" and args[1].is_meta:
                return weight
        return cls._call(weight, function, args, kwargs)

    def check_is_readable(self, what: str) -> NoReturn:
        """Raise, because the whole table must be gathered first."""
        self.raise_no_values(what)

    def __reduce_ex__(self, protocol: SupportsIndex) -> NoReturn:
        self.raise_no_values("pickling")

    def __deepcopy__(self, memo: dict[int, object]) -> NoReturn:
        self.raise_no_values("deepcopy")


class AbstractPoolTable(AbstractRemoteTable):
    """A table that a pool stores on Ray. Checkpoints and `freeze` know a pool only through these methods."""

    def check_loaded(self, operation: str) -> None:
        """Raise if the table is from ``meta``, and the program has yet to initialize or load it."""
        raise NotImplementedError

    def export(self) -> Tensor:
        """Return a copy of all rows."""
        raise NotImplementedError

    def names_in_pool(self) -> list[str]:
        """Return the names of all the pool's tables."""
        raise NotImplementedError

    def save_pool(self, folder: str, rest: Mapping[str, NDArray[np.generic]] | None = None) -> None:
        """Write a checkpoint of all the pool's tables. `rest` is the remaining state of the model."""
        raise NotImplementedError

    def restore_pool(self, folder: str) -> None:
        """Load all the pool's tables."""
        raise NotImplementedError


def _look_up(weight: AbstractTableWeight, function: object, ids: Tensor, options: dict[str, Any]) -> Any:
    """Implement `functional.embedding` or `functional.embedding_bag`. `options` has their keyword arguments."""
    if options["max_norm"] is not None or options["scale_grad_by_freq"]:
        raise options_error(weight.member)
    padding_idx = options["padding_idx"]
    if padding_idx is not None and padding_idx < 0:
        padding_idx += weight.table.shape[0]
    if function is functional.embedding:
        return embed(weight, ids, padding_idx)
    names = "offsets", "per_sample_weights", "mode", "include_last_offset"
    offsets, factors, mode, include_last_offset = (options[name] for name in names)
    return embed_bags(weight, ids, offsets, factors, mode, include_last_offset, padding_idx)


def options_error(name: str) -> InvalidArgumentError:
    """Return the error for embedding options that the shards do not support."""
    return InvalidArgumentError(
        f"{name}: a sharded table does not support max_norm or scale_grad_by_freq; scale the embedding's output instead"
    )
