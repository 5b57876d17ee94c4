"""The same model with PyTorch's `ColwiseParallel`: each rank has some columns of every row.

It supports neither `sparse=True` nor fused Adagrad, so it is compared under Adam.
"""

from __future__ import annotations

import torch
import torch.distributed as dist
from torch import Tensor, nn
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.tensor import Shard
from torch.distributed.tensor.parallel import ColwiseParallel, parallelize_module

from benchmarks.sharding.cases import ShardingCase
from benchmarks.sharding.training import LEARNING_RATE, AbstractTrainer, Model, bpr_ids


def _all_to_all(sent: Tensor) -> Tensor:
    received = sent.new_empty(sent.shape)
    dist.all_to_all_single(received, sent.contiguous())
    return received


class _Exchange(torch.autograd.Function):
    """An all-to-all that averages the ranks' gradients. On CPUs, `output_layouts=Shard(0)` would all-gather instead."""

    @staticmethod
    def forward(context: object, columns: Tensor) -> Tensor:
        return _all_to_all(columns)

    @staticmethod
    def backward(context: object, gradient: Tensor) -> Tensor:
        return _all_to_all(gradient).div_(dist.get_world_size())


class ColwiseTrainer(AbstractTrainer):
    def __init__(self, case: ShardingCase) -> None:
        super().__init__()
        self._case = case
        model = Model(case)
        mesh = init_device_mesh("cpu", (dist.get_world_size(),))
        self._tables = [parallelize_module(one, mesh, ColwiseParallel(input_layouts=Shard(0))) for one in model.tables]
        self._loss = nn.parallel.DistributedDataParallel(model.loss, gradient_as_bucket_view=True)
        # A fused update cannot mix distributed and ordinary tensors.
        groups = [{"params": part.parameters()} for part in (model.tables, model.loss)]
        self.optimizer = getattr(torch.optim, case.optimizer)(groups, LEARNING_RATE, fused=True)

    def batch(self) -> list[Tensor]:
        return [ids.unsqueeze(0) for ids in bpr_ids(self.rng, self._case.num_rows)]

    def loss(self, batch: list[Tensor]) -> Tensor:
        columns = [table(ids) for table, ids in zip(self._tables, batch, strict=True)]  # [ranks, ids, width / ranks]
        rows = _Exchange.apply(torch.cat(columns, 1)).transpose(0, 1).flatten(1)
        return self._loss(*rows.chunk(3))
