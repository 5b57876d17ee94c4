"""The ways in which workers lag."""

from __future__ import annotations

from collections.abc import Callable
from random import Random

Pattern = Callable[[int, int, Random], float]
"""Returns the factor on a batch's time, from the worker, the batch, and a generator that is the worker's own."""


def _length(batch: int) -> float:
    return Random(batch).lognormvariate(0, 0.3)


def _rarely(chance: float, factor: float, draw: Random) -> float:
    return factor if draw.random() < chance else 1.0


PATTERNS: dict[str, Pattern] = {
    "equal": lambda worker, batch, draw: draw.uniform(0.95, 1.05),
    "one is 3 times slower": lambda worker, batch, draw: 3 if worker == 0 else 1,
    "one is 10 times slower": lambda worker, batch, draw: 10 if worker == 0 else 1,
    "a tenth of the tries take 5 times as long": lambda worker, batch, draw: _rarely(0.1, 5, draw),
    "one try in 50 takes 40 times as long": lambda worker, batch, draw: _rarely(0.02, 40, draw),
    "the batches differ in length": lambda worker, batch, draw: _length(batch),
    "a tenth of the batches are 5 times as long": lambda worker, batch, draw: _rarely(0.1, 5, Random(batch)),
    "half are 4 times slower": lambda worker, batch, draw: 4 if worker % 2 else 1,
    "the speeds range from 1 to 2": lambda worker, batch, draw: 1 + worker % 4 / 3,
    "workers take turns at being 4 times slower": lambda worker, batch, draw: 4 if batch // 80 % 4 == worker else 1,
    "the batches differ, and one is 5 times slower": lambda worker, batch, draw: _length(batch) * (1 if worker else 5),
    "the tries' times are exponential": lambda worker, batch, draw: draw.expovariate(1),
}
