"""The wrapper, the optimizer and the batches of each variant."""

from __future__ import annotations

import dataclasses

import torch
import torch.distributed as dist
from torch import Tensor, nn

from benchmarks.dlrm.cases import (
    FBGEMM,
    LIMIT,
    NUM_DENSE_FEATURES,
    PYTORCH,
    RIVALS,
    SEPARATE,
    STACKED,
    TENFOLD,
    DlrmCase,
)
from benchmarks.dlrm.models import AbstractTables, ConstantTables, Dlrm, SeparateTables, StackedTables
from benchmarks.sharding.cases import REPLICATED, TORCHREC
from benchmarks.sharding.training import LEARNING_RATE, AbstractTrainer, zipf
from gradquorum.torch import DistributedDataParallel, optim, sparsify


def _tables(case: DlrmCase, variant: str) -> AbstractTables:
    if variant == FBGEMM:
        from benchmarks.dlrm.with_fbgemm import FbgemmTables

        return FbgemmTables(case)
    if variant == TORCHREC:
        from benchmarks.dlrm.with_torchrec import TorchRecTables

        return TorchRecTables(case)
    if variant == LIMIT:
        return ConstantTables(case)
    if variant in (STACKED, TENFOLD[STACKED]):
        return StackedTables(case)
    return SeparateTables(case, fetches=variant == SEPARATE and dist.get_world_size() > 1)


def _wrapped(model: Dlrm, variant: str) -> nn.Module:
    if variant == TORCHREC:
        from benchmarks.sharding.with_torchrec import distribute

        return distribute(model)
    if dist.get_world_size() == 1:
        if variant not in RIVALS:
            sparsify(model)
        return model
    if variant in RIVALS:
        return nn.parallel.DistributedDataParallel(model, gradient_as_bucket_view=True)
    return DistributedDataParallel(model, shard_tables=variant != REPLICATED, gradient_as_bucket_view=True)


def _optimizer(model: Dlrm, case: DlrmCase, variant: str) -> torch.optim.Optimizer:
    if variant not in RIVALS:
        return getattr(optim, case.optimizer)(model.parameters(), LEARNING_RATE)
    groups = [{"params": list(model.head.parameters()), "fused": True}]
    if variant == PYTORCH:  # The fused optimizers reject sparse gradients.
        groups.append({"params": list(model.tables.parameters()), "fused": not case.sparse})
    if variant == TORCHREC:  # The backward pass does not update the tables that the plan replicates.
        groups[0]["params"] += [one for one in model.tables.parameters() if not hasattr(one, "_in_backward_optimizers")]
    return getattr(torch.optim, case.optimizer)(groups, LEARNING_RATE)


class DlrmTrainer(AbstractTrainer):
    def __init__(self, case: DlrmCase, variant: str) -> None:
        super().__init__()
        torch.set_flush_denormal(True)  # Otherwise the time of the dense layers would depend on their values.
        torch.sparse.check_sparse_tensor_invariants.disable()  # PyTorch warns unless this default is explicit.
        if variant in TENFOLD.values():
            case = dataclasses.replace(case, num_copies=10)
        self._case = case
        self._model = Dlrm(case, _tables(case, variant))
        self._wrapper = _wrapped(self._model, variant)
        self.optimizer = _optimizer(self._model, case, variant)

    def batch(self) -> tuple[Tensor, object, Tensor]:
        case = self._case
        ids = [
            zipf(self.rng, size, (case.batch_size, bag_size))
            for size, bag_size in zip(case.sizes, case.bag_sizes, strict=True)
        ]
        features = torch.from_numpy(self.rng.random((case.batch_size, NUM_DENSE_FEATURES))).float()
        labels = torch.from_numpy(self.rng.integers(2, size=(case.batch_size, 1))).float()
        return features, self._model.tables.collate(ids), labels

    def loss(self, batch: tuple[Tensor, object, Tensor]) -> Tensor:
        return self._wrapper(*batch)
