"""Extends the mirror's `Anatomy` to tensors and modules."""

from __future__ import annotations

from collections.abc import Callable
from typing import cast

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor, nn

from gradquorum.pool.mirror.anatomy import Anatomy, Kind
from gradquorum.pool.pickling import PicklingRules
from gradquorum.torch import _compat
from gradquorum.torch.tensors import address_of
from gradquorum.torch.weights.keyed.copies import is_expired, make_guard
from gradquorum.torch.workers.pool.pickling import bytes_of


def is_dense(value: object) -> bool:
    """Return whether a value is an array or a plain tensor whose elements can be read as bytes."""
    if isinstance(value, np.ndarray):
        return not value.dtype.hasobject
    if not isinstance(value, Tensor) or type(value) not in (Tensor, nn.Parameter):
        return False
    return value.layout is torch.strided and value.is_cpu and not (value.is_quantized or value.is_nested)


def _version(tensor: Tensor) -> int | None:
    return None if tensor.is_inference() else _compat.version_of(tensor)


class TorchAnatomy(Anatomy):
    """Takes apart the objects of a PyTorch program."""

    def _kind_of_type(self, cls: type) -> Kind:
        if issubclass(cls, Tensor):
            return Kind.ARRAY
        if issubclass(cls, torch.optim.Optimizer | _compat.SCRIPTED_MODULE):
            return Kind.OPAQUE
        if issubclass(cls, nn.Module):
            return Kind.INSTANCE
        if issubclass(cls, torch.dtype | torch.device | torch.layout):
            return Kind.CONSTANT
        return super()._kind_of_type(cls)

    def _kind_of_array(self, array: object) -> Kind:
        if not isinstance(array, Tensor):
            return super()._kind_of_array(array)
        return Kind.ARRAY if is_dense(array) else Kind.OPAQUE

    def header(self, thing: object) -> object:
        if not isinstance(thing, Tensor):
            return super().header(thing)
        # The version counter misses writes through `.data` and by `BatchNorm`, which only `summary` detects.
        if is_dense(thing):
            return _version(thing), thing.shape, thing.dtype, thing.requires_grad, address_of(thing)
        with _compat.unguarded():
            return _version(thing)

    def is_trainable(self, array: object) -> bool:
        # A frozen parameter may be unfrozen later.
        return isinstance(array, nn.Parameter) or (isinstance(array, Tensor) and array.requires_grad and array.is_leaf)

    def memory_of(self, array: object) -> memoryview | None:
        if not isinstance(array, Tensor):
            return super().memory_of(array)
        return bytes_of(array).data if array.is_contiguous() and not (array.is_conj() or array.is_neg()) else None

    def addresses_of(self, arrays: list[object]) -> object:
        return [address_of(array) for array in arrays if type(array) is Tensor or type(array) is nn.Parameter]

    def _bytes_of(self, array: object) -> NDArray[np.uint8]:
        if is_expired(array):  # It was a plain tensor when it was first read.
            return np.empty(0, np.uint8)
        return np.asarray(bytes_of(array)) if isinstance(array, Tensor) else super()._bytes_of(array)

    def content_of(self, thing: object) -> object:
        if is_expired(thing):
            return thing.what, False
        if isinstance(thing, Tensor):
            return thing.detach(), thing.requires_grad and thing.is_leaf
        return super().content_of(thing)

    def overwrite(self, copy: object, content: object) -> None:
        if not isinstance(copy, Tensor):
            super().overwrite(copy, content)
            return
        values, requires_grad = cast(tuple[Tensor | str, bool], content)
        if isinstance(values, str):  # The tensor has expired, and this is its description.
            make_guard(copy, values)
            return
        # Set `.data` instead of calling `copy_`: the shape may differ, and the old memory may be read-only.
        copy.requires_grad_(False).data = values
        copy.requires_grad_(requires_grad)


class SharingAnatomy(TorchAnatomy):
    """Takes the views of the parameters for constants, because the workers share their memory."""

    def __init__(self, reader: TorchAnatomy, reduce_shared: Callable[[object], object]) -> None:
        """`reader` reads the arrays, so that both read each only once. `reduce_shared` is the placement's reducer."""

        def reduce(thing: object) -> object:
            reduced = reduce_shared(thing)
            return reader.rules.reduce(thing) if reduced is NotImplemented else reduced

        super().__init__(PicklingRules(reader.rules.known, reduce))
        self._reader = reader
        self._reduce_shared = reduce_shared

    def _kind_of_array(self, array: object) -> Kind:
        if is_dense(array) and self._reduce_shared(array) is not NotImplemented:
            return Kind.CONSTANT
        return super()._kind_of_array(array)

    def summary(self, thing: object, kind: Kind) -> object:
        return self._reader.summary(thing, kind) if kind is Kind.ARRAY else super().summary(thing, kind)
