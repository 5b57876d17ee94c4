"""The same model in TorchRec, with its default plan and FBGEMM's fused Adagrad."""

from __future__ import annotations

import logging
import os
import warnings

import torch
import torch.distributed as dist
import torchrec
from torch import Tensor, nn
from torch.distributed.optim import _apply_optimizer_in_backward
from torchrec.distributed import DistributedModelParallel

from benchmarks.sharding.cases import ShardingCase
from benchmarks.sharding.training import LEARNING_RATE, WIDTH, AbstractTrainer, BprLoss, bpr_ids

_FIELDS = ["users"], ["positives", "negatives"]
"""The fields that look up each table."""


class Model(nn.Module):
    def __init__(self, case: ShardingCase) -> None:
        super().__init__()
        self.loss = BprLoss()
        configs = [
            torchrec.EmbeddingBagConfig(case.num_rows, WIDTH, fields[0], feature_names=fields) for fields in _FIELDS
        ]
        self.tables = torchrec.EmbeddingBagCollection(configs, device=torch.device("meta"))

    def forward(self, batch: torchrec.KeyedJaggedTensor) -> Tensor:
        return self.loss(**self.tables(batch).to_dict())


def distribute(model: nn.Module) -> DistributedModelParallel:
    """Shard `model.tables`, and fuse Adagrad into their backward pass."""
    logging.disable(logging.WARNING)  # Every rank would repeat the same deprecation notices.
    warnings.simplefilter("ignore", FutureWarning)
    warnings.filterwarnings("ignore", "fbgemm::.* an autograd kernel was not registered")
    os.environ.update(LOCAL_RANK=str(dist.get_rank()), LOCAL_WORLD_SIZE=str(dist.get_world_size()))
    _apply_optimizer_in_backward(torch.optim.Adagrad, model.tables.parameters(), {"lr": LEARNING_RATE, "eps": 1e-10})
    return DistributedModelParallel(model, device=torch.device("cpu"))


class TorchRecTrainer(AbstractTrainer):
    def __init__(self, case: ShardingCase) -> None:
        super().__init__()
        self._case = case
        model = Model(case)
        self._wrapper = distribute(model)
        self.optimizer = torch.optim.Adagrad(model.loss.parameters(), LEARNING_RATE, fused=True)

    def batch(self) -> torchrec.KeyedJaggedTensor:
        names = [name for fields in _FIELDS for name in fields]
        ids = torch.cat(bpr_ids(self.rng, self._case.num_rows))
        return torchrec.KeyedJaggedTensor.from_lengths_sync(names, ids, torch.ones_like(ids, dtype=torch.int32))

    def loss(self, batch: torchrec.KeyedJaggedTensor) -> Tensor:
        return self._wrapper(batch)
