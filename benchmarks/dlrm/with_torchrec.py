"""The tables in TorchRec."""

from __future__ import annotations

import torch
import torchrec
from torch import Tensor

from benchmarks.dlrm.cases import WIDTH, DlrmCase
from benchmarks.dlrm.models import AbstractTables, initialize


class TorchRecTables(AbstractTables):
    def __init__(self, case: DlrmCase) -> None:
        super().__init__()
        self._names = [f"field{index}" for index in range(len(case.sizes))]
        self._lengths = torch.tensor(case.bag_sizes, dtype=torch.int32).repeat_interleave(case.batch_size)
        configs = [
            torchrec.EmbeddingBagConfig(size, WIDTH, name, feature_names=[name], init_fn=_initialize)
            for size, name in zip(case.sizes, self._names, strict=True)
        ]
        self.bags = torchrec.EmbeddingBagCollection(configs, device=torch.device("meta"))

    def collate(self, ids: list[Tensor]) -> torchrec.KeyedJaggedTensor:
        values = torch.cat([its_ids.flatten() for its_ids in ids])
        return torchrec.KeyedJaggedTensor.from_lengths_sync(self._names, values, self._lengths)

    def forward(self, ids: torchrec.KeyedJaggedTensor) -> Tensor:
        rows = self.bags(ids)
        # The tables come in the plan's order. That only permutes the inputs of a layer, so restoring it would be waste.
        return rows.values().unflatten(1, (-1, WIDTH))


def _initialize(weight: Tensor) -> None:
    if weight.numel() and not weight.is_meta:  # The tables of other ranks are empty.
        initialize(weight)
