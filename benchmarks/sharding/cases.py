"""The cases and variants of the benchmark `sharding`. This module does not import PyTorch."""

from __future__ import annotations

from dataclasses import dataclass

from benchmarks.ddp.cases import BPR

REPLICATED, SHARDED, NO_FETCH, TORCHREC, COLWISE = "replicated", "sharded", "no_fetch", "TorchRec", "ColwiseParallel"
VARIANTS = REPLICATED, SHARDED, NO_FETCH, TORCHREC, COLWISE
RANKS = 1, 2, 4, 8


@dataclass(frozen=True)
class ShardingCase:
    """BPR with an optimizer. The variants of a case are timed in alternation."""

    optimizer: str
    num_rows: int = 800_000
    title = BPR
    ranks_module = "benchmarks.sharding.ranks"

    def schedule(self, variant: str, num_ranks: int) -> tuple[int, int]:
        """Return the number of steps in the warm-up and in each turn."""
        if self.optimizer == "Adam" and variant == COLWISE:
            return 1, 2  # Every step is a full update.
        if self.optimizer == "Adam":
            return 18, 4  # Our Adam often updates all rows in its first 20 steps.
        return 2, 4

    def variants(self, num_ranks: int) -> tuple[str, ...]:
        """Return what to compare. To save time, lookups without `fetch` run only on the most ranks."""
        if self.optimizer != "Adam":
            return TORCHREC, SHARDED
        if num_ranks < RANKS[-1]:
            return REPLICATED, SHARDED, COLWISE
        return REPLICATED, SHARDED, NO_FETCH, COLWISE


CASES = {"bpr": ShardingCase("Adam"), "bpr_adagrad": ShardingCase("Adagrad")}
