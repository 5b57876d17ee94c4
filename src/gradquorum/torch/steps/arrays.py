"""Optimizer steps that pass tensors to our kernels as NumPy arrays, and checks that the kernels support a tensor."""

from __future__ import annotations

import math
from collections.abc import Iterable, Sequence
from typing import Any, NamedTuple

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor

from gradquorum.core.engine import get_engine
from gradquorum.core.engine.dense_adam import Floats
from gradquorum.core.engine.row_updates import RowUpdate
from gradquorum.core.errors import InvalidArgumentError
from gradquorum.core.inputs.frameworks import with_memory
from gradquorum.tables.keyed import KeyedTable
from gradquorum.torch.bags import merged
from gradquorum.torch.tensors import DTYPES, SUPPORTED_DTYPES, as_array, for_numpy
from gradquorum.torch.weights.gradients import KeyedGradient, TableGradient, has_rows
from gradquorum.torch.weights.keyed import USE_OUR_CHECKPOINTS, KeyedWeight
from gradquorum.torch.weights.sparsified import SparsifiedWeight

_PLAIN = (torch.Tensor, torch.nn.Parameter)


def is_supported(parameter: Tensor, state: Iterable[Tensor]) -> bool:
    """Return whether the kernels can update a parameter with its `.grad`. `state` is its optimizer state."""
    memory = _memory_of(parameter)
    dtype = memory.dtype
    if dtype not in SUPPORTED_DTYPES or not memory.numel():
        return False
    for one in memory, *state:
        if not (_is_plain(one, dtype) and one.layout is torch.strided and one.is_contiguous()):
            return False
    return is_supported_gradient(parameter.grad, memory)


def is_supported_gradient(grad: Tensor | None, memory: Tensor) -> bool:
    """Return whether the kernels support this gradient. `memory` is the parameter as a plain tensor."""
    if grad is None or grad.shape != memory.shape:
        return False
    if type(grad) is TableGradient:
        return grad.dtype is memory.dtype
    return _is_plain(grad, memory.dtype) and (
        grad.layout is torch.strided or (grad.is_sparse and grad.sparse_dim() == 1)
    )


def _is_plain(tensor: Tensor, dtype: torch.dtype) -> bool:
    """Return whether a tensor is a plain CPU tensor of the given dtype."""
    return type(tensor) in _PLAIN and tensor.is_cpu and tensor.dtype is dtype and not tensor.is_neg()


def _memory_of(parameter: Tensor) -> Tensor:
    if type(parameter) is SparsifiedWeight:
        return parameter.memory()
    return parameter


def gradient_of(
    parameter: Tensor, *, negate: bool, as_rows: bool = True, merges: bool = False
) -> tuple[NDArray[np.int64] | None, Floats]:
    """Return a parameter's gradient as ``(ids, values)``. `values` is a matrix. A dense gradient has no ids (None).

    Args:
        parameter: the parameter that has the gradient.
        negate: whether to negate the values.
        as_rows: whether to return only the touched rows of a `TableGradient`, if possible, instead of all rows.
        merges: whether the ids must be ascending and unique.

    Raises:
        InvalidArgumentError: the gradient has an id outside the parameter. PyTorch does not check that by default.
    """
    grad = parameter.grad
    assert grad is not None
    if as_rows and has_rows(grad):
        return grad.ids, as_matrix(-grad.rows if negate else grad.rows.contiguous())
    ids, grad = None, with_memory(grad)
    if grad.is_sparse:
        grad = for_numpy(grad)
        ids = np.ascontiguousarray(grad._indices().numpy()[0])
        if len(ids) and not 0 <= ids.min() <= ids.max() < len(grad):
            raise InvalidArgumentError(
                f"step: expected gradient ids from 0 to {len(grad) - 1} for a parameter of shape {list(grad.shape)}, "
                f"got {ids.min()} to {ids.max()}. Nothing has changed"
            )
        grad = grad._values()
        if merges and (ids[1:] <= ids[:-1]).any():
            ids, grad = merged(ids, grad.reshape(len(ids), -1))
    if negate:
        grad = -grad
    else:
        memory = _memory_of(parameter)
        distance = grad.data_ptr() - Tensor.data_ptr(memory)  # As in `as_array`, avoid the parameter's own method.
        if -grad.nbytes < distance < memory.nbytes:  # The kernels' arrays must not overlap.
            grad = grad.clone()
    return ids, as_matrix(grad.contiguous())


class FusedStep(NamedTuple):
    """A validated parameter and its gradient as NumPy matrices, ready for the update."""

    parameter: Tensor
    table: NDArray[Any]
    """A view of the parameter's memory."""
    indices: NDArray[np.int64] | None
    """The ids of the gradient's rows, or None for a dense gradient."""
    values: NDArray[Any]

    @classmethod
    def of(cls, parameter: Tensor, *, negate: bool, as_rows: bool = False) -> FusedStep:
        """Prepare the update of a parameter. See `gradient_of` for the arguments and errors."""
        ids, values = gradient_of(parameter, negate=negate, as_rows=as_rows)
        if type(parameter) is SparsifiedWeight:
            parameter.deferred.flush()  # Apply any row updates that earlier steps have deferred.
            parameter.policy.count_row_update(parameter, ids, skips_zero_rows=as_rows)
        return cls(parameter, as_matrix(_memory_of(parameter)), ids, values)

    def run(self, update: RowUpdate, state: Sequence[Tensor]) -> None:
        """Update the parameter and its state in place, with PyTorch's number of threads."""
        arrays = tuple(map(as_matrix, state))
        # Autograd cannot see the kernel's write. Bump the version, so that `backward` fails if it needs the old values.
        torch.autograd.graph.increment_version(self.parameter)
        get_engine().update_rows(update, self.table, arrays, self.indices, self.values, torch.get_num_threads())


class KeyedStep(NamedTuple):
    """A keyed table and its gradient, ready for the update. The table itself holds the optimizer's state."""

    parameter: KeyedWeight
    table: KeyedTable
    indices: NDArray[np.int64]
    values: NDArray[Any]

    @classmethod
    def of(cls, parameter: KeyedWeight, *, negate: bool) -> KeyedStep:
        """Prepare the update of a keyed table, and reserve memory for its new rows.

        Raises:
            ResourceExhaustedError: there is no memory to grow the table.
        """
        grad, table = parameter.grad, parameter.own.table
        if type(grad) is not KeyedGradient:
            raise InvalidArgumentError(
                f"step: expected the gradient of a keyed table to have ids, got a {type(grad).__name__}; to clear the "
                f"gradient, set .grad to None. {USE_OUR_CHECKPOINTS}. Nothing has changed"
            )
        values = grad.rows.to("cpu", DTYPES[table.layout.spec.dtype]).contiguous().numpy()
        table.reserve(len(values))
        return cls(parameter, table, grad.ids, -values if negate else values)

    def run(self, update: RowUpdate, state: Sequence[Tensor]) -> None:
        """Update the table."""
        self.parameter.own.guard_optimizer_state()
        self.table.update(update, self.indices, self.values, torch.get_num_threads())
        self.parameter.count_update()


def as_matrix(tensor: Tensor) -> Floats:
    """Return the memory of a contiguous tensor as `[rows, width]`. In a vector, each element is a row."""
    array: Floats = as_array(tensor) if type(tensor) in _PLAIN and tensor.numel() else tensor.numpy(force=True)
    if array.ndim == 2:
        return array
    return array.reshape(-1, math.prod(array.shape[1:]))
