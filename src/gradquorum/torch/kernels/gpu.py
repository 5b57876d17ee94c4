"""The kernels for a GPU. Importing this module imports Triton."""

from __future__ import annotations

from collections.abc import Sequence
from typing import cast

import numpy as np
import torch
from torch import Tensor

from gradquorum.core.engine import get_engine
from gradquorum.core.engine.dense_adam import AdamStep, AdamTable, Backlog
from gradquorum.core.engine.row_updates import RowUpdate
from gradquorum.core.gpu import tables
from gradquorum.core.gpu.merge import sum_rows
from gradquorum.core.inputs.frameworks import with_memory
from gradquorum.core.system.signals import HeldSignals
from gradquorum.torch.kernels.interface import (
    AbstractDeferredTable,
    AbstractKernels,
    AdamTensors,
    DeferredStep,
    backlog_capacity,
)

_NO_IDS = np.empty(0, np.int64)


class GpuKernels(AbstractKernels):
    """They run on the current stream, and take only matrices. The host waits once in a merge, and in a flush."""

    is_gpu = True

    def gather_rows(self, table: Tensor, ids: Tensor) -> Tensor:
        return torch.embedding(table, ids)

    def merge_rows(self, ids: Tensor, rows: Tensor, num_rows: int, padding: int | None = None) -> tuple[Tensor, Tensor]:
        if padding is not None:  # Often most ids are padding, and the merge skips negative ones.
            ids = ids.masked_fill(ids == padding, -1)
        return sum_rows(ids.view(-1), with_memory(rows), num_rows)

    def coalesce(self, grad: Tensor) -> tuple[Tensor, Tensor]:
        ids, rows, num_rows = grad._indices().reshape(-1).contiguous(), grad._values(), grad.shape[0]
        tables.check_ids(ids, num_rows)  # PyTorch does not check them by default, and a merge would drop them.
        return (ids, rows) if grad.is_coalesced() else self.merge_rows(ids, rows, num_rows)

    def update_rows(
        self, update: RowUpdate, table: Tensor, state: Sequence[Tensor], ids: Tensor | None, values: Tensor
    ) -> None:
        tables.update_rows(update, table, state, ids, values)

    def step_adam(self, step: AdamStep, tensors: AdamTensors, ids: Tensor | None, values: Tensor) -> None:
        tables.step_adam(step, tensors, ids, values)

    def defer(self, tensors: AdamTensors) -> GpuDeferredTable:
        return GpuDeferredTable(tensors)

    def step_deferred(self, steps: Sequence[DeferredStep]) -> list[bool]:
        with HeldSignals() as signals:
            signals.hold()
            return [cast(GpuDeferredTable, table).step(step, ids, values) for table, step, ids, values in steps]


GPU_KERNELS = GpuKernels()


class GpuDeferredTable(AbstractDeferredTable):
    """Rows and backlog change in several calls, so signals are held meanwhile.

    Plans depend on no gradient. So the host computes them, and their error bound, with the CPU's engine on a table of
    one element.
    """

    kernels = GPU_KERNELS

    @torch.inference_mode(False)  # Later steps write to the backlog.
    def __init__(self, tensors: AdamTensors) -> None:
        weight = tensors.weight
        self.address = weight.data_ptr()
        self.shape = weight.shape
        self._tensors = tensors
        self._one_element = AdamTable(*np.zeros((3, 1, 1), f"f{weight.itemsize}"))
        self._planned = Backlog.empty(self._one_element.weight, backlog_capacity(weight.numel()))
        self.backlog = tables.DeviceBacklog(weight, self._planned.plans.shape)

    @property
    def num_steps(self) -> int:
        return self.backlog.num_steps

    def current_rows(self, ids: Tensor) -> Tensor:
        return tables.current_rows(self._tensors, self.backlog, ids)

    def step(self, step: AdamStep, ids: Tensor, values: Tensor) -> bool:
        """Take one step of `step_deferred`."""
        backlog, planned, element = self.backlog, self._planned, self._one_element
        is_planned = get_engine().defer_adam(step, element, planned, _NO_IDS, element.weight[:0], 1)
        if not is_planned or planned.num_steps != backlog.num_steps + 1:  # The host is ahead if a launch has raised.
            return False
        tables.defer(step, self._tensors, backlog, planned, ids, values)
        return True

    def flush(self) -> None:
        # To the program, the cause of a flush may be a mere read. So it orders no stream before or after this write.
        with HeldSignals() as signals:
            signals.hold()
            if self.backlog.num_steps:
                self._synchronize()
                tables.catch_up(self._tensors, self.backlog, None, 0)
                self.backlog.num_steps = 0
                self._synchronize()
            self._planned.last[:] = 0

    def flush_rows(self, ids: Tensor) -> None:
        with HeldSignals() as signals:
            signals.hold()
            tables.catch_up(self._tensors, self.backlog, ids.sort().values, self.backlog.num_steps)

    def _synchronize(self) -> None:
        weight = self._tensors.weight
        if weight.is_cuda:
            torch.cuda.synchronize(weight.device)
