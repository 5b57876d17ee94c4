"""Which kernels take a tensor, if any."""

import functools

from torch import Tensor

from gradquorum.torch.kernels.cpu import CPU_KERNELS
from gradquorum.torch.kernels.devices import is_on_gpu
from gradquorum.torch.kernels.gpu_limits import why_no_gpu_kernels
from gradquorum.torch.kernels.interface import AbstractKernels
from gradquorum.torch.tensors import SUPPORTED_DTYPES


def kernels_for(tensor: Tensor) -> AbstractKernels | None:
    """Return the kernels for a tensor's device and dtype, or None if PyTorch must compute with it."""
    if is_on_gpu(tensor):
        return None if why_no_gpu_kernels(tensor) else _gpu_kernels()
    return CPU_KERNELS if tensor.is_cpu and tensor.dtype in SUPPORTED_DTYPES else None


def kernels_on(tensor: Tensor) -> AbstractKernels:
    """Return the kernels for the device of a tensor that they have accepted or produced."""
    return _gpu_kernels() if is_on_gpu(tensor) else CPU_KERNELS


@functools.cache
def _gpu_kernels() -> AbstractKernels:
    from gradquorum.torch.kernels.gpu import GPU_KERNELS

    return GPU_KERNELS
