"""The trainers of `ddp` and `ddp_overhead`, and the processes that run them."""

from __future__ import annotations

import dataclasses
import time
from multiprocessing.connection import Connection
from typing import Any

import numpy as np
import torch
import torch.distributed as dist
from torch.nn.parallel import DistributedDataParallel

import gradquorum.torch
from benchmarks.ddp.cases import ONE_PROCESS, SPARSE, UNDER_ENABLE, Case, HardCase
from benchmarks.ddp.models import Model
from benchmarks.harness.ranks import fork_trainers, join_group, peak_bytes
from benchmarks.harness.variants import TUNED


def _wrapped(model: Model, variant: str) -> torch.nn.Module:
    if variant == ONE_PROCESS:
        return model
    return DistributedDataParallel(model, gradient_as_bucket_view=variant == TUNED)


def _optimizers(model: Model, variant: str) -> list[torch.optim.Optimizer]:
    if variant == SPARSE:
        return [
            torch.optim.SparseAdam(model.tables.parameters()),
            torch.optim.Adam(model.head.parameters(), fused=True),
        ]
    if variant == TUNED:
        return [torch.optim.Adam(model.parameters(), fused=True)]
    return [torch.optim.Adam(model.parameters())]


class Trainer:
    """A model and its optimizers. It trains on the concatenated batches of the given ranks."""

    def __init__(self, case: Case, variant: str, ranks: list[int]) -> None:
        torch.manual_seed(0)
        self._model = Model(case, sparse=variant == SPARSE)
        self._wrapper = _wrapped(self._model, variant)
        self._optimizers = _optimizers(self._model, variant)
        self._generators = [np.random.default_rng(rank) for rank in ranks]

    def turn(self, num_steps: int) -> dict[str, Any]:
        """Train, and return the seconds per step and the cumulative statistics of this process."""
        batches = torch.cat([self._model.batches(rng, num_steps) for rng in self._generators], -1)
        if dist.is_initialized():
            dist.barrier()
        start = time.perf_counter()
        for batch in batches:
            self._wrapper.zero_grad()
            self._wrapper(batch).backward()
            for optimizer in self._optimizers:
                optimizer.step()
        self._model.state_dict()  # This applies all deferred updates.
        seconds = (time.perf_counter() - start) / num_steps
        explanation = gradquorum.torch.explain()
        return {
            "seconds": seconds,
            "peak_bytes": peak_bytes(),
            "num_sparse_updates": min((table.num_quick_steps for table in explanation.tables), default=0),
            "exchange": explanation.exchange and dataclasses.asdict(explanation.exchange),
        }


class HardCaseTrainer:
    """One rank of a `HardCase`."""

    def __init__(self, case: HardCase, rank: int) -> None:
        torch.manual_seed(rank)
        self._case = case
        table = getattr(torch.nn, case.layer)(*case.shape, sparse=case.sparse)
        model = torch.nn.Sequential(table, torch.nn.Linear(case.shape[1], 1))
        self._bytes_before = peak_bytes()
        self._wrapper = DistributedDataParallel(model)
        self._optimizer = torch.optim.SGD(model.parameters(), lr=0.01)

    def turn(self, num_steps: int) -> dict[str, float]:
        """Train, and return the seconds per step and the growth of the peak memory."""
        dist.barrier()
        start = time.perf_counter()
        for _ in range(num_steps):
            ids = torch.randint(self._case.shape[0], self._case.ids_shape)  # Stored batches would add to the peak.
            self._optimizer.zero_grad()
            self._wrapper(ids).square().mean().backward()
            self._optimizer.step()
        seconds = (time.perf_counter() - start) / num_steps
        return {"seconds": seconds, "growth_bytes": peak_bytes() - self._bytes_before}


def _trainer(case: Case | HardCase, variant: str, rank: int, num_ranks: int, store: str) -> Trainer | HardCaseTrainer:
    if variant in UNDER_ENABLE:
        gradquorum.torch.enable(quiet=True)
    if variant == ONE_PROCESS:
        torch.set_num_threads(num_ranks)
        return Trainer(case, variant, list(range(num_ranks)))
    join_group(rank, num_ranks, store)
    if isinstance(case, HardCase):
        return HardCaseTrainer(case, rank)
    return Trainer(case, variant, [rank])


def fork(case: Case | HardCase, variant: str, num_ranks: int, store: str) -> list[Connection]:
    """Start the processes of a variant, and return a connection to each."""
    num_processes = 1 if variant == ONE_PROCESS else num_ranks
    return fork_trainers(lambda rank: _trainer(case, variant, rank, num_ranks, store), num_processes)
