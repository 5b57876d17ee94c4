"""The tables in FBGEMM's table-batched embedding, whose backward pass includes the Adagrad update."""

from __future__ import annotations

import torch
from fbgemm_gpu.split_embedding_configs import EmbOptimType
from fbgemm_gpu.split_table_batched_embeddings_ops_common import EmbeddingLocation
from fbgemm_gpu.split_table_batched_embeddings_ops_training import ComputeDevice, SplitTableBatchedEmbeddingBagsCodegen
from torch import Tensor

from benchmarks.dlrm.cases import WIDTH, DlrmCase
from benchmarks.dlrm.models import AbstractTables, initialize
from benchmarks.sharding.training import LEARNING_RATE


class FbgemmTables(AbstractTables):
    def __init__(self, case: DlrmCase) -> None:
        super().__init__()
        self.bags = SplitTableBatchedEmbeddingBagsCodegen(
            [(size, WIDTH, EmbeddingLocation.HOST, ComputeDevice.CPU) for size in case.sizes],
            optimizer=EmbOptimType.EXACT_ADAGRAD,
            learning_rate=LEARNING_RATE,
            eps=1e-10,
            stochastic_rounding=False,
        )
        for weight in self.bags.split_embedding_weights():
            initialize(weight)
        lengths = torch.tensor(case.bag_sizes).repeat_interleave(case.batch_size)
        self._offsets = torch.cat([lengths.new_zeros(1), lengths.cumsum(0)])

    def collate(self, ids: list[Tensor]) -> Tensor:
        return torch.cat([its_ids.flatten() for its_ids in ids])

    def forward(self, ids: Tensor) -> Tensor:
        return self.bags(ids, self._offsets).unflatten(1, (-1, WIDTH))
