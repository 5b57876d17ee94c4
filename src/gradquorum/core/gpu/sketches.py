"""Estimates of a log's number of distinct ids, which decide when to compact it. An exact count would need a sort.

A sketch is a bitmap of levels. Half of all hashes fall into level 0, a quarter into level 1, and so on. A kernel writes
its sketch straight to the host, so it leaves out the crowded levels, and sets only a few hundred cells.

Source: Estan, Varghese and Fisk, "Bitmap algorithms for counting active flows on high speed links", 2003.
"""

from __future__ import annotations

import math
from collections.abc import Iterable
from typing import NamedTuple

import numpy as np
import triton
import triton.language as tl
from numpy.typing import NDArray

_LEVELS, _BUCKETS = tl.constexpr(24), tl.constexpr(256)
NUM_CELLS: int = _LEVELS.value * _BUCKETS.value
_LEVEL_BITS: int = _BUCKETS.value
_FULL = 230
"""A level with more set bits than this gives a poor estimate."""
_IDS_BY_BITS = [-_LEVEL_BITS * math.log1p(-bits / _LEVEL_BITS) for bits in range(_FULL + 1)]


@triton.jit
def mark(cells: tl.tensor, ids: tl.tensor, exists: tl.tensor, min_level: tl.tensor) -> None:
    """Set the ids' cells, one byte each. The hash is SplitMix64's."""
    bits = ids.to(tl.uint64, bitcast=True) + 0x9E3779B97F4A7C15
    bits = (bits ^ (bits >> 30)) * 0xBF58476D1CE4E5B9
    bits = (bits ^ (bits >> 27)) * 0x94D049BB133111EB
    # A float's exponent gives the number of leading zeros.
    exponent = (((bits >> (64 - _LEVELS)) | 1).to(tl.int32).to(tl.float32).to(tl.int32, bitcast=True) >> 23) - 127
    level = _LEVELS - 1 - exponent
    bucket = ((bits >> 16) & (_BUCKETS - 1)).to(tl.int32)
    tl.store(cells + level * _BUCKETS + bucket, 1, exists & (level >= min_level))


def min_level_for(num_ids: int) -> int:
    """Return the lowest level to write for a gradient."""
    return min(max(num_ids.bit_length() - 9, 0), 20)


class Sketch(NamedTuple):
    """The cells of some ids, as the bits of an integer. They are complete from `min_level` on."""

    bits: int = 0
    min_level: int = 0

    @classmethod
    def of_cells(cls, cells: NDArray[np.uint8], min_level: int) -> Sketch:
        """Return the sketch that `mark` has written."""
        return cls(int.from_bytes(np.packbits(cells, bitorder="little").tobytes(), "little"), min_level)

    @classmethod
    def union(cls, sketches: Iterable[Sketch]) -> Sketch:
        """Return the sketch of all their ids."""
        bits = min_level = 0
        for sketch in sketches:
            bits, min_level = bits | sketch.bits, max(min_level, sketch.min_level)
        return cls(bits, min_level)

    def estimate(self) -> int:
        """Return the number of distinct ids, with an error of about 6 %."""
        num_ids, level, mask = 0.0, self.bits.bit_length() // _LEVEL_BITS + 1, (1 << _LEVEL_BITS) - 1
        while level > self.min_level:
            num_bits = (self.bits >> (level - 1) * _LEVEL_BITS & mask).bit_count()
            if num_bits > _FULL:
                break
            num_ids += _IDS_BY_BITS[num_bits]
            level -= 1
        return round(num_ids * (1 << level))


NO_IDS = Sketch()
