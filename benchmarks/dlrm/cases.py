"""The cases and variants of the benchmark `dlrm`. This module does not import PyTorch."""

from __future__ import annotations

from dataclasses import dataclass

from benchmarks.sharding.cases import REPLICATED, TORCHREC

LIMIT, PYTORCH, FBGEMM = "limit", "PyTorch", "FBGEMM"
SEPARATE, STACKED = "separate", "stacked"
TENFOLD = {SEPARATE: "separate_260", STACKED: "stacked_260"}
"""The same variants with ten copies of each table."""
RIVALS = PYTORCH, FBGEMM, TORCHREC, LIMIT
OURS = SEPARATE, STACKED, REPLICATED
VARIANTS = *RIVALS, *OURS, *TENFOLD.values()
RANKS = 1, 2, 8
"""One rank means one process, without DDP."""

WIDTH, NUM_DENSE_FEATURES = 16, 13
_KAGGLE_SIZES = [1460, 583, 10_131_227, 2_202_608, 305, 24, 12_517, 633, 3, 93_145, 5683, 8_351_593, 3194, 27]
_KAGGLE_SIZES += [14_992, 5_461_306, 10, 5652, 2173, 4, 7_046_547, 18, 15, 286_181, 105, 142_572]
_MLPERF_BAG_SIZES = [*[1] * 11, 2, 2, 3, 3, 3, 5, 6, 6, 7, 8, 9, 10, 12, 27, 100]


@dataclass(frozen=True)
class DlrmCase:
    """A batch size and an optimizer. The variants of a case are timed in alternation.

    Attributes:
        num_steps: the number of steps in a turn.
        has_interactions: if false, one linear unit replaces the dense layers. Their cost is quadratic in the number of
            tables, which would hide how the tables' own cost grows.
        num_copies: the number of copies of each of the 26 tables.
    """

    batch_size: int
    optimizer: str = "Adagrad"
    num_steps: int = 6
    has_bags: bool = False
    has_interactions: bool = True
    max_rows: int = 1_000_000
    num_copies: int = 1
    ranks_module = "benchmarks.dlrm.ranks"

    @property
    def title(self) -> str:
        return f"{'bags, ' if self.has_bags else ''}batch {self.batch_size:,}"

    @property
    def sparse(self) -> bool:
        return self.optimizer != "Adam"

    @property
    def sizes(self) -> list[int]:
        return [min(size, self.max_rows) for size in _KAGGLE_SIZES] * self.num_copies

    @property
    def bag_sizes(self) -> list[int]:
        """The number of ids that an example has in each table. Larger tables get larger bags."""
        if not self.has_bags:
            return [1] * len(self.sizes)
        by_size = dict(zip(sorted(_KAGGLE_SIZES), _MLPERF_BAG_SIZES, strict=True))
        return [by_size[size] for size in _KAGGLE_SIZES] * self.num_copies

    def schedule(self, variant: str, num_ranks: int) -> tuple[int, int]:
        """Return the number of steps in the warm-up and in each turn."""
        if self.sparse:
            return 1, self.num_steps if num_ranks <= 2 else max(1, self.num_steps // 3)
        if variant == PYTORCH:  # Every step is a full update.
            return 1, 1
        return 18, self.num_steps  # Our Adam often updates all rows in its first 20 steps.

    def variants(self, num_ranks: int) -> tuple[str, ...]:
        """Return what to compare. FBGEMM and TorchRec have no Adam on CPUs."""
        if not self.has_interactions:
            return (*TENFOLD, *TENFOLD.values()) if num_ranks == 1 else ()
        if self.optimizer == "SGD":
            return (PYTORCH, SEPARATE) if num_ranks == 1 else ()
        if self.optimizer == "Adam":
            return {1: (PYTORCH, LIMIT, SEPARATE), 2: (PYTORCH, REPLICATED)}.get(num_ranks, ())
        if num_ranks == 1:
            return PYTORCH, FBGEMM, LIMIT, SEPARATE, STACKED
        return TORCHREC, LIMIT, SEPARATE, STACKED


CASES = {
    "sgd": DlrmCase(128, "SGD"),
    "adam": DlrmCase(128, "Adam"),
    "adagrad": DlrmCase(128),
    "large": DlrmCase(2048, num_steps=2),
    "bags": DlrmCase(512, num_steps=2, has_bags=True),
    "tables": DlrmCase(128, num_steps=4, has_interactions=False, max_rows=100_000),
}
