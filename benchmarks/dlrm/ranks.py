"""Forks the ranks of a variant. A rival's library is imported first, so that the ranks share its pages."""

from __future__ import annotations

import importlib
from multiprocessing.connection import Connection

from benchmarks.dlrm.cases import FBGEMM, DlrmCase
from benchmarks.dlrm.training import DlrmTrainer
from benchmarks.harness.ranks import fork_group
from benchmarks.sharding.cases import TORCHREC

_RIVAL_MODULES = {TORCHREC: "benchmarks.sharding.with_torchrec", FBGEMM: "benchmarks.dlrm.with_fbgemm"}


def fork(case: DlrmCase, variant: str, num_ranks: int, store: str) -> list[Connection]:
    if variant in _RIVAL_MODULES:
        importlib.import_module(_RIVAL_MODULES[variant])
    return fork_group(lambda: DlrmTrainer(case, variant), num_ranks, store)
