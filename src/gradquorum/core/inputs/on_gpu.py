"""The input of a member on a GPU: what may stay on the device while it is validated.

Nothing here raises for a bad gradient. Whatever is unusual or has the wrong dtype is declined. Validation then copies
it to the host, as for any other member. The results are typed `Any`, because validation treats them as arrays.
"""

from __future__ import annotations

import functools
from types import ModuleType
from typing import Any

from gradquorum.core.inputs.frameworks import from_torch, is_torch
from gradquorum.core.inputs.limits import MAX_DIMENSIONS
from gradquorum.core.inputs.specs import AbstractSpec, SparseSpec
from gradquorum.core.values.gradients import SparseGradient


@functools.cache
def _tensors() -> ModuleType:
    """Import the module at first use. An import statement would take a microsecond in each call."""
    from gradquorum.core.gpu import tensors

    return tensors


def floats(spec: AbstractSpec, values: object) -> Any:
    """Return values of any floating dtype as a tensor on a GPU, or None."""
    tensors = _tensors()
    tensor = tensors.gpu_tensor(values, spec._device)
    return tensor if tensor is not None and tensor.dtype in tensors.FLOATS and tensor.ndim <= MAX_DIMENSIONS else None


def ids_and_rows(spec: SparseSpec, indices: object, values: object) -> tuple[Any, Any]:
    """Return the ids and the rows as tensors on a GPU. Each is None if it is declined."""
    tensors, rows = _tensors(), floats(spec, values)
    if rows is None or rows.dtype is not tensors.torch_dtype(spec.dtype):
        return None, None
    ids = tensors.gpu_tensor(indices, spec._device)
    return ids if ids is not None and ids.dtype in tensors.INTEGERS else None, rows


def on_host(gradient: Any) -> Any:
    """Return one member's result of a take with arrays instead of tensors."""
    if isinstance(gradient, SparseGradient) and is_torch(gradient.values):
        indices, values, counts = map(on_host, (gradient.indices, gradient.values, gradient.counts))
        return SparseGradient(indices, values, gradient.shape, gradient.num_gradients, gradient.step, counts)
    return from_torch("gradient", gradient)[0] if is_torch(gradient) else gradient
