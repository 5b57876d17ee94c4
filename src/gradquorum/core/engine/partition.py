"""Partitioning of ids over shards, and the packed layout in which the parts of a gradient are sent.

A *part* of a gradient is the ids and rows that belong to one shard. An id's *slot* is its row number within its shard.
"""

from __future__ import annotations

from typing import Any, NamedTuple

import numpy as np
from numpy.typing import NDArray

_MIX = np.uint64(0x9E3779B97F4A7C15)
"""The multiplier of Fibonacci hashing: 2**64 divided by the golden ratio.

It spreads ids that are consecutive or share a factor (Knuth, The Art of Computer Programming 3, 6.4).
"""
_HIGH = np.uint64(32)
ALIGNMENT = 64
"""The alignment in bytes of arrays that are packed into one buffer, as in `packed.hpp`."""
_INT64 = np.dtype(np.int64)


class PackedRows(NamedTuple):
    """Some rows of a gradient, packed into one buffer."""

    num_rows: int
    memory: Any
    """A buffer with the int64 ids, followed by the values at the next multiple of 64 bytes."""

    def arrays(self, values: NDArray[Any]) -> tuple[NDArray[np.int64], NDArray[Any]]:
        """Return views of the ids and the rows. The rows have the dtype and the row shape of `values`."""
        count, shape = self.num_rows, (self.num_rows, *values.shape[1:])
        return np.ndarray(count, _INT64, self.memory), np.ndarray(shape, values.dtype, self.memory, values_at(count))


def aligned(num_bytes: int) -> int:
    """Round a size up to a multiple of `ALIGNMENT`."""
    return -(-num_bytes // ALIGNMENT) * ALIGNMENT


def values_at(num_rows: int) -> int:
    """Return the byte offset of the values in a packed buffer of `num_rows` rows."""
    return aligned(num_rows * _INT64.itemsize)


def parts_of(indices: NDArray[np.int64], num_parts: int, bounds: tuple[int, ...] | None = None) -> NDArray[np.intp]:
    """Return the index of the part (and shard) to which each id belongs.

    Without bounds, an id's slot is ``id // num_parts``, and its part is ``(id + hash(slot)) % num_parts``. The
    `num_parts` consecutive ids that share a slot thus go to different parts. The hash keeps the parts balanced even for
    strided ids.

    Args:
        indices: the ids, `[n]`.
        num_parts: the number of parts.
        bounds: the ascending ids at which parts 1, 2, ... begin, or None to partition by hash.
    """
    if bounds is not None:
        return np.searchsorted(np.array(bounds, np.int64), indices, side="right")
    runs, places = np.divmod(indices.view(np.uint64), np.uint64(num_parts))  # `runs` holds each id's slot.
    return ((places + _hashed(runs)) % np.uint64(num_parts)).astype(np.intp)


def ids_in_slots(slots: NDArray[np.int64], part: int, num_parts: int) -> NDArray[np.int64]:
    """Return the ids stored in the given slots of a part. This is the inverse of `parts_of` without bounds."""
    return slots * num_parts + (part - _hashed(slots.view(np.uint64)).view(np.int64)) % num_parts


def _hashed(runs: NDArray[np.uint64]) -> NDArray[np.uint64]:
    return (runs * _MIX) >> _HIGH


def split(
    indices: NDArray[np.int64], values: NDArray[Any], num_parts: int, bounds: tuple[int, ...] | None
) -> list[PackedRows]:
    """Partition a gradient's rows by `parts_of`, and pack each part into a buffer. A C++ version also exists."""
    owners = parts_of(indices, num_parts, bounds)
    parts = []
    for part in range(num_parts):
        at = np.flatnonzero(owners == part)
        begin = values_at(len(at))
        row_bytes = values.nbytes // max(len(values), 1)
        memory = np.zeros(begin + len(at) * row_bytes, np.uint8)
        memory[: len(at) * indices.itemsize] = indices[at].view(np.uint8)
        memory[begin:] = values[at].reshape(-1).view(np.uint8)
        parts.append(PackedRows(len(at), memory))
    return parts
