"""The models, their gradients, and the parameters that every system must end with."""

from __future__ import annotations

from collections.abc import Mapping
from typing import NamedTuple

import numpy as np

NUM_ROWS = 200_000
NUM_DENSE = 10
"""The dense parameters are this many tensors of equal size."""
_EXACT_BELOW = 2**22
"""Below this magnitude, float32 holds every multiple of a quarter, and so every mean of two or four integers."""

Arrays = dict[str, np.ndarray]
Sparse = dict[str, tuple[np.ndarray, np.ndarray]]
"""The ids and rows of each table."""


class Case(NamedTuple):
    """A float32 model. In each step, each worker uses `num_ids` rows of each table, and all dense parameters."""

    num_workers: int = 4
    num_tables: int = 1
    num_ids: int = 256
    width: int = 32
    dense_bytes: int = 0
    num_shards: int = 1

    @property
    def label(self) -> str:
        parts = [f"{self.num_workers} workers"]
        if self.num_tables == 1:
            parts.append(f"{self.num_ids:,} x {self.width}")
        elif self.num_tables:
            parts.append(f"{self.num_tables} tables of {self.num_ids:,} x {self.width}")
        if self.dense_bytes:
            parts.append(f"{self.dense_bytes / 1e6:g} MB dense")
        if self.num_shards > 1:
            parts.append(f"{self.num_shards} shards")
        return ", ".join(parts)

    @property
    def table_shapes(self) -> dict[str, tuple[int, int]]:
        return {f"table{index}": (NUM_ROWS, self.width) for index in range(self.num_tables)}

    @property
    def dense_sizes(self) -> dict[str, int]:
        if not self.dense_bytes:
            return {}
        return {f"dense{index}": self.dense_bytes // (4 * NUM_DENSE) for index in range(NUM_DENSE)}

    def gradient(self, worker: int) -> tuple[Sparse, Arrays]:
        """Return a worker's gradient. No two are equal, so a step that misses a worker gives a wrong mean."""
        rng, value = np.random.default_rng(worker), np.float32(worker + 1)
        sparse = {
            name: (rng.zipf(1.1, self.num_ids) % NUM_ROWS, np.full((self.num_ids, self.width), value))
            for name in self.table_shapes
        }
        return sparse, {name: np.full(size, value) for name, size in self.dense_sizes.items()}


CASES = {
    "small": Case(),
    "shards": Case(num_shards=3),
    "large": Case(num_ids=4096, width=64),
    "tables": Case(num_tables=26, num_ids=512, width=16, dense_bytes=2_000_000),
    "dense": Case(num_workers=2, num_tables=0, dense_bytes=100_000_000),
}


class Expected:
    """The result of training a case from zeros, with SGD and a learning rate of 1.

    Attributes:
        ids: the sorted ids that any worker uses, by table.
    """

    def __init__(self, case: Case) -> None:
        gradients = [case.gradient(worker) for worker in range(case.num_workers)]
        self._num_workers = case.num_workers
        self._sums = {name: sum(dense[name] for _, dense in gradients) for name in case.dense_sizes}
        self.ids: Arrays = {}
        for name in case.table_shapes:
            ids, rows = map(np.concatenate, zip(*(sparse[name] for sparse, _ in gradients), strict=True))
            self.ids[name], positions = np.unique(ids, return_inverse=True)
            self._sums[name] = np.zeros((len(self.ids[name]), case.width), np.float32)
            np.add.at(self._sums[name], positions, rows)

    def check(self, system: str, values: Mapping[str, np.ndarray], num_steps: int) -> None:
        """Raise `AssertionError` unless `values` are the dense parameters and the rows of `ids` after these steps."""
        for name, total in self._sums.items():
            expected = total * np.float32(-num_steps / self._num_workers)
            is_exact = self._num_workers in (1, 2, 4) and expected.min() > -_EXACT_BELOW
            if not np.array_equal(values[name], expected):  # The call below is slow for large tensors.
                tolerance = 0 if is_exact else 1e-3
                np.testing.assert_allclose(values[name], expected, tolerance, err_msg=f"{name} of {system}")
