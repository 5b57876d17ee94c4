"""The cases and variants of the benchmarks `ddp` and `ddp_overhead`. This module does not import PyTorch."""

from __future__ import annotations

import math
from dataclasses import dataclass

from benchmarks.harness.variants import OURS, TUNED, UNMODIFIED

SPARSE, ONE_PROCESS = "sparse", "one_process"
VARIANTS = (UNMODIFIED, TUNED, SPARSE, ONE_PROCESS, OURS)
UNDER_ENABLE = (ONE_PROCESS, OURS)
BPR = "BPR"


@dataclass(frozen=True)
class Case:
    """BPR, with the size of each of its tables.

    Attributes:
        num_dense_steps: the number of steps in a turn, for variants that update all rows in every step.
        has_penalty: whether the loss has a penalty on all rows, which makes the tables' gradients dense.
    """

    num_rows: int
    num_dense_steps: int
    has_penalty: bool = False
    ranks_module = "benchmarks.ddp.ranks"

    @property
    def title(self) -> str:
        return f"{BPR}, {self.num_rows:,} rows" + (", dense gradients" if self.has_penalty else "")

    @property
    def variants(self) -> tuple[str, ...]:
        return (TUNED, OURS) if self.has_penalty else VARIANTS

    @property
    def groups(self) -> list[tuple[str, ...]]:
        """The groups of variants whose processes coexist. With large tables, a single group would need over 20 GB."""
        if self.num_rows < 500_000:
            return [self.variants]
        return [(UNMODIFIED, SPARSE, ONE_PROCESS), (TUNED, OURS)]

    def num_steps(self, variant: str) -> int:
        """Return the steps per turn. Turns with deferred updates are long, because they end with a full update."""
        if self.has_penalty or variant in (UNMODIFIED, TUNED):
            return self.num_dense_steps
        return 10 if variant == SPARSE else 60


CASES = {
    "bpr": Case(82_000, 4),
    "bpr_large": Case(820_000, 1),
    "dense": Case(82_000, 12, has_penalty=True),
}


@dataclass(frozen=True)
class HardCase:
    """One table and a linear head, trained on uniform ids.

    Attributes:
        ids_shape: the shape of a rank's batch. Two dimensions mean an `EmbeddingBag`.
        num_steps: the number of steps in a turn.
    """

    shape: tuple[int, int]
    ids_shape: tuple[int, ...]
    num_steps: int
    sparse: bool = False
    ranks_module = "benchmarks.ddp.ranks"

    @property
    def layer(self) -> str:
        return "EmbeddingBag" if len(self.ids_shape) == 2 else "Embedding"

    @property
    def title(self) -> str:
        arguments = "{:_}, {}".format(*self.shape) + (", sparse=True" if self.sparse else "")
        return f"`{self.layer}({arguments})`, SGD, {math.prod(self.ids_shape):,} ids"


SMALL_TABLES = HardCase((30_000, 16), (64, 1), 50, sparse=True), HardCase((4_200, 64), (2048,), 50)
MOST_ROWS = HardCase((400_000, 32), (4096, 100), 12)
