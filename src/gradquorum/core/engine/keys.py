"""The hash index and the random row initialization of keyed tables, in NumPy.

Each id has an *entry*, a record in the array `entries`. The hash index, stored in the array `cells`, finds the entry of
an id by linear probing.

An empty cell is 0. A used cell is ``(tag << 32) | (i + 1)``, where `tag` is the upper 32 bits of the id's salted hash,
and `i` is the entry's position in `entries`. ``cpp/include/gradquorum/keyed.hpp`` describes the memory layout.
"""

from __future__ import annotations

from typing import Any

import numpy as np
from numpy.typing import NDArray

ID, LAST, PLACE = range(3)
"""The columns of `entries`. `LAST` is the time of the id's latest update, counted in updates of the table.

A positive `PLACE` is the position of the id's row in the table. Any other value means that the id has no row, for
example because the table requires an id to appear in several updates first.
"""
INIT_CHUNK_ELEMENTS = 1 << 14
"""The number of random elements generated at a time, chosen so that the temporaries stay in the CPU cache."""
_GOLDEN = np.uint64(0x9E3779B97F4A7C15)
_HALF, _LOW = np.uint64(32), np.uint64(0xFFFFFFFF)


def _mix(bits: NDArray[Any]) -> NDArray[np.uint64]:
    """Hash 64-bit integers in place with the output function of SplitMix64 (Steele, Lea and Flood, 2014)."""
    for shift, factor in ((30, 0xBF58476D1CE4E5B9), (27, 0x94D049BB133111EB)):
        bits ^= bits >> np.uint64(shift)
        bits *= np.uint64(factor)
    bits ^= bits >> np.uint64(31)
    return bits


def random_bits(key: int, ids: NDArray[np.int64], width: int) -> NDArray[np.uint64]:
    """Return `[len(ids), width]` random uint64 values. Each depends only on its id, its column and the seed `key`."""
    rows = _mix(ids.astype(np.uint64) * _GOLDEN + np.uint64(key))
    return _mix(rows[:, None] + np.arange(1, width + 1, dtype=np.uint64) * _GOLDEN)


def fractions(integers: NDArray[Any], num_bits: int) -> NDArray[np.float64]:
    """Map integers of `num_bits` bits to floats in `[0, 1)`."""
    return integers.view(np.int64) * np.float64(2.0**-num_bits)


def uniform(bits: NDArray[np.uint64], low: float, span: float) -> NDArray[np.float64]:
    """Map random bits to floats in ``[low, low + span)``."""
    return fractions(bits >> np.uint64(11), 53) * span + low


def _searches(cells: NDArray[np.int64], salt: int, ids: NDArray[np.int64]) -> tuple[Any, Any]:
    """Return the upper 32 bits of each id's hash, and the cell at which its linear probing starts."""
    hashes = _mix(ids.astype(np.uint64) + np.uint64(salt))
    return hashes >> _HALF, (hashes >> np.uint64(65 - len(cells).bit_length())).astype(np.intp)


def find_keys(
    cells: NDArray[np.int64], salt: int, entries: NDArray[np.int64], ids: NDArray[np.int64], oldest: int
) -> tuple[NDArray[np.int64], NDArray[np.int64]]:
    """Return each id's entry index and its `PLACE`, or -1 and 0 if the id has no entry.

    An id whose `LAST` is less than `oldest` counts as evicted, so its place is returned as 0.
    """
    (tags, at), open_ = _searches(cells, salt, ids), np.arange(len(ids))
    numbers, places = np.full(len(ids), -1, np.int64), np.zeros(len(ids), np.int64)
    for _ in range(len(cells)):
        if not len(open_):
            break
        words = cells[at].view(np.uint64)
        found = (words & _LOW).view(np.int64) - 1
        is_hit = (words >> _HALF == tags[open_]) & (found >= 0) & (found < len(entries))
        is_hit[is_hit] = entries[found[is_hit], ID] == ids[open_[is_hit]]
        numbers[open_[is_hit]] = found[is_hit]
        goes_on = ~is_hit & (words != 0)
        open_, at = open_[goes_on], (at[goes_on] + 1) % len(cells)
    known = np.flatnonzero(numbers >= 0)
    live = known[entries[numbers[known], LAST] >= oldest]
    places[live] = entries[numbers[live], PLACE]
    return numbers, places


def add_keys(cells: NDArray[np.int64], salt: int, ids: NDArray[np.int64], numbers: NDArray[np.int64]) -> None:
    """Insert new ids with the entry indices `numbers`. The C++ version may put colliding ids in different cells."""
    if len(numbers) and not 0 <= numbers.min() <= numbers.max() < _LOW:
        raise IndexError("an entry's number does not fit a cell")
    tags, at = _searches(cells, salt, ids)
    words = (tags << _HALF).view(np.int64) | (numbers + 1)
    for _ in range(len(cells)):
        if not len(words):
            return
        empty = np.flatnonzero(cells[at] == 0)
        placed = empty[np.unique(at[empty], return_index=True)[1]]
        cells[at[placed]] = words[placed]
        words, at = np.delete(words, placed), (np.delete(at, placed) + 1) % len(cells)
    if len(words):
        raise IndexError("the index is full")
