"""What is trained, on which data, and for how many steps. This module does not import Keras."""

from __future__ import annotations

import functools
from typing import NamedTuple

import numpy as np

from benchmarks.harness.variants import OURS, TUNED, UNMODIFIED
from benchmarks.real_data import data
from benchmarks.real_data.data import Examples

VARIANTS = UNMODIFIED, TUNED, OURS
TEXT, PURCHASES, SYNTHETIC = "text", "purchases", "synthetic"
BATCH_SIZES = {TEXT: 128, PURCHASES: 256, SYNTHETIC: 1024}
NUM_HELD_OUT = 8192
NUM_LATE_TURNS = 5
"""A late step is timed in this many turns at the end of a run."""
NUM_EARLY_STEPS = 400
"""Our Adam's cost grows while rows keep moving, for about 160 steps, so none of these steps counts as late."""


class Case(NamedTuple):
    """A model with its data and optimizer.

    Attributes:
        steps_per_turn: the length of a turn. Without `num_steps`, it applies only to Keras's variants.
        num_steps: the length of a training run, which is one epoch rounded up to whole turns; or 0 to time only late
            steps.
        num_rows: the size of a synthetic table.
        l2: the factor of the tables' L2 regularizer, or None.
        tunes_ours: whether our variant gets the tuned `malloc` too.
    """

    data: str
    optimizer: str
    steps_per_turn: int
    num_steps: int = 0
    num_rows: int = 0
    l2: float | None = None
    tunes_ours: bool = False

    @property
    def name(self) -> str:
        if self.data == SYNTHETIC:
            return f"{self.optimizer}, {self.num_rows:,} rows"
        if self.tunes_ours:
            return f"{self.optimizer}, {self.data}, L2, ours with the tuned `malloc`"
        if self.l2 == 0:
            return f"{self.optimizer}, {self.data}, L2 with a factor of 0"
        if self.l2:
            return f"{self.optimizer}, {self.data}, L2 regularizer"
        return f"{self.optimizer}, {self.data}"


CASES = (
    Case(TEXT, "Adagrad", steps_per_turn=20, num_steps=860),
    Case(PURCHASES, "Adam", steps_per_turn=50, num_steps=5650),
    Case(TEXT, "Adam", steps_per_turn=20, num_steps=860),
    Case(TEXT, "Adam", steps_per_turn=20, num_steps=860, l2=1e-6),
    Case(TEXT, "Adam", steps_per_turn=8, l2=1e-6, tunes_ours=True),
    Case(TEXT, "Adam", steps_per_turn=4, l2=0.0),
    Case(TEXT, "Adagrad", steps_per_turn=4, l2=1e-6),
    Case(PURCHASES, "Adam", steps_per_turn=20, l2=1e-6),
    Case(SYNTHETIC, "Adam", steps_per_turn=20, num_rows=10_000),
    Case(SYNTHETIC, "Adam", steps_per_turn=20, num_rows=100_000),
    Case(SYNTHETIC, "Adam", steps_per_turn=3, num_rows=1_000_000),
    Case(SYNTHETIC, "Adam", steps_per_turn=1, num_rows=4_000_000),
    Case(SYNTHETIC, "SGD", steps_per_turn=5, num_rows=1_000_000),
)


class Dataset(NamedTuple):
    training: Examples
    held_out: Examples
    table_sizes: list[int]

    def constant_accuracy(self) -> float:
        """Return the held-out accuracy of always guessing the most frequent training label."""
        guess = np.bincount(self.training.labels.astype(int)).argmax()
        return float(np.mean(self.held_out.labels == guess))


def turns_of(case: Case, variant: str, *, quick: bool) -> list[int]:
    """Return the number of steps in each turn. The first turn is the one step that traces the model."""
    if quick:
        return [1] * (1 + NUM_LATE_TURNS)
    if case.num_steps:
        num_turns = case.num_steps // case.steps_per_turn
        return [1, case.steps_per_turn - 1] + [case.steps_per_turn] * (num_turns - 1)
    if variant == OURS:
        return [1, NUM_EARLY_STEPS - 1] + [40] * NUM_LATE_TURNS
    # All steps of Keras cost the same, once `malloc` has obtained its memory.
    return [1, 3] + [case.steps_per_turn] * NUM_LATE_TURNS


def dataset_of(case: Case, num_steps: int) -> Dataset:
    """Return one batch for each step. Real data starts over at the end of an epoch."""
    size = num_steps * BATCH_SIZES[case.data]
    if case.data == SYNTHETIC:
        return _split(_zipf(case.num_rows, NUM_HELD_OUT + size), [case.num_rows])
    training, held_out, table_sizes = _real(case.data)
    return Dataset(training.select(np.arange(size) % len(training.ids)), held_out, table_sizes)


@functools.cache
def _real(name: str) -> Dataset:
    if name == PURCHASES:
        return Dataset(*data.discounts())
    return _split(data.glosses(), [data.NUM_BUCKETS])


def _zipf(num_rows: int, size: int) -> Examples:
    rng = np.random.default_rng(0)
    row_of_rank = rng.permutation(num_rows)  # This spreads the frequent ids over the table.
    ids = row_of_rank[rng.zipf(1.1, size) % num_rows]
    return Examples(ids[:, None], (ids % 2).astype(np.float32))


def _split(examples: Examples, table_sizes: list[int]) -> Dataset:
    return Dataset(examples.select(slice(NUM_HELD_OUT, None)), examples.select(slice(NUM_HELD_OUT)), table_sizes)
