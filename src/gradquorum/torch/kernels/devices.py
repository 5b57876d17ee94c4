"""Whether tensors are on a GPU."""

import torch
from torch import Tensor

from gradquorum.core import gpu


def is_on_gpu(tensor: Tensor) -> bool:
    """Return whether a tensor is on a GPU."""
    return tensor.is_cuda or (gpu.is_simulated and tensor.is_cpu)


def is_gpu_in_use() -> bool:
    """Return whether any tensor may be on a GPU. If not, a step need not ask each parameter."""
    return torch.cuda.is_initialized() or gpu.is_simulated
