"""The kernels that read and update tables, behind one interface on tensors. They hold no policy."""

from __future__ import annotations

from torch import Tensor

from gradquorum.torch.kernels.cpu import CPU_KERNELS
from gradquorum.torch.kernels.interface import AbstractKernels
from gradquorum.torch.tensors import SUPPORTED_DTYPES


def kernels_for(tensor: Tensor) -> AbstractKernels | None:
    """Return the kernels for a tensor's device and dtype, or None if PyTorch must compute with it."""
    if tensor.is_cpu and tensor.dtype in SUPPORTED_DTYPES:
        return CPU_KERNELS
    return None


def kernels_on(tensor: Tensor) -> AbstractKernels:
    """Return the kernels for the device of a tensor that they have accepted or produced."""
    return CPU_KERNELS
