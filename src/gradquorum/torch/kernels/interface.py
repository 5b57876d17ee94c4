"""What each kind of device implements.

All tensors are plain, and on the kernels' device. Ids are int64, and values are float32 or float64. Ids, tables and
optimizer states are contiguous.
"""

from __future__ import annotations

import math
from abc import ABC, abstractmethod
from collections.abc import Sequence
from typing import NamedTuple

from torch import Tensor

from gradquorum.core.engine.dense_adam import AdamStep
from gradquorum.core.engine.row_updates import RowUpdate

_MIN_STEPS, _MAX_STEPS = 16, 1024


def backlog_capacity(num_elements: int) -> int:
    """Return how many steps a table may defer between two flushes.

    Each step extends a plan for every earlier step in the backlog, and a full backlog forces a pass over all elements.
    This capacity makes the two cost about the same.
    """
    return min(max(math.isqrt(num_elements // 8), _MIN_STEPS), _MAX_STEPS)


class AdamTensors(NamedTuple):
    """A weight and its two moments, `exp_avg` and `exp_avg_sq`."""

    weight: Tensor
    mean: Tensor
    square: Tensor


class AbstractDeferredTable(ABC):
    """A table's memory, with the backlog of the Adam steps that its rows have missed.

    Attributes:
        kernels: the kernels of the table's device.
        address: the address of the weight.
        shape: the shape of the weight.
    """

    kernels: AbstractKernels
    address: int
    shape: tuple[int, ...]

    @property
    @abstractmethod
    def num_steps(self) -> int:
        """The number of steps since all rows were up to date."""

    @abstractmethod
    def current_rows(self, ids: Tensor) -> Tensor:
        """Like `gather_rows`, but return the rows exactly as they would be after `flush`. Write nothing."""

    @abstractmethod
    def flush(self) -> None:
        """Bring all rows and their moments up to date, which empties the backlog."""

    @abstractmethod
    def flush_rows(self, ids: Tensor) -> None:
        """Bring some rows up to date, before the caller writes to them. The ids, `[n]`, may repeat."""


DeferredStep = tuple[AbstractDeferredTable, AdamStep, Tensor, Tensor]
"""A table, the coefficients of a step, and a gradient's ascending, unique ids and their rows."""


class AbstractKernels(ABC):
    """The kernels of one kind of device. Their results are deterministic.

    An id outside a table is never used. On the CPU it raises `IndexError`, and on a GPU it fails an assertion.

    Attributes:
        is_gpu: whether the kernels run on a GPU.
    """

    is_gpu = False

    @abstractmethod
    def gather_rows(self, table: Tensor, ids: Tensor) -> Tensor:
        """Return a copy of a table's rows, `[*ids.shape, width]`."""

    @abstractmethod
    def merge_rows(self, ids: Tensor, rows: Tensor, num_rows: int, padding: int | None = None) -> tuple[Tensor, Tensor]:
        """Return the distinct ids in ascending order, and a new tensor with the sum of each id's rows.

        Args:
            ids: the ids, of any shape.
            rows: `[ids.numel(), width]`, with any strides.
            num_rows: a bound on the ids. The CPU needs none.
            padding: an id to leave out.
        """

    @abstractmethod
    def coalesce(self, grad: Tensor) -> tuple[Tensor, Tensor]:
        """Like `merge_rows`, for a tensor with one sparse dimension. The results may share its memory."""

    @abstractmethod
    def update_rows(
        self, update: RowUpdate, table: Tensor, state: Sequence[Tensor], ids: Tensor | None, values: Tensor
    ) -> None:
        """Update some rows of a table and of its state. Only on the CPU may ids repeat. None means all rows."""

    @abstractmethod
    def step_adam(self, step: AdamStep, tensors: AdamTensors, ids: Tensor | None, values: Tensor) -> None:
        """Apply an Adam step to all rows. If there are `ids`, they ascend, and the other rows have a zero gradient."""

    @abstractmethod
    def defer(self, tensors: AdamTensors) -> AbstractDeferredTable:
        """Return a table with an empty backlog. It counts as one more user of each tensor's storage."""

    @abstractmethod
    def step_deferred(self, steps: Sequence[DeferredStep]) -> list[bool]:
        """Apply each step to the gradient's rows, and add it to the table's backlog for the other rows.

        Returns:
            Whether each step was taken. It is not, and its table is unchanged, if the backlog is full or would lose
            its accuracy.
        """
