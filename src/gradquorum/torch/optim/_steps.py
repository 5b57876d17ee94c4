"""Optimizer steps on PyTorch's tensors by the engine's kernels, and the test of which tensors they cover."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from typing import Any, NamedTuple

import numpy as np
import torch
from numpy.typing import NDArray

from gradquorum.core.engine import get_engine
from gradquorum.core.engine.row_updates import RowUpdate
from gradquorum.core.errors import InvalidArgumentError
from gradquorum.tables.keyed import KeyedTable
from gradquorum.torch.tensors import COVERED_DTYPES, DTYPES
from gradquorum.torch.weights.gradients import KeyedGradient

_PLAIN = (torch.Tensor, torch.nn.Parameter)


def is_covered(parameter: Any, state: Iterable[Any]) -> bool:
    """Tell whether the kernels can step a parameter by its `.grad`, given the tensors of its state."""
    dtype, grad = parameter.dtype, parameter.grad
    if dtype not in COVERED_DTYPES or not parameter.numel():
        return False
    if not all(
        _is_plain(one, dtype) and one.layout is torch.strided and one.is_contiguous() for one in (parameter, *state)
    ):
        return False
    return _is_plain(grad, dtype) and (grad.layout is torch.strided or (grad.is_sparse and grad.sparse_dim() == 1))


def _is_plain(tensor: Any, dtype: Any) -> bool:
    """Tell whether a tensor is no more than numbers of that dtype in this machine's memory."""
    return type(tensor) in _PLAIN and tensor.is_cpu and tensor.dtype is dtype and not tensor.is_neg()


class FusedStep(NamedTuple):
    """A covered parameter and its gradient as matrices on their own memory, checked, and ready to be stepped."""

    parameter: Any
    table: NDArray[Any]
    indices: NDArray[np.int64] | None
    """None for a dense gradient."""
    values: NDArray[Any]

    @classmethod
    def of(cls, parameter: Any, *, negate: bool) -> FusedStep:
        """Prepare the step of a parameter by its `.grad`, or by the negative of that.

        Raises:
            InvalidArgumentError: the gradient has an id outside the parameter. PyTorch checks that only on request.
        """
        grad, table = parameter.grad, _as_matrix(parameter)
        indices = None
        if grad.is_sparse:
            indices, grad = np.ascontiguousarray(grad._indices().numpy()[0]), grad._values()
            if len(indices) and not 0 <= indices.min() <= indices.max() < len(table):
                raise InvalidArgumentError(
                    f"step: expected the ids of a gradient to be from 0 to {len(table) - 1}, the rows of its parameter "
                    f"of shape {list(parameter.shape)}, got {indices.min()} to {indices.max()}. Nothing has changed"
                )
        values = grad.detach().numpy()
        if negate or np.may_share_memory(values, table):
            values = -values if negate else values.copy()
        return cls(parameter, table, indices, np.ascontiguousarray(values).reshape(-1, table.shape[1]))

    def run(self, update: RowUpdate, state: Sequence[Any]) -> None:
        """Step the parameter and its state in place, on as many threads as PyTorch may use."""
        arrays = tuple(map(_as_matrix, state))
        torch.autograd.graph.increment_version(self.parameter)  # so that autograd refuses a graph that saved it
        get_engine().update_rows(update, self.table, arrays, self.indices, self.values, torch.get_num_threads())


class KeyedStep(NamedTuple):
    """A keyed table and its gradient. The table has the memory for it, and holds the optimizer's state."""

    parameter: Any
    table: KeyedTable
    indices: NDArray[np.int64]
    values: NDArray[Any]

    @classmethod
    def of(cls, parameter: Any, *, negate: bool) -> KeyedStep:
        """Prepare the step of a `KeyedWeight` like that of any other parameter.

        Raises:
            ResourceExhaustedError: the table has no memory to grow.
        """
        grad, table = parameter.grad, parameter.own.table
        if type(grad) is not KeyedGradient:
            raise InvalidArgumentError(
                f"step: expected the gradient of a keyed table to have ids, got a {type(grad).__name__}; for no "
                "gradient set it to None. Nothing has changed"
            )
        values = grad.rows.to("cpu", DTYPES[table.layout.spec.dtype]).contiguous().numpy()
        table.reserve(len(values))
        return cls(parameter, table, grad.ids, -values if negate else values)

    def run(self, update: RowUpdate, state: Sequence[Any]) -> None:
        """Step the table."""
        self.table.update(update, self.indices, self.values, torch.get_num_threads())


def _as_matrix(tensor: Any) -> NDArray[Any]:
    """Return a contiguous tensor as `[rows, width]`. In a vector each number is a row."""
    array: NDArray[Any] = tensor.detach().numpy()
    return array.reshape(len(array) if array.ndim else 1, -1)
