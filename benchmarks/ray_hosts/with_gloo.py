"""The rival without a parameter server. It all-reduces as PyTorch's DDP does for tables with ``sparse=True``."""

from __future__ import annotations

import torch
import torch.distributed as dist

from benchmarks.ray_hosts.cases import Arrays, Case


class Rank:
    """One member of the process group, with a copy of the whole model."""

    def __init__(self, case: Case, index: int, store: str) -> None:
        dist.init_process_group("gloo", f"file://{store}", rank=index, world_size=case.num_workers)
        sparse, dense = case.gradient(index)
        self._case = case
        self._sparse = {name: tuple(map(torch.from_numpy, pair)) for name, pair in sparse.items()}
        self._dense = [torch.from_numpy(gradient) for gradient in dense.values()]
        self._tables = {name: torch.zeros(shape) for name, shape in case.table_shapes.items()}
        self._values = torch.zeros(sum(case.dense_sizes.values()))
        self._bucket = torch.empty_like(self._values)

    def step(self) -> None:
        updates = []
        for name, (ids, rows) in self._sparse.items():
            table = self._tables[name]
            table.index_select(0, ids)
            updates.append((table, torch.sparse_coo_tensor(ids[None], rows, table.shape, check_invariants=False)))
        if self._dense:
            updates.append((self._values, torch.cat(self._dense, out=self._bucket)))
        calls = [dist.all_reduce(gradient, async_op=True) for _, gradient in updates]
        for (weight, gradient), call in zip(updates, calls, strict=True):
            call.wait()
            weight.add_(gradient, alpha=-1 / self._case.num_workers)

    def read(self, ids: Arrays) -> Arrays:
        arrays = {name: table.numpy()[ids[name]] for name, table in self._tables.items()}
        if sizes := self._case.dense_sizes:
            arrays |= zip(sizes, self._values.numpy().reshape(len(sizes), -1), strict=True)
        return arrays

    def close(self) -> None:
        dist.destroy_process_group()
