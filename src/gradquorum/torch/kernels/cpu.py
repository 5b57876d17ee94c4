"""The kernels for the CPU. They pass tensors to the engine as NumPy arrays, and use PyTorch's number of threads."""

from __future__ import annotations

import math
from collections.abc import Sequence
from typing import cast

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor

from gradquorum.core.engine import get_engine
from gradquorum.core.engine.dense_adam import AdamStep, AdamTable, Backlog, Floats
from gradquorum.core.engine.row_updates import RowUpdate
from gradquorum.core.inputs.frameworks import with_memory
from gradquorum.torch.kernels.interface import (
    AbstractDeferredTable,
    AbstractKernels,
    AdamTensors,
    DeferredStep,
    backlog_capacity,
)
from gradquorum.torch.tensors import as_array, for_numpy


class CpuKernels(AbstractKernels):
    """They also take parameters that are not matrices. Their rows are along the first dimension."""

    def gather_rows(self, table: Tensor, ids: Tensor) -> Tensor:
        array = ids.numpy()
        return _shaped_like(array, get_engine().gather_rows(as_array(table), array.ravel(), torch.get_num_threads()))

    def merge_rows(self, ids: Tensor, rows: Tensor, num_rows: int, padding: int | None = None) -> tuple[Tensor, Tensor]:
        array = with_memory(rows).numpy(force=True)
        distinct, sums = get_engine().merge_rows(ids.numpy().ravel(), array, torch.get_num_threads())
        if padding is not None:
            is_kept = distinct != padding
            distinct, sums = distinct[is_kept], sums.compress(is_kept, 0)
        return torch.from_numpy(distinct), torch.from_numpy(sums)

    def coalesce(self, grad: Tensor) -> tuple[Tensor, Tensor]:
        grad = for_numpy(grad)
        ids, rows = grad._indices()[0].contiguous(), grad._values()
        array = ids.numpy()
        if (array[1:] > array[:-1]).all():
            return ids, rows
        return self.merge_rows(ids, rows.reshape(len(array), -1), len(grad))

    def update_rows(
        self, update: RowUpdate, table: Tensor, state: Sequence[Tensor], ids: Tensor | None, values: Tensor
    ) -> None:
        columns = tuple(map(_as_matrix, state))
        indices = None if ids is None else ids.numpy()
        get_engine().update_rows(
            update, _as_matrix(table), columns, indices, _as_matrix(values), torch.get_num_threads()
        )

    def step_adam(self, step: AdamStep, tensors: AdamTensors, ids: Tensor | None, values: Tensor) -> None:
        table = AdamTable(*map(_as_matrix, tensors))
        indices = None if ids is None else ids.numpy()
        get_engine().step_adam(step, table, indices, _as_matrix(values), torch.get_num_threads())

    def defer(self, tensors: AdamTensors) -> CpuDeferredTable:
        arrays = AdamTable(*map(as_array, tensors))
        return CpuDeferredTable(arrays, empty_backlog(arrays.weight))

    def step_deferred(self, steps: Sequence[DeferredStep]) -> list[bool]:
        tasks = [
            (step, table.arrays, table.backlog, ids.numpy(), values.numpy(force=True))
            for table, step, ids, values in cast("Sequence[tuple[CpuDeferredTable, AdamStep, Tensor, Tensor]]", steps)
        ]
        return get_engine().defer_adam_many(tasks, torch.get_num_threads())


CPU_KERNELS = CpuKernels()


class CpuDeferredTable(AbstractDeferredTable):
    """Rows and backlog change together in one call of the engine, so Ctrl-C cannot leave them inconsistent."""

    kernels = CPU_KERNELS

    def __init__(self, arrays: AdamTable, backlog: Backlog) -> None:
        self.arrays = arrays
        self.backlog = backlog
        self.address = arrays.weight.ctypes.data
        self.shape = arrays.weight.shape

    @property
    def num_steps(self) -> int:
        return self.backlog.num_steps

    def current_rows(self, ids: Tensor) -> Tensor:
        array = ids.numpy()
        rows = get_engine().current_rows(self.arrays, self.backlog, array.ravel(), torch.get_num_threads())
        return _shaped_like(array, rows)

    def flush(self) -> None:
        get_engine().flush_deferred(self.arrays, self.backlog, torch.get_num_threads())

    def flush_rows(self, ids: Tensor) -> None:
        get_engine().flush_deferred_rows(self.arrays, self.backlog, ids.numpy())


def empty_backlog(weight: Floats) -> Backlog:
    """Return an empty backlog for a table."""
    return Backlog.empty(weight, backlog_capacity(weight.size))


def _shaped_like(ids: NDArray[np.int64], rows: Floats) -> Tensor:
    """Return one row for each id. The result is no view, so autograd lets the program change it in place."""
    if ids.ndim != 1:
        rows = rows.reshape(*ids.shape, rows.shape[1])
    return torch.from_numpy(rows)


def _as_matrix(tensor: Tensor) -> Floats:
    """Return the memory of a contiguous tensor as `[rows, width]`. In a vector, each element is a row."""
    is_plain = type(tensor) in (Tensor, torch.nn.Parameter)
    array: Floats = as_array(tensor) if is_plain and tensor.numel() else tensor.numpy(force=True)
    if array.ndim == 2:
        return array
    return array.reshape(-1, math.prod(array.shape[1:]))
