"""A checksum that reads an array as fast as memory allows. It is never stored."""

from __future__ import annotations

import numpy as np
import xxhash
from numpy.typing import NDArray


def checksum(array: NDArray[np.generic], start: int = 0) -> int:
    """Return a checksum of an array's bytes, in their order in memory. `start` is that of any earlier data."""
    digest: int = xxhash.xxh3_64_intdigest(array.ravel("K").view(np.uint8), start)
    return digest >> 1  # It must fit into an int64.
