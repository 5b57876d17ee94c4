"""The updates of the row optimizers, and checks that the kernels support a parameter and its gradient."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from typing import Any, NamedTuple

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor

from gradquorum.core.engine.row_updates import RowUpdate
from gradquorum.core.errors import InvalidArgumentError
from gradquorum.core.inputs.frameworks import with_memory
from gradquorum.tables.keyed import KeyedTable
from gradquorum.torch.kernels.choice import kernels_for, kernels_on
from gradquorum.torch.kernels.devices import is_on_gpu
from gradquorum.torch.tensors import DTYPES, SUPPORTED_DTYPES, for_numpy
from gradquorum.torch.weights.gradients import KeyedGradient, TableGradient, has_rows
from gradquorum.torch.weights.keyed.weight import USE_OUR_CHECKPOINTS, KeyedWeight
from gradquorum.torch.weights.sparsified.alignment import try_align
from gradquorum.torch.weights.sparsified.weight import SparsifiedWeight

_PLAIN = (torch.Tensor, torch.nn.Parameter)


def is_supported(parameter: Tensor, state: Iterable[Tensor]) -> bool:
    """Return whether the kernels can update a parameter with its `.grad`. `state` is its optimizer state."""
    memory = _memory_of(parameter)
    if type(parameter) is SparsifiedWeight and is_on_gpu(memory):
        kernels = parameter.find_kernels()
    else:
        kernels = kernels_for(memory) if memory.numel() and (memory.ndim == 2 or not is_on_gpu(memory)) else None
    if kernels is None:
        return False
    for one in memory, *state:
        if not (_is_plain_like(one, memory) and one.layout is torch.strided and one.is_contiguous()):
            return False
    return is_supported_gradient(parameter.grad, memory)


def why_unfit(weight: Tensor) -> str | None:
    """Return why no kernel can take a table's memory, or None."""
    if weight.dtype not in SUPPORTED_DTYPES:
        return f"it is {weight.dtype}, and only float32 and float64 tables are sped up"
    if not weight.is_contiguous():
        return "it is not contiguous\nTo copy it: weight.data = weight.contiguous()"
    if not try_align(weight):
        return "its memory is unaligned, and something else may share it\nTo copy it: weight.data = weight.clone()"
    return None


def is_layer_on_gpu(parameter: Tensor) -> bool:
    """Return whether a parameter is on a GPU, and is no table for us. PyTorch updates many of those in one kernel."""
    if type(parameter) in (SparsifiedWeight, KeyedWeight) or not is_on_gpu(parameter):
        return False
    grad = parameter.grad
    return grad is None or not grad.is_sparse


def is_supported_gradient(grad: Tensor | None, memory: Tensor) -> bool:
    """Return whether the kernels support this gradient. `memory` is the parameter as a plain tensor."""
    if grad is None or grad.shape != memory.shape:
        return False
    if type(grad) is TableGradient:
        return grad.dtype is memory.dtype and grad.device == memory.device
    return _is_plain_like(grad, memory) and (
        grad.layout is torch.strided or (grad.is_sparse and grad.sparse_dim() == 1)
    )


def _is_plain_like(tensor: Tensor, memory: Tensor) -> bool:
    """Return whether a tensor is plain, and has the dtype and the device of `memory`."""
    is_alike = type(tensor) in _PLAIN and tensor.dtype is memory.dtype and tensor.device == memory.device
    return is_alike and not tensor.is_neg()


def _memory_of(parameter: Tensor) -> Tensor:
    if type(parameter) is SparsifiedWeight:
        return parameter.memory()
    return parameter


def gradient_of(
    parameter: Tensor, *, negate: bool, as_rows: bool = True, merges: bool = False
) -> tuple[Tensor | None, Tensor]:
    """Return a parameter's gradient as ``(ids, values)``. `values` is contiguous. A dense gradient has no ids (None).

    Args:
        parameter: the parameter that has the gradient.
        negate: whether to negate the values.
        as_rows: whether to return only the touched rows of a `TableGradient`, if possible, instead of all rows.
        merges: whether the ids must be ascending and unique.

    Raises:
        InvalidArgumentError: the gradient has an id outside the parameter. PyTorch does not check that by default.
            On a GPU, an assertion on the device fails instead.
    """
    grad = parameter.grad
    assert grad is not None
    if as_rows and has_rows(grad):
        ids, rows = grad.stored
        return ids, (-rows if negate else rows).contiguous()
    if not grad.is_sparse:
        return None, _as_values(parameter, grad, negate=negate)
    kernels = kernels_on(grad)
    if not kernels.is_gpu:
        grad = for_numpy(grad)
        _check_ids(grad._indices(), grad.shape)
    if merges or kernels.is_gpu:
        ids, rows = kernels.coalesce(grad)
    else:
        ids, rows = grad._indices()[0].contiguous(), grad._values()
    return ids, _as_values(parameter, rows, negate=negate)


def _check_ids(ids: Tensor, shape: torch.Size) -> None:
    array = ids.numpy()
    if array.size and not 0 <= array.min() <= array.max() < shape[0]:
        raise InvalidArgumentError(
            f"step: expected gradient ids from 0 to {shape[0] - 1} for a parameter of shape {list(shape)}, "
            f"got {array.min()} to {array.max()}. Nothing has changed"
        )


def _as_values(parameter: Tensor, grad: Tensor, *, negate: bool) -> Tensor:
    """Return a gradient's values as a plain, contiguous, aligned tensor that does not overlap the parameter."""
    grad = grad.dense() if type(grad) is TableGradient else with_memory(grad)
    if negate:
        grad = -grad
    else:
        memory = _memory_of(parameter)
        distance = grad.data_ptr() - Tensor.data_ptr(memory)  # As in `as_array`, avoid the parameter's own method.
        if -grad.nbytes < distance < memory.nbytes or distance % grad.itemsize:
            grad = grad.clone()
    return grad.contiguous()


class FusedStep(NamedTuple):
    """A validated parameter and its gradient, ready for the update."""

    parameter: Tensor
    ids: Tensor | None
    """The ids of the gradient's rows, or None for a dense gradient."""
    values: Tensor

    @classmethod
    def of(cls, parameter: Tensor, *, negate: bool, as_rows: bool = False) -> FusedStep:
        """Prepare the update of a parameter. See `gradient_of` for the arguments and errors."""
        ids, values = gradient_of(parameter, negate=negate, as_rows=as_rows)
        if type(parameter) is SparsifiedWeight:
            parameter.deferred.flush()  # Apply any row updates that earlier steps have deferred.
            parameter.policy.count_row_update(parameter, ids, skips_zero_rows=as_rows)
        return cls(parameter, ids, values)

    def run(self, update: RowUpdate, state: Sequence[Tensor]) -> None:
        """Update the parameter and its state in place."""
        table = _memory_of(self.parameter)
        # Autograd cannot see the kernel's write. Bump the version, so that `backward` fails if it needs the old values.
        torch.autograd.graph.increment_version(self.parameter)
        kernels_on(table).update_rows(update, table, state, self.ids, self.values)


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
