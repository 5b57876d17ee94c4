"""Forks the ranks of a variant. A rival's library is imported first, so that the ranks share its pages."""

from __future__ import annotations

from multiprocessing.connection import Connection

from benchmarks.harness.ranks import fork_group
from benchmarks.sharding.cases import COLWISE, TORCHREC, ShardingCase
from benchmarks.sharding.training import OurTrainer


def fork(case: ShardingCase, variant: str, num_ranks: int, store: str) -> list[Connection]:
    if variant == COLWISE:
        from benchmarks.sharding.with_colwise import ColwiseTrainer

        return fork_group(lambda: ColwiseTrainer(case), num_ranks, store)
    if variant == TORCHREC:
        from benchmarks.sharding.with_torchrec import TorchRecTrainer

        return fork_group(lambda: TorchRecTrainer(case), num_ranks, store)
    return fork_group(lambda: OurTrainer(case, variant), num_ranks, store)
