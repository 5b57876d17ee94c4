"""A self-check of the GPU's kernels against the CPU's, on a tiny table. Triton caches the code that it compiles."""

from __future__ import annotations

from collections.abc import Iterator

import torch
from torch import Tensor

from gradquorum.core.engine.dense_adam import AdamStep
from gradquorum.core.engine.row_updates import RowUpdate
from gradquorum.torch.kernels.cpu import CPU_KERNELS
from gradquorum.torch.kernels.gpu import GPU_KERNELS
from gradquorum.torch.kernels.interface import AbstractKernels, AdamTensors

_NUM_ROWS, _WIDTH = 8, 4


def first_wrong_result(device: torch.device) -> str | None:
    """Return the first operation whose result on a device is not the CPU's, or None."""
    pairs = zip(_results(GPU_KERNELS, device), _results(CPU_KERNELS, torch.device("cpu")), strict=True)
    for (what, got), (_, expected) in pairs:
        if got.shape != expected.shape or not got.cpu().allclose(expected):
            return f"{what} has a wrong result"
    return None


def _results(kernels: AbstractKernels, device: torch.device) -> Iterator[tuple[str, Tensor]]:
    values = torch.linspace(1, 2, 4 * _NUM_ROWS * _WIDTH, dtype=torch.float32, device="cpu")
    *tensors, gradient = values.view(4, _NUM_ROWS, _WIDTH).to(device)
    table = AdamTensors(*tensors)

    ids = torch.tensor([5, 1, 5, 5, 2, 0, 1, 7], device=device)
    ids, rows = kernels.merge_rows(ids, gradient, _NUM_ROWS)
    yield "a sum of rows", rows
    kernels.update_rows(RowUpdate("adagrad", 0.5), table.weight, [table.square], ids, rows)
    yield "a row update", table.weight

    deferred = kernels.defer(table)
    for count in 3, 1:
        kernels.step_deferred([(deferred, AdamStep(0.5, 1e-8, 0.9, 0.999), ids[:count], rows[:count])])
    yield "a lookup", deferred.current_rows(ids)
    deferred.flush()
    yield "a deferred update", torch.stack(table)
