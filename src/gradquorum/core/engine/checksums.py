"""A checksum that reads a large array about as fast as memory allows."""

from __future__ import annotations

import zlib

import numpy as np
from numpy.typing import NDArray

SMALL_BYTES = 1 << 18
"""Arrays up to this size get a plain CRC-32."""
_ROW_WORDS = 1021
"""The row length of the grid in `checksum`.

A reordering could go undetected if the grid's columns lined up with the data's columns. A prime makes that unlikely.
"""
_BLOCK_ROWS = 63
"""The rows that are summed at a time. They stay in the CPU's cache for their second sum."""


def checksum(array: NDArray[np.generic], start: int = 0) -> int:
    """Return a 32-bit checksum of an array's bytes, in their order in memory. `start` is that of any earlier data."""
    content = array.ravel("K").view(np.uint8)
    if len(content) <= SMALL_BYTES:
        return zlib.crc32(content.data, start)
    # View the data as a grid of 8-byte words, and checksum only its row and column sums. That is several times faster
    # than a CRC of all data. It still detects reordering, because a moved word lands in another row or column.
    end = len(content) - len(content) % (8 * _ROW_WORDS)
    grid = content[:end].view(np.uint64).reshape(-1, _ROW_WORDS)
    for first in range(0, len(grid), _BLOCK_ROWS):
        block = grid[first : first + _BLOCK_ROWS]
        start = zlib.crc32(block.sum(0).data, start)
        start = zlib.crc32(block.sum(1).data, start)
    return zlib.crc32(content[end:].data, start)
