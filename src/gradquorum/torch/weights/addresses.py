"""Notices when the program has a table's storage or address. Reads through those cannot be intercepted.

An address is only a number, so it counts for as long as the memory exists. The exception is that of a `state_dict`'s
tensor, which a saver needs only while it writes.
"""

from __future__ import annotations

import copy
import sys
import weakref
from collections.abc import Callable, Sequence
from typing import SupportsIndex, TypeVar

import numpy as np
import torch
from torch import Tensor, UntypedStorage, nn

from gradquorum.torch import _compat
from gradquorum.torch.kernels.choice import is_large_matrix
from gradquorum.torch.patches import Function, Patches
from gradquorum.torch.weights.base import TransparentTensorMeta, memory_of, name_of, replaced

T = TypeVar("T")

ADDRESSES = frozenset(name for name in ("data_ptr", "const_data_ptr") if hasattr(Tensor, name))
"""The methods of a tensor that return its address."""
STORAGES = frozenset({"untyped_storage", "storage"})
"""The methods that return its storage, which has the address too."""

_given_out: weakref.WeakSet[UntypedStorage] = weakref.WeakSet()


class _SaversAddress(int):
    """An address that holds its storage, so that `is_storage_kept` is true for as long as it exists."""

    storage: UntypedStorage

    def __reduce__(self) -> tuple[object, ...]:
        return int, (int(self),)


def give_out(memory: Tensor, method: str, *, is_for_saving: bool = False) -> object:
    """Return and record the result of one of a plain tensor's `ADDRESSES` or `STORAGES`."""
    result = getattr(Tensor, method)(memory)
    if not is_for_saving:
        _given_out.add(memory.untyped_storage())
    elif method in ADDRESSES:
        result = _SaversAddress(result)
        result.storage = memory.untyped_storage()
    return result


class View(Tensor, metaclass=TransparentTensorMeta):
    """A view of an up-to-date table. It acts as a plain tensor, but records that the program takes its address."""

    @classmethod
    def __torch_function__(
        cls,
        function: Function,
        types: Sequence[type],
        args: Sequence[object] = (),
        kwargs: dict[str, object] | None = None,
    ) -> object:
        name, kwargs = name_of(function), kwargs or {}
        if not all(kind is cls or kind is Tensor for kind in types):
            with _compat.unguarded():  # The other subclass must see the call, as it would with a plain tensor.
                args, kwargs = replaced(cls, lambda one: one.view_as(one), (args, kwargs))
            return function(*args, **kwargs)
        with _compat.unguarded():
            source = args[0] if args else None
            if type(source) is not View:
                return function(*args, **kwargs)
            if name in ADDRESSES or name in STORAGES:
                return give_out(memory_of(source), name)
            return mark_views(function(*args, **kwargs), source)

    def _plain(self) -> Tensor:
        with _compat.unguarded():
            plain = memory_of(self).requires_grad_(self.requires_grad)
        vars(plain).update(vars(self))
        return plain

    def __reduce_ex__(self, protocol: SupportsIndex) -> str | tuple[object, ...]:
        return self._plain().__reduce_ex__(protocol)  # type: ignore[no-any-return]

    def __deepcopy__(self, memo: dict[int, object]) -> Tensor:
        return copy.deepcopy(self._plain(), memo)

    def __repr__(self) -> str:
        with _compat.unguarded():
            return repr(self.view_as(self) if self.grad_fn else self._plain())


def mark_views(result: T, source: Tensor) -> T:
    """Turn each plain tensor in an operation's result that shares the memory of `source` into a `View`."""
    for one in result if isinstance(result, tuple | list) and result and isinstance(result[0], Tensor) else [result]:
        tensor = one.base if isinstance(one, np.ndarray) else one
        # A tracer or a compiled graph does not support the subclass as its input.
        if type(tensor) is not Tensor or _compat.is_transformed() or _compat.has_compiled():
            continue
        if _compat.has_storage(tensor) and _compat.is_alias_of(tensor, source):
            tensor.__class__ = View
    return result


def record_ctypes(original: Function, handle: object, array: object, *args: object, **kwargs: object) -> None:
    """Create an array's `ctypes` attribute, and record the address if the array shows a table."""
    original(handle, array, *args, **kwargs)
    while isinstance(array, np.ndarray):
        array = array.base
    if type(array) is View:
        give_out(memory_of(array), "data_ptr")


def watch_parameters(patches: Patches, min_size: int) -> None:
    """Record the addresses of the plain matrices that `enable` may sparsify later."""

    def recording(method: str) -> Callable[[nn.Parameter], object]:
        def address(parameter: nn.Parameter) -> object:
            is_plain = type(parameter) is nn.Parameter and not torch.compiler.is_compiling()
            if is_plain and is_large_matrix(parameter, min_size):
                return give_out(parameter, method)
            return getattr(Tensor, method)(parameter)

        return address

    for method in ADDRESSES - vars(nn.Parameter).keys():
        setattr(nn.Parameter, method, recording(method))
        patches.callback(delattr, nn.Parameter, method)


def is_handed_out(memory: Tensor) -> bool:
    """Return whether the program may have a plain tensor's storage or address."""
    return memory.untyped_storage() in _given_out or is_storage_kept(memory)


def is_storage_kept(memory: Tensor) -> bool:
    """Return whether the program holds a tensor's storage object, as `torch.save` does while it writes."""
    unknown = torch.empty(1, device="cpu")
    return sys.getrefcount(memory.untyped_storage()) > sys.getrefcount(unknown.untyped_storage())
