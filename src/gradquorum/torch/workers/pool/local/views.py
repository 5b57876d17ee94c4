"""Finds the program's views of the parameters, which must move to shared memory with them."""

from __future__ import annotations

import gc
from collections.abc import Sequence

import torch
from torch import Tensor

from gradquorum.torch import _compat
from gradquorum.torch.weights.sparsified.watched import Alias


def find_views(tensors: Sequence[Tensor]) -> list[Tensor]:
    """Return all tensors of the program that share memory with one of `tensors`, except parameters and graph nodes.

    This searches all Python objects. So call it only if a storage has users that are not known otherwise.
    """
    spans: dict[int, list[range]] = {}
    for tensor in tensors:
        address, span = _span(tensor)
        spans.setdefault(address, []).append(span)
    views = []
    for thing in gc.get_objects():
        if (type(thing) is Tensor or type(thing) is Alias) and _is_plain_memory(thing):
            address, span = _span(thing)
            if any(span.start < one.stop and one.start < span.stop for one in spans.get(address, ())):
                views.append(thing)
    return views


def _is_plain_memory(tensor: Tensor) -> bool:
    with _compat.unguarded():
        if not tensor.is_cpu or tensor.layout is not torch.strided or tensor.is_nested or tensor.requires_grad:
            return False
        try:
            return bool(tensor.numel() and tensor.untyped_storage().data_ptr())
        except RuntimeError:  # The tensors of `torch.func`, for example, have no storage.
            return False


def _span(tensor: Tensor) -> tuple[int, range]:
    """Return the address of a tensor's storage, and the bytes in it that the tensor may use."""
    with _compat.unguarded():
        last = sum((size - 1) * stride for size, stride in zip(tensor.shape, tensor.stride(), strict=True))
        start = int(tensor.storage_offset()) * tensor.element_size()
        return tensor.untyped_storage().data_ptr(), range(start, start + (last + 1) * tensor.element_size())
