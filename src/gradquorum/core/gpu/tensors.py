"""Tensors at the edge of the GPU's code: which inputs stay on the device, and conversions from and to NumPy."""

from __future__ import annotations

import functools
from collections.abc import Callable, Sequence
from typing import Any, ParamSpec, TypeVar

import numpy as np
import torch
from numpy.typing import NDArray

from gradquorum.core.dtypes import as_dtype, is_bfloat16
from gradquorum.core.gpu import ANY_ID, UncheckedIds, is_gpu

P = ParamSpec("P")
R = TypeVar("R")

FLOATS = frozenset([torch.float16, torch.bfloat16, torch.float32, torch.float64])
INTEGERS = frozenset([torch.int32, torch.int64])

_DLPACK_GPUS = (2, 10)  # CUDA and ROCm
_Tensor = torch.Tensor


def raising_memory_error(function: Callable[P, R]) -> Callable[P, R]:
    """Decorate a function to raise `MemoryError` when the GPU is full, as an engine does when the host is."""

    @functools.wraps(function)
    def call(*args: P.args, **kwargs: P.kwargs) -> R:
        try:
            return function(*args, **kwargs)
        except torch.OutOfMemoryError as error:
            raise MemoryError(". ".join(str(error).split(". ")[:3])) from error

    return call


@functools.cache
def torch_dtype(dtype: np.dtype[Any]) -> torch.dtype:
    """Return PyTorch's dtype of the same name."""
    found: torch.dtype = getattr(torch, dtype.name)
    return found


def gpu_tensor(value: object, device: torch.device) -> torch.Tensor | None:
    """Return an ordinary array that is on a GPU as a tensor, without a copy. Return None for anything else."""
    if type(value) is not _Tensor:
        return None if isinstance(value, _Tensor) else _from_dlpack(value)
    if (value.device != device and not is_gpu(value.device)) or value.layout is not torch.strided:
        return None
    try:
        has_memory = value.data_ptr() or not value.numel()
    except RuntimeError:  # For example, it is being traced.
        return None
    if not has_memory:
        return None
    return value.detach() if value.requires_grad else value


def _from_dlpack(value: Any) -> torch.Tensor | None:
    try:
        return torch.from_dlpack(value) if value.__dlpack_device__()[0] in _DLPACK_GPUS else None
    except (AttributeError, BufferError, RuntimeError, TypeError, ValueError):  # For example, it is sharded.
        return None


def to_device(values: torch.Tensor | NDArray[Any], device: torch.device) -> torch.Tensor:
    """Return values as a tensor on a device. The caller must keep them unchanged until it has waited for its stream."""
    if isinstance(values, np.ndarray):
        array = np.require(values, requirements=["C", "A", "W"])
        if is_bfloat16(array.dtype):
            return torch.from_numpy(array.view(np.int16)).view(torch.bfloat16).to(device, non_blocking=True)
        values = torch.from_numpy(array)
    return values if values.device == device else values.to(device, non_blocking=True)


def as_array(tensor: torch.Tensor) -> NDArray[Any]:
    """Return a copy of a tensor on the host."""
    copy = tensor.to("cpu", copy=True)
    if copy.dtype is torch.bfloat16:
        return copy.view(torch.int16).numpy().view(as_dtype("bfloat16"))
    return copy.numpy()


@raising_memory_error
def concatenated(
    ids: Sequence[UncheckedIds | NDArray[np.int64]], rows: Sequence[torch.Tensor | NDArray[Any]], device: torch.device
) -> tuple[UncheckedIds, torch.Tensor]:
    """Join the parts of a gradient on a device."""
    unchecked = [one for one in ids if isinstance(one, UncheckedIds)]
    num_rows = min((one.num_rows for one in unchecked), default=ANY_ID)
    all_ids = torch.cat([to_device(one.tensor if isinstance(one, UncheckedIds) else one, device) for one in ids])
    all_rows = torch.cat([to_device(one, device) for one in rows])
    return UncheckedIds(all_ids, num_rows, lambda: [one.check() for one in unchecked]), all_rows
