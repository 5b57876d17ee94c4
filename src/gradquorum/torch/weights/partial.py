"""A guard that keeps some rows of a table, or of its optimizer state, from passing for the whole."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any, NoReturn, Self, SupportsIndex

import torch
from torch import Tensor

from gradquorum.core.errors import InvalidArgumentError
from gradquorum.torch import _compat
from gradquorum.torch.weights.base import READ_MEMORY, find, name_of, replaced
from gradquorum.torch.weights.row_operations import REDUCTIONS

_ELEMENTWISE = frozenset({"zero_", "fill_", "copy_", "_to_copy", "zeros_like", "ones_like", "full_like"})
"""The elementwise operations that lack PyTorch's tag `pointwise`."""


class PartialTensor(Tensor):
    """Stands for rows that are not indexed by id. Elementwise operations work, and all others raise.

    Attributes:
        read: returns the rows. It is None if they are gone.
        what: describes the tensor and the remedy, for errors.
        has_all_rows: whether no other rank has rows, so that reductions work too.
    """

    read: Callable[[], Tensor] | None
    what: str
    has_all_rows: bool

    __torch_function__ = _compat.no_torch_function

    @torch.inference_mode(False)
    def __new__(cls, like: Tensor, read: Callable[[], Tensor] | None, what: str, *, has_all_rows: bool = False) -> Self:
        """Create a guard with the shape and dtype of `like`."""
        self = _compat.make_wrapper_subclass(cls, like.shape, dtype=like.dtype, device=like.device)
        self.read, self.what, self.has_all_rows = read, what, has_all_rows
        return self

    def rows(self, use: str) -> Tensor:
        """Return the rows as a plain tensor."""
        return self.read() if self.read else self.reject(use)

    def reject(self, use: str) -> NoReturn:
        """Raise the error for an operation that needs the whole tensor."""
        raise InvalidArgumentError(f"{use}: expected an ordinary tensor, got {self.what}")

    @classmethod
    def __torch_dispatch__(
        cls, operator: Any, types: Sequence[type], args: Sequence[Any] = (), kwargs: Any = None
    ) -> Any:
        name, kwargs = name_of(operator), kwargs or {}
        tensors = find(Tensor, (*args, *kwargs.values()))
        first: PartialTensor = find(cls, tensors)[0]
        if name in ("detach", "alias"):
            return cls(first, first.read, first.what, has_all_rows=first.has_all_rows)
        reduces = first.has_all_rows and (name in REDUCTIONS or name in ("mean", "std"))
        is_elementwise = name in _ELEMENTWISE or torch.Tag.pointwise in operator.tags
        if not (reduces or is_elementwise) or any(type(one) is not cls and one.ndim for one in tensors):
            first.reject(name)
        args, kwargs = replaced(cls, lambda one: one.rows(name), (args, kwargs))
        result = operator(*args, **kwargs)
        if first.has_all_rows:
            return result
        return cls(result, lambda: result, first.what)

    def __reduce_ex__(self, protocol: SupportsIndex) -> Any:
        if not self.has_all_rows:
            self.reject("pickling")
        return torch.empty(self.shape, dtype=self.dtype, device=self.device).__reduce_ex__(protocol)

    def __deepcopy__(self, memo: dict[int, object]) -> Tensor:
        if not self.has_all_rows:
            return self.clone()
        return torch.empty(self.shape, dtype=self.dtype, device=self.device)

    def __repr__(self) -> str:
        return f"<{self.what}>"


for _name in READ_MEMORY:  # These methods bypass `__torch_dispatch__`.
    setattr(PartialTensor, _name, lambda self, *_, use=_name, **__: self.reject(use))
