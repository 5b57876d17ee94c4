"""The same models in TorchRec, with its default plan and FBGEMM's fused Adagrad."""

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

from benchmarks.ddp.cases import BPR, CLICKS
from benchmarks.sharding.cases import ShardingCase
from benchmarks.sharding.training import LEARNING_RATE, WIDTHS, AbstractTrainer, BprLoss, ClickLoss

_FIELDS = {BPR: [["users"], ["positives", "negatives"]], CLICKS: [[f"field{index}"] for index in range(8)]}
"""The fields that look up each table."""


class Model(nn.Module):
    def __init__(self, case: ShardingCase) -> None:
        super().__init__()
        self.loss = BprLoss() if case.model == BPR else ClickLoss()
        configs = [
            torchrec.EmbeddingBagConfig(case.num_rows, width, fields[0], feature_names=fields)
            for width, fields in zip(WIDTHS[case.model], _FIELDS[case.model], strict=True)
        ]
        self.tables = torchrec.EmbeddingBagCollection(configs, device=torch.device("meta"))

    def forward(self, batch: torchrec.KeyedJaggedTensor) -> Tensor:
        rows = self.tables(batch)
        if isinstance(self.loss, BprLoss):
            return self.loss(**rows.to_dict())
        return self.loss(rows.values())


class TorchRecTrainer(AbstractTrainer):
    def __init__(self, case: ShardingCase) -> None:
        super().__init__(case)
        logging.disable(logging.WARNING)  # Every rank would repeat the same deprecation notices.
        warnings.simplefilter("ignore", FutureWarning)
        os.environ.update(LOCAL_RANK=str(dist.get_rank()), LOCAL_WORLD_SIZE=str(dist.get_world_size()))
        model = Model(case)
        _apply_optimizer_in_backward(torch.optim.Adagrad, model.tables.parameters(), {"lr": LEARNING_RATE})
        self._wrapper = DistributedModelParallel(model, device=torch.device("cpu"))
        self.optimizer = torch.optim.Adagrad(model.loss.parameters(), LEARNING_RATE, fused=True)

    def collate(self, ids: Tensor) -> torchrec.KeyedJaggedTensor:
        names = [name for fields in _FIELDS[self.case.model] for name in fields]
        lengths = torch.full(ids.shape[:2], self.case.bag_size, dtype=torch.int32)
        return torchrec.KeyedJaggedTensor.from_lengths_sync(names, ids.flatten(), lengths.flatten())

    def loss(self, batch: torchrec.KeyedJaggedTensor) -> Tensor:
        return self._wrapper(batch)
