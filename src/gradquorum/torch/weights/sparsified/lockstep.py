"""Keeps an embedding table bitwise identical on all `DistributedDataParallel` ranks when only some ranks read it.

Reading a whole table flushes it, which changes the rounding in later steps. So all ranks must flush at the same steps.
When the ranks exchange gradients, they tell each other about their reads.

But a rank may also read the table after its announcement, for logging or in another thread. It is then too late to
tell the other ranks. So that rank copies the table before the read flushes it. At the update, it restores the copy,
performs the same sparse update as the other ranks, and flushes again. The next exchange makes the other ranks flush.
"""

from __future__ import annotations

import enum

import numpy as np
import torch
from torch import Tensor

from gradquorum.core.engine import get_engine
from gradquorum.core.engine.dense_adam import AdamStep, AdamTable, Backlog
from gradquorum.torch.kernels.cpu import CPU_KERNELS, CpuDeferredTable
from gradquorum.torch.kernels.interface import AbstractDeferredTable, AdamTensors

_ROWS_AT_ONCE = 1 << 14


class Deferral(enum.IntEnum):
    """Whether one rank can defer a table's updates in the next step, and whether it is already deferring them."""

    IMPOSSIBLE = 0
    POSSIBLE = 1
    ONGOING = 2


class Lockstep:
    """A rank's promise that it can take a table's next update as a sparse one. The table is on the CPU.

    Attributes:
        ids: the row ids of the gradient that was averaged over the ranks. They are set when the exchange ends.
    """

    def __init__(self) -> None:
        self.ids = torch.empty(0, dtype=torch.int64, device="cpu")
        self._saved: tuple[AdamTable, Backlog] | None = None

    @property
    def has_flushed(self) -> bool:
        """Whether this rank has applied updates that the other ranks still defer."""
        return self._saved is not None

    def save(self, table: AbstractDeferredTable) -> None:
        """Copy a table and its backlog before a read flushes the table."""
        if self._saved is None and table.num_steps and isinstance(table, CpuDeferredTable):
            last, plans = table.backlog
            self._saved = AdamTable(*map(np.copy, table.arrays)), Backlog(last.copy(), plans.copy())

    def step(self, step: AdamStep, tensors: AdamTensors, ids: Tensor | None, values: Tensor) -> bool:
        """Perform the same sparse update as the other ranks, although this rank has flushed. Then flush again.

        If `ids` is None, `values` is a dense gradient.

        Returns:
            Whether the step was taken. It is not taken if the program has written to the table, or to gradient rows
            outside `self.ids`. The caller then updates every row. The other ranks do the same, because a correct
            program makes the same writes on all ranks.
        """
        if ids is None:
            ids, dense = self.ids, values
            values = dense[ids]
            if dense.count_nonzero() != values.count_nonzero():
                return False
        table = CPU_KERNELS.defer(tensors)
        if self._saved is not None:
            unflushed, table.backlog = self._saved
            if not _is_flushed_to(unflushed, table.backlog, table.arrays):
                return False
            for array, saved in zip(table.arrays, unflushed, strict=True):
                array[:] = saved
        [is_done] = CPU_KERNELS.step_deferred([(table, step, ids, values)])
        table.flush()
        if not is_done:  # The backlog had no room for another step. The other ranks also flush and retry in this case.
            [is_done] = CPU_KERNELS.step_deferred([(table, step, ids, values)])
            table.flush()
        return is_done


def _is_flushed_to(unflushed: AdamTable, backlog: Backlog, table: AdamTable) -> bool:
    """Return whether applying `backlog` to the saved copy `unflushed` gives exactly `table`."""
    if unflushed.weight.shape != table.weight.shape or unflushed.weight.dtype != table.weight.dtype:
        return False
    for start in range(0, len(unflushed.weight), _ROWS_AT_ONCE):
        rows = slice(start, min(start + _ROWS_AT_ONCE, len(unflushed.weight)))
        piece = AdamTable(*(array[rows].copy() for array in unflushed))
        # `backlog.last` counts the steps already applied to each row. Its final entry is the total number of steps.
        get_engine().flush_deferred(piece, Backlog(np.append(backlog.last[rows], backlog.last[-1]), backlog.plans), 1)
        if not all(np.array_equal(one, array[rows], equal_nan=True) for one, array in zip(piece, table, strict=True)):
            return False
    return True
