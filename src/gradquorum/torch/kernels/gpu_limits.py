"""Why a table on a GPU must stay with PyTorch."""

import functools
import logging

import torch
import torch.distributed as dist
from torch import Tensor

from gradquorum.core import gpu
from gradquorum.core.engine import engine_name
from gradquorum.torch.tensors import SUPPORTED_DTYPES

_uses_graphs = False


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


@functools.cache
def _warn_of_gpu_fault(device: torch.device) -> str | None:
    from gradquorum.core.gpu.self_check import find_fault

    if engine_name != "native":
        fault = "gradquorum has no native engine; install it again, with a C++ compiler"
    elif cause := find_fault(device, with_tables=True):
        fault = f"{cause}\nRun: gradquorum doctor"
    else:
        return None
    message = "tables on %s stay with PyTorch, because %s"
    logging.getLogger("gradquorum").warning(message, device, fault.replace("\n", ". "))
    return fault
