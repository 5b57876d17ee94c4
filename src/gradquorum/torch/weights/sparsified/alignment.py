"""Our kernels need aligned elements. A tensor from a safetensors file lacks them if the header has an odd length."""

import weakref

import torch
from torch import Tensor

from gradquorum.core.system.mappings import is_loaded_checkpoint
from gradquorum.torch import _compat
from gradquorum.torch.tensors import address_of
from gradquorum.torch.weights.addresses import is_handed_out
from gradquorum.torch.weights.base import memory_of


def try_align(tensor: Tensor) -> bool:
    """Return whether a tensor is aligned. First move it to new memory if it is not, and nothing else shares the old."""
    with _compat.unguarded_if_possible():
        address = address_of(tensor)
        if not address % tensor.itemsize:
            return True
        if _compat.num_users(tensor) > 1 or is_handed_out(tensor) or not is_loaded_checkpoint(address):
            return False
        with torch.inference_mode(False):
            old = memory_of(tensor)
            tensor.data = old.clone()
        weakref.finalize(tensor.untyped_storage(), id, old).atexit = False  # Another thread may be reading `old`.
    return True
