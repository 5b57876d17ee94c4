"""The gradient shapes that the accumulator is timed on. They are seeded, so every machine gets the same gradients."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Any

import numpy as np
from numpy.typing import NDArray

Gradient = tuple[NDArray[np.int64], NDArray[Any]]
"""Ids `[n]` and values `[n, dim]`."""
FUTURE_STEP = 2**62
"""A `local_step` so large that a gradient is never stale."""


@dataclass(frozen=True)
class Case:
    """The shape of one round of gradients.

    Attributes:
        rows: the number of rows per gradient.
        dim: the number of elements per row.
        num_gradients: the number of gradients in the round.
        table: the number of rows in the table. All ids are smaller.
        zipf: whether ids are drawn log-uniformly instead of uniformly. This is Zipf's law with exponent 1, with ids
            in order of frequency, as in a vocabulary.
        unique: whether ids are sorted and unique. Otherwise they stay in the order in which they were drawn.
    """

    name: str
    rows: int
    dim: int
    num_gradients: int
    table: int
    zipf: bool = True
    unique: bool = True
    dtype: str = "float32"

    def gradients(self, num_gradients: int | None = None, seed: int = 2021) -> list[Gradient]:
        """Return the gradients of one round."""
        rng = np.random.default_rng([seed, self.rows, self.dim])
        return [self._gradient(rng) for _ in range(num_gradients or self.num_gradients)]

    def _gradient(self, rng: np.random.Generator) -> Gradient:
        values = rng.standard_normal((self.rows, self.dim), dtype=np.float32)
        return self._ids(rng), values.astype(self.dtype, copy=False)

    def _ids(self, rng: np.random.Generator) -> NDArray[np.int64]:
        if not self.unique:
            return self._draw(rng, self.rows)
        num_drawn = self.rows
        while True:
            num_drawn *= 2
            ids, first = np.unique(self._draw(rng, num_drawn), return_index=True)
            if len(ids) >= self.rows:
                return np.sort(ids[np.argsort(first)[: self.rows]])

    def _draw(self, rng: np.random.Generator, num: int) -> NDArray[np.int64]:
        if not self.zipf:
            return rng.integers(self.table, size=num)
        return (self.table ** rng.random(num)).astype(np.int64) - 1

    def describe(self) -> str:
        ids = f"{self.table:,} {'Zipf' if self.zipf else 'uniform'}{'' if self.unique else ', unsorted with repeats'}"
        return f"{self.num_gradients} x {self.rows} x {self.dim} {self.dtype}, ids below {ids}"


CASES = {
    case.name: case
    for case in (
        Case("tiny", 32, 16, 4, 1_000, zipf=False),
        Case("small", 256, 32, 8, 100_000),
        Case("mid", 4096, 64, 8, 1_000_000),
        Case("large", 65536, 64, 8, 4_000_000, zipf=False),
        Case("many", 4096, 32, 128, 10_000_000, zipf=False),
        Case("wide", 2048, 512, 8, 200_000),
        Case("thin", 100_000, 1, 8, 1_000_000),
        Case("raw", 16384, 64, 8, 1_000_000, unique=False),
        Case("half", 4096, 64, 8, 1_000_000, dtype="float16"),
    )
}
