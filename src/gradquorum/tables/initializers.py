"""Table initializers. A random value depends only on the seed, the table's name (`member`), the id and the column.

Any process can therefore generate any rows in any order, and enlarging a table does not change its initial values.
"""

import hashlib
import math
import numbers
from typing import Any

import numpy as np
from msgspec import Struct
from numpy.typing import NDArray

from gradquorum.core.engine.interface import AbstractEngine
from gradquorum.core.engine.keys import INIT_CHUNK_ELEMENTS, fractions, random_bits, uniform
from gradquorum.core.errors import InvalidArgumentError, show
from gradquorum.tables.share import slices


class Initializer(Struct, frozen=True):
    """The base class of the distributions from which a table's initial values are drawn."""

    def __post_init__(self) -> None:
        for name in self.__struct_fields__:
            value = getattr(self, name)
            if isinstance(value, bool) or not isinstance(value, numbers.Real) or not math.isfinite(value):
                raise InvalidArgumentError(
                    f"{type(self).__name__}: {name}: expected a finite number, got {show(value)}"
                )

    def draw(self, seed: int, member: str, ids: NDArray[np.int64], width: int) -> NDArray[np.float64]:
        """Return the initial rows for these ids, with shape `[len(ids), width]`."""
        return self._from_bits(random_bits(key_of(seed, member), ids, width))

    def _from_bits(self, bits: NDArray[np.uint64]) -> NDArray[np.float64]:
        """Convert each random 64-bit integer to one sample of the distribution."""
        raise NotImplementedError


class Uniform(Initializer, frozen=True):
    """The uniform distribution from `low` to `high`.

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
        return uniform(bits, float(self.low), float(self.high) - float(self.low))


class Normal(Initializer, frozen=True):
    """The normal distribution with the given mean and standard deviation.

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
        radius = np.sqrt(-2 * np.log(1 - fractions(bits >> np.uint64(32), 32)))
        angle = fractions(bits & np.uint64(0xFFFFFFFF), 32) * math.tau
        values: NDArray[np.float64] = radius * np.cos(angle) * float(self.std) + float(self.mean)
        return values


class Unset(Initializer, frozen=True):
    """NaN, for a table whose values come later."""

    def draw(self, seed: int, member: str, ids: NDArray[np.int64], width: int) -> NDArray[np.float64]:
        """Return rows of NaN."""
        return np.full((len(ids), width), np.nan)


DISTRIBUTIONS: tuple[type[Uniform] | type[Normal] | None, ...] = (None, Uniform, Normal)
"""The initializers that a keyed table supports. None means zeros. The table stores an index into this tuple."""


def key_of(seed: int, member: str) -> int:
    """Return a table's own 64-bit seed, its *key*, which is a hash of `seed` and the table's name."""
    return int.from_bytes(hashlib.sha256(f"{seed}:{member}".encode("utf-8", "surrogatepass")).digest()[:8], "little")


def write_initial_rows(
    initializer: Initializer, engine: AbstractEngine, key: int, ids: NDArray[np.int64], table: NDArray[Any], slots: Any
) -> None:
    """Write the initial rows of `ids` directly to ``table[slots]``. They equal the result of `Initializer.draw`.

    `key` comes from `key_of`. `engine` is the C++ or NumPy backend, which has a kernel for `Uniform`.
    """
    if type(initializer) is Uniform:
        low, high = float(initializer.low), float(initializer.high)
        engine.draw_uniform(key, low, high - low, ids, table, slots)
        return
    for part in slices(len(ids), INIT_CHUNK_ELEMENTS // max(table.shape[1], 1)):
        table[slots[part]] = initializer._from_bits(random_bits(key, ids[part], table.shape[1]))
