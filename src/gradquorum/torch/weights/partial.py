"""A guard that keeps some rows of a table, or of its optimizer state, from passing for the whole."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any, NoReturn, Self, SupportsIndex

import torch
from torch import Tensor

from gradquorum.core.errors import InvalidArgumentError
from gradquorum.torch import _compat
from gradquorum.torch.weights.base import READ_MEMORY, find, name_of, replaced
from gradquorum.torch.weights.row_operations import REDUCTIONS, Call

_ELEMENTWISE = frozenset({"zero_", "fill_", "copy_", "_to_copy", "zeros_like", "ones_like", "full_like"})
"""The elementwise operations that lack PyTorch's tag `pointwise`."""


class PartialTensor(Tensor):
    """Stands for rows that are not indexed by id. Elementwise operations work, and all others raise.

    Attributes:
        read: returns the rows. It is None if they are gone.
        write: stores changed rows, if `read` returns a copy.
        what: describes the tensor and the remedy, for errors.
        has_all_rows: whether no other rank has rows, so that reductions work too.
    """

    read: Callable[[], Tensor] | None
    write: Callable[[Tensor], None] | None = None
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

    def alias(self, what: str, *, has_all_rows: bool) -> Self:
        """Return another guard for the same rows."""
        other = type(self)(self, self.read, what, has_all_rows=has_all_rows)
        other.write = self.write
        return other

    @property
    def data(self) -> Tensor:
        """The tensor itself. An assignment overwrites the rows."""
        return self

    @data.setter
    def data(self, data: Tensor) -> None:
        if data is not self:
            self.copy_(data)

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
            return first.alias(first.what, has_all_rows=first.has_all_rows)
        # Checks such as ``isnan().any()`` are useful even if each rank sees only its rows.
        reduces = name in ("any", "all") or (first.has_all_rows and (name in REDUCTIONS or name in ("mean", "std")))
        reduces = reduces and Call(operator, name, args[1:], kwargs).reduces_everything
        is_in_place = name.endswith("_")
        is_elementwise = name in _ELEMENTWISE or torch.Tag.pointwise in operator.tags
        if is_in_place and name.startswith("_foreach_") and not find(Tensor, args[1:]):
            is_elementwise, tensors = True, find(cls, tensors)
        if not (reduces or is_elementwise) or any(type(one) is not cls and one.ndim for one in tensors):
            first.reject(name)
        rows = {id(one): one.rows(name) for one in find(cls, tensors)}
        plain_args, plain_kwargs = replaced(cls, lambda one: rows[id(one)], (args, kwargs))
        result = operator(*plain_args, **plain_kwargs)
        for written in find(cls, [args[0] if is_in_place else kwargs.get("out")]):
            if written.write is not None:
                written.write(rows[id(written)])
        if reduces or result is None:
            return result
        like = result.new_empty(()).expand(first.shape)
        return cls(like, lambda: result, first.what, has_all_rows=first.has_all_rows)

    def _memory(self, use: str) -> Tensor:
        return self.rows(use) if self.numel() else torch.empty(self.shape, dtype=self.dtype, device=self.device)

    def share_memory_(self) -> Self:
        """Do nothing, because only this process updates the rows."""
        return self

    def data_ptr(self) -> int:
        """Return the address of the rows."""
        return self._memory("data_ptr").data_ptr()

    def untyped_storage(self) -> torch.UntypedStorage:
        """Return the storage of the rows."""
        return self._memory("untyped_storage").untyped_storage()

    def __reduce_ex__(self, protocol: SupportsIndex) -> Any:
        if not self.has_all_rows:
            self.reject("pickling")
        return self._memory("pickling").__reduce_ex__(protocol)

    def __deepcopy__(self, memo: dict[int, object]) -> Tensor:
        return self.clone()

    def __repr__(self) -> str:
        return f"<{self.what}>"


for _name in READ_MEMORY:  # These methods bypass `__torch_dispatch__`.
    setattr(PartialTensor, _name, lambda self, *_, use=_name, **__: self.reject(use))
