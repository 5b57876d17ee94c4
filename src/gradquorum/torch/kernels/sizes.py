"""How large a table must be to gain from sparse updates."""

from torch import Tensor

from gradquorum.core import gpu
from gradquorum.torch.kernels.devices import is_on_gpu
from gradquorum.torch.tensors import SUPPORTED_DTYPES

SMALL_GPU_TABLE = 1 << 27
"""On a GPU, a smaller table is left to PyTorch. Fused Adam moves 32 bytes per element, so at 4 TB/s a pass over this
many elements takes a millisecond, which is more than our step costs the host."""

GPU_SPEED = 256
"""About how many times faster a pass over a table is on a GPU than on the CPU."""


def is_small_on_gpu(weight: Tensor, min_numel: int | None = None) -> bool:
    """Return whether a table is on a GPU, and too small to gain there."""
    return is_on_gpu(weight) and weight.numel() < (min_numel or SMALL_GPU_TABLE)


def is_large_matrix(tensor: Tensor, min_cpu_numel: int) -> bool:
    """Return whether a tensor is a matrix on the CPU or on a GPU, and large enough to gain there."""
    if is_on_gpu(tensor):
        is_large = tensor.ndim == 2 and tensor.numel() >= SMALL_GPU_TABLE
        return is_large and tensor.dtype in SUPPORTED_DTYPES and gpu.is_opted_in()
    return tensor.is_cpu and tensor.ndim == 2 and tensor.numel() >= min_cpu_numel
