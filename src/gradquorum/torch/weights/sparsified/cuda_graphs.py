"""Hands all tables on a GPU back to PyTorch before the program's first CUDA graph.

A replay reads and writes memory directly. It would see outdated rows, and miss a gradient that is stored as rows.
"""

from __future__ import annotations

import functools

import torch

from gradquorum.torch.kernels.devices import is_on_gpu
from gradquorum.torch.kernels.gpu_limits import note_cuda_graph
from gradquorum.torch.patches import Patches


def watch_cuda_graphs(patches: Patches) -> None:
    """Notice the first capture. Also notice the first replay, because its capture may precede this call."""
    for method in "capture_begin", "replay":
        patches.precede(torch.cuda.CUDAGraph, method, _before_graph)


@functools.cache
def watch_cuda_graphs_from_now_on() -> None:
    """Like `watch_cuda_graphs`, for the rest of the process."""
    watch_cuda_graphs(Patches())


def _before_graph() -> None:
    if not note_cuda_graph():
        return
    from gradquorum.core.system.heap import live_instances
    from gradquorum.torch.weights.gradients import TableGradient
    from gradquorum.torch.weights.sparsified.deferred import flush_tables_on_gpus
    from gradquorum.torch.weights.sparsified.weight import SparsifiedWeight, any_is_sparsified, make_plain

    flush_tables_on_gpus()
    for weight in live_instances(SparsifiedWeight) if any_is_sparsified() else ():
        if is_on_gpu(weight) and not make_plain(weight) and type(weight.grad) is TableGradient:
            weight.grad = weight.grad.dense()
