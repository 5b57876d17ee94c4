"""Records when this process's shared tables were made, so that a chief can tell which workers predate them."""

from __future__ import annotations

import math
import mmap
import weakref

from gradquorum.core.system.clock import monotonic
from gradquorum.core.system.memfd import MemoryFile

_made_at: weakref.WeakKeyDictionary[mmap.mmap, float] = weakref.WeakKeyDictionary()


def note_table(memory: MemoryFile) -> None:
    """Record a table that this process has just made or received. One that it has received may be of any age."""
    _made_at[memory.map] = monotonic() if memory.is_new else -math.inf


def first_table_time() -> float | None:
    """Return when the oldest of this process's shared tables was made, or None if it has none."""
    return min(_made_at.copy().values(), default=None)
