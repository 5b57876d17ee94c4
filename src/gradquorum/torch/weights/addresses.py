"""Notices when the program has a table's storage or address. Reads through those cannot be intercepted."""

from __future__ import annotations

import gc
import sys
import weakref

import torch
from torch import Tensor, UntypedStorage, nn

from gradquorum.torch import _compat
from gradquorum.torch.kernels.choice import is_large_matrix

_given_out: dict[int, _Addresses] = {}
"""The addresses by the `id` of their storage. An entry may outlive its storage."""
_collected_for: weakref.WeakSet[UntypedStorage] = weakref.WeakSet()
"""The storages for which another garbage collection would be in vain."""


class _Addresses:
    """The results of `data_ptr` for one storage.

    Attributes:
        storage: returns the storage, while it exists.
        num_alive: how many of them still exist.
        num_uncompared: how many were never compared or hashed. They may live on in C code, or in another number.
    """

    def __init__(self, storage: UntypedStorage) -> None:
        self.storage = _compat.weak_storage(storage)
        self.num_alive = self.num_uncompared = 0


def _addresses_of(storage: UntypedStorage) -> _Addresses | None:
    addresses = _given_out.get(id(storage))
    return addresses if addresses is not None and addresses.storage() is storage else None


def _track(storage: UntypedStorage) -> _Addresses:
    """Return a new entry for a storage, and drop the entries whose storage is gone."""
    for key, addresses in list(_given_out.items()):
        if addresses.storage() is None:
            _given_out.pop(key, None)
    addresses = _given_out[id(storage)] = _Addresses(storage)
    return addresses


class _Address(int):
    """A result of `data_ptr`. Libraries compare addresses to find tied weights, which must not end deferring."""

    addresses: _Addresses | None = None
    is_compared = False

    def _note_comparison(self) -> None:
        if self.addresses and not self.is_compared:
            self.is_compared = True
            self.addresses.num_uncompared -= 1

    def __eq__(self, other: object) -> bool:
        self._note_comparison()
        return other == int(self)  # If `other` is an address too, this notes its comparison.

    def __ne__(self, other: object) -> bool:
        return not self == other

    def __hash__(self) -> int:
        self._note_comparison()
        return super().__hash__()

    def __reduce__(self) -> tuple[object, ...]:
        return int, (int(self),)

    def __del__(self) -> None:
        if self.addresses:
            self.addresses.num_alive -= 1


def give_address(memory: Tensor, *, is_for_saving: bool = False) -> int:
    """Return and record a plain tensor's address. A saver's address counts only while it exists."""
    address = _Address(Tensor.data_ptr(memory))
    storage = memory.untyped_storage()
    address.addresses = _addresses_of(storage) or _track(storage)
    address.addresses.num_alive += 1
    address.addresses.num_uncompared += not is_for_saving
    address.is_compared = is_for_saving
    return address


def parameter_address(min_size: int, parameter: nn.Parameter) -> int:
    """Implement `Parameter.data_ptr`, and record the addresses of the matrices that `enable` may sparsify later."""
    is_plain = type(parameter) is nn.Parameter and not torch.compiler.is_compiling()
    if is_plain and is_large_matrix(parameter, min_size):
        return give_address(parameter)
    return Tensor.data_ptr(parameter)


def is_handed_out(memory: Tensor) -> bool:
    """Return whether the program may have a plain tensor's storage or address."""
    addresses = _addresses_of(memory.untyped_storage())
    return bool(addresses and (addresses.num_alive or addresses.num_uncompared)) or is_storage_kept(memory)


def is_storage_kept(memory: Tensor) -> bool:
    """Return whether the program holds a tensor's storage object, as `torch.save` does while it writes."""
    if _compat.SAVE_LEAKS:
        _release_saved_storage(memory)
    return _has_references(memory)


def _has_references(memory: Tensor) -> bool:
    unknown = torch.empty(1, device="cpu")
    return sys.getrefcount(memory.untyped_storage()) > sys.getrefcount(unknown.untyped_storage())


def _release_saved_storage(memory: Tensor) -> None:
    """Collect garbage if `torch.save` may have leaked a storage. A training loop may never trigger a collection."""
    if gc.isenabled() and memory.untyped_storage() not in _collected_for:
        for generation in 1, 2:  # A full collection is slow, and rarely needed.
            if _has_references(memory):
                gc.collect(generation)
    if not _has_references(memory):
        _collected_for.discard(memory.untyped_storage())
    elif gc.isenabled():
        _collected_for.add(memory.untyped_storage())
