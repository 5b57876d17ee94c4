"""Notices when the program has a table's storage or address. Reads through those cannot be intercepted.

An address is only a number, so it counts for as long as the memory exists. The exception is that of a `state_dict`'s
tensor, which a saver needs only while it writes.
"""

from __future__ import annotations

import sys
import weakref
from collections.abc import Callable

import torch
from torch import Tensor, UntypedStorage, nn

from gradquorum.torch.kernels.sizes import is_large_matrix
from gradquorum.torch.patches import Patches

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
