"""Records when this process's shared tables were made, so that a chief can tell which workers predate them."""

from __future__ import annotations

import math
import mmap
import weakref
from typing import NamedTuple

import numpy as np

from gradquorum.core.inputs.specs import DenseSpec, SparseSpec
from gradquorum.core.system.clock import monotonic
from gradquorum.core.system.memfd import MemoryFile


class _Table(NamedTuple):
    shape: tuple[int, ...]
    dtype: np.dtype[np.generic]
    made_at: float


_tables: weakref.WeakKeyDictionary[mmap.mmap, _Table] = weakref.WeakKeyDictionary()


def note_table(memory: MemoryFile, shape: tuple[int, ...], dtype: np.dtype[np.generic]) -> None:
    """Record a table that this process has just made or received. One that it has received may be of any age."""
    _tables[memory.map] = _Table(shape, dtype, monotonic() if memory.is_new else -math.inf)


def age_of_table(member: SparseSpec | DenseSpec) -> float:
    """Return the age in seconds of the oldest table that could hold a member's values, or infinity if there is none."""
    times = [table.made_at for table in _tables.copy().values() if _fits(table, member)]
    return monotonic() - min(times, default=-math.inf)


def _fits(table: _Table, member: SparseSpec | DenseSpec) -> bool:
    sizes = member.shape or (None,) * len(table.shape)
    if table.dtype != member.dtype or len(sizes) != len(table.shape):
        return False
    return all(size in (None, actual) for size, actual in zip(sizes, table.shape, strict=True))
