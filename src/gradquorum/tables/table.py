"""One table of parameters with its optimizer's state. It takes checked input, and knows no round and no lock."""

from __future__ import annotations

import math
from collections.abc import Iterator
from typing import Any

import numpy as np
from numpy.typing import NDArray

from gradquorum.core.engine.interface import AbstractEngine
from gradquorum.core.engine.partition import ALIGNMENT
from gradquorum.tables.initializers import Initializer
from gradquorum.tables.optimizers import RowOptimizer
from gradquorum.tables.share import Share

_DRAWN_AT_ONCE = 1 << 14
"""Numbers: the temporaries of so many stay in the cache."""


class Table:
    """The rows of one member, or a shard's share of them, and the state of their optimizer.

    Attributes:
        shape: that of the whole table, `[rows, *row]`.
        share: the ids whose rows are here.
        rows: the parameters as a matrix, `[slots, width]`.
        state: the optimizer's matrices by name, with one row for each slot.
        num_updates: the updates so far; Adam's t.
    """

    def __init__(self, values: NDArray[Any], optimizer: RowOptimizer, share: Share | None = None) -> None:
        """Take over an array, contiguous and `[slots, *row]`, and make the optimizer's state for it."""
        self.optimizer = optimizer
        self.share = share or Share(len(values))
        self.shape = (self.share.num_ids, *values.shape[1:])
        self.rows = as_matrix(values)
        state_shape = len(values), 1 if optimizer.is_rowwise else self.rows.shape[1]
        num_bytes = math.prod(state_shape) * values.itemsize
        self.state = {
            name: np.ndarray(state_shape, values.dtype, aligned_zeros(num_bytes)) for name in optimizer.state_names
        }
        for array in self.state.values() if optimizer.initial_state else ():
            array.fill(optimizer.initial_state)
        self.num_updates = 0

    @staticmethod
    def num_bytes(shape: tuple[int, ...], dtype: np.dtype[Any], optimizer: RowOptimizer) -> int:
        """Return the memory that a table of that shape takes with its state."""
        state_size = shape[0] if optimizer.is_rowwise else math.prod(shape)
        return (math.prod(shape) + len(optimizer.state_names) * state_size) * dtype.itemsize

    def draw(self, initializer: Initializer, seed: int, member: str) -> None:
        """Fill all rows with their initial values."""
        width = self.rows.shape[1]
        for part in self.parts(_DRAWN_AT_ONCE // max(width, 1)):
            self.rows[part] = initializer.draw(seed, member, self.share.ids(part), width)

    def parts(self, num_rows: int) -> Iterator[slice]:
        """Yield the slots in slices of at most so many, and of at least one."""
        size = max(num_rows, 1)
        return (slice(start, min(start + size, len(self.rows))) for start in range(0, len(self.rows), size))

    def update(
        self,
        engine: AbstractEngine,
        lr: float,
        indices: NDArray[np.int64] | None,
        values: NDArray[Any],
        num_threads: int | None,
    ) -> None:
        """Step the rows of a merged gradient; without `indices` it is dense."""
        step = self.optimizer.row_update(lr, self.num_updates + 1, dense=indices is None)
        slots = None if indices is None else self.share.slots(indices)
        engine.update_rows(step, self.rows, tuple(self.state.values()), slots, as_matrix(values), num_threads)
        self.num_updates += 1


def as_matrix(values: NDArray[Any]) -> NDArray[Any]:
    """Return a contiguous array `[n, *row]` as a plain one `[n, width]` on the same memory."""
    return np.asarray(values).reshape(len(values), math.prod(values.shape[1:]))


def aligned_zeros(num_bytes: int) -> NDArray[np.uint8]:
    """Return zeros that begin at a cache line, so that a row touches no more lines than it must."""
    memory = np.zeros(num_bytes + ALIGNMENT, np.uint8)
    return memory[-memory.ctypes.data % ALIGNMENT :]
