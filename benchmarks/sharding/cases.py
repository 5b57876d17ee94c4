"""The cases and variants of the benchmark `sharding`. This module does not import PyTorch."""

from __future__ import annotations

from dataclasses import dataclass

from benchmarks.ddp.cases import BPR, CLICKS

REPLICATED, SHARDED, NO_FETCH, TORCHREC = VARIANTS = "replicated", "sharded", "no_fetch", "TorchRec"
RANKS = 1, 2, 4, 8


@dataclass(frozen=True)
class ShardingCase:
    """A model and an optimizer. The variants of a case are timed in alternation.

    Attributes:
        bag_size: the number of ids that an example has in each table.
        num_steps: the number of steps in a turn.
    """

    model: str
    optimizer: str
    bag_size: int = 1
    num_steps: int = 4
    num_rows: int = 800_000

    @property
    def title(self) -> str:
        return self.model + (f", bags of {self.bag_size}" if self.bag_size > 1 else "")

    @property
    def num_warm_up_steps(self) -> int:
        """Adam warms up for longer, because it often updates all rows in its first 20 steps."""
        return 18 if self.optimizer == "Adam" else 2

    def variants(self, num_ranks: int) -> tuple[str, ...]:
        """Return what to compare. To save time, bags and lookups without `fetch` run only on the most ranks."""
        is_most = num_ranks >= RANKS[-1]
        if self.optimizer == "Adam":
            return (REPLICATED, SHARDED, NO_FETCH) if is_most else (REPLICATED, SHARDED)
        return (TORCHREC, SHARDED) if is_most or self.bag_size == 1 else ()


CASES = {
    "bpr": ShardingCase(BPR, "Adam"),
    "bpr_adagrad": ShardingCase(BPR, "Adagrad"),
    "clicks": ShardingCase(CLICKS, "Adam"),
    "clicks_adagrad": ShardingCase(CLICKS, "Adagrad"),
    "bags": ShardingCase(CLICKS, "Adagrad", bag_size=20, num_steps=2),
}
