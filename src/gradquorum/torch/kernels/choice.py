"""Which kernels take a tensor, if any."""

from __future__ import annotations

import functools
import logging

import torch
import torch.distributed as dist
from torch import Tensor

from gradquorum.core import gpu
from gradquorum.core.engine import engine_name
from gradquorum.core.system.threads import run_in_new_thread
from gradquorum.torch.kernels.cpu import CPU_KERNELS
from gradquorum.torch.kernels.interface import AbstractKernels
from gradquorum.torch.tensors import SUPPORTED_DTYPES

SMALL_GPU_TABLE = 1 << 27
"""On a GPU, a smaller table is left to PyTorch. Fused Adam moves 32 bytes per element, so at 4 TB/s a pass over this
many elements takes a millisecond, which is more than our step costs the host."""

GPU_SPEED = 256
"""About how many times faster a pass over a table is on a GPU than on the CPU."""

_uses_graphs = False


def is_on_gpu(tensor: Tensor) -> bool:
    """Return whether a tensor is on a GPU."""
    return tensor.is_cuda or (gpu.is_simulated and tensor.is_cpu)


def is_gpu_in_use() -> bool:
    """Return whether any tensor may be on a GPU. If not, a step need not ask each parameter."""
    return torch.cuda.is_initialized() or gpu.is_simulated


def is_small_on_gpu(weight: Tensor, min_numel: int | None = None) -> bool:
    """Return whether a table is on a GPU, and too small to gain there."""
    return is_on_gpu(weight) and weight.numel() < (min_numel or SMALL_GPU_TABLE)


def is_large_matrix(tensor: Tensor, min_cpu_numel: int) -> bool:
    """Return whether a tensor is a matrix on the CPU or on a GPU, and large enough to gain there."""
    if is_on_gpu(tensor):
        is_large = tensor.ndim == 2 and tensor.numel() >= SMALL_GPU_TABLE
        return is_large and tensor.dtype in SUPPORTED_DTYPES and gpu.is_opted_in()
    return tensor.is_cpu and tensor.ndim == 2 and tensor.numel() >= min_cpu_numel


def kernels_for(tensor: Tensor) -> AbstractKernels | None:
    """Return the kernels for a tensor's device and dtype, or None if PyTorch must compute with it."""
    if is_on_gpu(tensor):
        return None if why_no_gpu_kernels(tensor) else _gpu_kernels()
    return CPU_KERNELS if tensor.is_cpu and tensor.dtype in SUPPORTED_DTYPES else None


def kernels_on(tensor: Tensor) -> AbstractKernels:
    """Return the kernels for the device of a tensor that they have accepted or produced."""
    return _gpu_kernels() if is_on_gpu(tensor) else CPU_KERNELS


def why_no_gpu_kernels(tensor: Tensor) -> str | None:
    """Return why PyTorch must compute with a tensor on a GPU, or None. The first call for a device runs a check."""
    if tensor.dtype not in SUPPORTED_DTYPES:
        return f"it is {tensor.dtype}, and only float32 and float64 tables are sped up"
    if not gpu.is_opted_in():
        return "our kernels for tables are untried on a real GPU\nTo use them, set GRADQUORUM_GPU=1."
    # A replay would bypass a table's watchers, and repeat the coefficients of the captured step.
    if _uses_graphs or (tensor.is_cuda and torch.cuda.is_current_stream_capturing()):
        return "the program uses CUDA graphs"
    # The ranks of a job on GPUs cannot agree on their updates, which round differently, so they could drift apart.
    if dist.is_available() and dist.is_initialized():
        return "on a GPU, tables stay with PyTorch once torch.distributed is initialized, as for DDP and FSDP"
    return _warn_of_gpu_fault(tensor.device)


def note_cuda_graph() -> bool:
    """Leave all tables on a GPU to PyTorch from now on. Return whether this is the first call."""
    global _uses_graphs
    is_first, _uses_graphs = not _uses_graphs, True
    return is_first


def find_gpu_fault(device: torch.device) -> str | None:
    """Return why the kernels for tables cannot run on a device and how to fix that, or None if they pass the check."""
    if engine_name != "native":
        return "gradquorum has no native engine; install it again, with a C++ compiler"
    if reason := gpu.why_unavailable():
        return reason
    try:
        from gradquorum.torch.kernels.gpu_check import first_wrong_result

        # A new thread has none of the caller's modes, such as autocast or a default device.
        cause = run_in_new_thread(functools.partial(first_wrong_result, device))
    except Exception as error:
        cause = f"{type(error).__name__}: {error}"
    return cause and f"our kernels fail their check on {device} ({cause})\nRun: gradquorum doctor"


@functools.cache
def _warn_of_gpu_fault(device: torch.device) -> str | None:
    if fault := find_gpu_fault(device):
        message = "tables on %s stay with PyTorch, because %s"
        logging.getLogger("gradquorum").warning(message, device, fault.replace("\n", ". "))
    return fault


@functools.cache
def _gpu_kernels() -> AbstractKernels:
    from gradquorum.torch.kernels.gpu import GPU_KERNELS

    return GPU_KERNELS
