"""Conversion of gradients between the dense and the sparse layout, before they go into an accumulator.

PyTorch may give a parameter a dense gradient in one backward pass and a sparse one in the next. But an accumulator
expects a fixed layout for each parameter, which the parameter's `spec` declares.

In all functions, `what` names the gradient in error messages, and `device` is the GPU of its member, or None.
"""

from __future__ import annotations

from typing import Any

import numpy as np
import torch
from numpy.typing import NDArray

from gradquorum.core.errors import InvalidArgumentError
from gradquorum.core.inputs.frameworks import from_torch
from gradquorum.core.inputs.specs import DenseSpec, SparseSpec
from gradquorum.torch.weights.gradients import KeyedGradient, TableGradient, as_slices


def for_member(what: str, grad: Any, spec: SparseSpec | DenseSpec | None) -> Any:
    """Convert a dense or sparse COO gradient to the layout in `spec`. Leave other layouts, such as CSR, as is."""
    if isinstance(spec, DenseSpec):
        return as_dense(what, grad, spec._device)
    return grad if spec is None else as_rows(what, grad, spec._device)


def as_dense(what: str, grad: Any, device: torch.device | None = None) -> Any:
    """Return a sparse COO gradient as a dense one."""
    if not grad.is_sparse:
        return grad.dense() if device is not None and type(grad) is TableGradient else grad
    indices, values = _entries(what, grad)
    return _summed(indices, values, grad.shape, device)


def as_rows(what: str, grad: Any, device: torch.device | None = None) -> Any:
    """Return a gradient as ids and whole rows. For a dense gradient, return only the nonzero rows."""
    if type(grad) is KeyedGradient or not grad.ndim or (grad.is_sparse and grad.sparse_dim() == 1):
        return as_slices(grad)
    if grad.is_sparse and grad.sparse_dim():
        # The gradient is sparse in several dimensions, so it lists elements instead of rows.
        # `torch.gather(sparse_grad=True)` produces such gradients.
        (ids, *columns), values = _entries(what, grad)
        ids, places = torch.unique(ids, return_inverse=True)
        return ids, _summed([places, *columns], values, (len(ids), *grad.shape[1:]), device), tuple(grad.shape)
    grad = as_dense(what, grad, device)
    if grad.layout is not torch.strided:
        return grad
    ids = np.flatnonzero(touched_rows(what, grad))
    return ids, grad.detach()[torch.from_numpy(ids)], tuple(grad.shape)


def touched_rows(what: str, grad: Any) -> NDArray[np.bool_]:
    """Return for each row of a dense gradient whether it has a nonzero element. NaN counts as nonzero."""
    if not grad.is_cpu:  # Search on the device, so that only one flag for each row is copied.
        grad = touched_on_device(grad)
    array, _ = from_torch(what, grad)
    return np.asarray((array != 0).any(axis=tuple(range(1, array.ndim))))


def touched_on_device(grad: torch.Tensor) -> torch.Tensor:
    """Return `touched_rows` as a tensor on the gradient's device."""
    is_nonzero = grad.detach() != 0
    return is_nonzero.flatten(1).any(1) if grad.ndim > 1 else is_nonzero


def _entries(what: str, grad: Any) -> tuple[list[Any], Any]:
    """Return the indices for each sparse dimension, and the values. Validate the indices, because PyTorch does not."""
    grad = grad.detach()
    indices, _ = from_torch(f"{what}.indices", grad._indices())
    from_torch(f"{what}.values", grad._values()[:1])  # This raises if the values have no data, as in a meta tensor.
    for dim, (each, size) in enumerate(zip(indices, grad.shape, strict=False)):
        if len(each) and not 0 <= each.min() <= each.max() < size:
            raise InvalidArgumentError(
                f"{what}: expected indices from 0 to {size - 1} in dim {dim}, got {each.min()} to {each.max()}"
            )
    return [torch.from_numpy(each) for each in indices], grad._values()


def _summed(indices: list[Any], values: Any, shape: Any, device: torch.device | None) -> Any:
    """Return a dense tensor with the sums of the values at their indices. Half precision is summed in float32."""
    values = values.to(device or "cpu")
    wide = values.float() if values.dtype in (torch.float16, torch.bfloat16) else values
    if not indices:
        return wide.sum(0).to(values.dtype)
    sums = wide.new_zeros(shape)
    places = torch.from_numpy(np.ravel_multi_index([each.numpy() for each in indices], shape[: len(indices)]))
    flat = sums.flatten(0, len(indices) - 1)
    if device is None or not wide.is_floating_point():
        flat.index_add_(0, places.to(wide.device), wide)
    else:  # On a GPU, `index_add_` adds in any order.
        from gradquorum.core.gpu.merge import sum_rows

        flat.index_copy_(0, *sum_rows(places.to(device), wide, len(flat)))
    return sums.to(values.dtype)
