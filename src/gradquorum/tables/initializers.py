"""Initial values of tables. A drawn value depends on the seed, the member, the id and the column, and on nothing else.

So any process can draw any rows, in any order, and a table that is made larger begins with the same numbers.
"""

import hashlib
import math
import numbers
from typing import Any

import numpy as np
from msgspec import Struct
from numpy.typing import NDArray

from gradquorum.core.errors import InvalidArgumentError

_GOLDEN = np.uint64(0x9E3779B97F4A7C15)


class Initializer(Struct, frozen=True):
    """Base of the distributions from which a table's first values are drawn."""

    def __post_init__(self) -> None:
        for name in self.__struct_fields__:
            value = getattr(self, name)
            if isinstance(value, bool) or not isinstance(value, numbers.Real) or not math.isfinite(value):
                raise InvalidArgumentError(f"{type(self).__name__}: {name}: expected a finite number, got {value!r}")

    def draw(self, seed: int, member: str, ids: NDArray[np.int64], width: int) -> NDArray[np.float64]:
        """Return the rows of these ids, `[len(ids), width]`."""
        digest = hashlib.sha256(f"{seed}:{member}".encode("utf-8", "surrogatepass")).digest()
        rows = _mix(ids.astype(np.uint64) * _GOLDEN + np.uint64(int.from_bytes(digest[:8], "little")))
        return self._from_bits(_mix(rows[:, None] + np.arange(1, width + 1, dtype=np.uint64) * _GOLDEN))

    def _from_bits(self, bits: NDArray[np.uint64]) -> NDArray[np.float64]:
        """Return one number of the distribution for each 64 random bits."""
        raise NotImplementedError


class Uniform(Initializer, frozen=True):
    """Values spread evenly from `low` to `high`.

    Raises:
        InvalidArgumentError: a bound is not a finite number, or `high` is below `low`.
    """

    low: float
    high: float

    def __post_init__(self) -> None:
        super().__post_init__()
        if self.high < self.low:
            raise InvalidArgumentError(f"Uniform: expected low <= high, got low={self.low}, high={self.high}")

    def _from_bits(self, bits: NDArray[np.uint64]) -> NDArray[np.float64]:
        return _fractions(bits >> np.uint64(11), 53) * float(self.high - self.low) + float(self.low)


class Normal(Initializer, frozen=True):
    """Values from the normal distribution with that mean and standard deviation.

    Raises:
        InvalidArgumentError: an argument is not a finite number, or `std` is negative.

    Source:
        Box and Muller, "A Note on the Generation of Random Normal Deviates", 1958.
    """

    mean: float
    std: float

    def __post_init__(self) -> None:
        super().__post_init__()
        if self.std < 0:
            raise InvalidArgumentError(f"Normal: std: expected 0 or more, got {self.std}")

    def _from_bits(self, bits: NDArray[np.uint64]) -> NDArray[np.float64]:
        radius = np.sqrt(-2 * np.log(1 - _fractions(bits >> np.uint64(32), 32)))
        angle = _fractions(bits & np.uint64(0xFFFFFFFF), 32) * math.tau
        values: NDArray[np.float64] = radius * np.cos(angle) * float(self.std) + float(self.mean)
        return values


def _mix(bits: NDArray[Any]) -> NDArray[np.uint64]:
    """Scramble counters in place with the output function of SplitMix64 (Steele, Lea and Flood, 2014)."""
    for shift, factor in ((30, 0xBF58476D1CE4E5B9), (27, 0x94D049BB133111EB)):
        bits ^= bits >> np.uint64(shift)
        bits *= np.uint64(factor)
    bits ^= bits >> np.uint64(31)
    return bits


def _fractions(integers: NDArray[Any], num_bits: int) -> NDArray[np.float64]:
    """Return integers of so many bits as numbers from 0 to below 1."""
    return integers.view(np.int64) * np.float64(2.0**-num_bits)
