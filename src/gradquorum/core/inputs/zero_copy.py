"""Detection of buffers that are unsafe to borrow with ``copy=False``.

With ``copy=False``, the accumulator keeps a reference to the caller's array instead of a copy, and reads it
later. If the memory could move or be unmapped meanwhile, the array must be copied after all.
"""

from __future__ import annotations

import mmap
from typing import Any

import numpy as np

from gradquorum.core.engine import TENSOR_MEMORY
from gradquorum.core.inputs.frameworks import is_torch
from gradquorum.core.inputs.validation import CheckedGradient, CheckedSparse


def all_allow_zero_copy(gradients: CheckedGradient) -> bool:
    """Return whether a gradient's arrays are all safe to borrow. Arrays that were already copied are skipped."""
    borrowed = (part for part in gradients if part.borrowed)
    return all(allows_zero_copy(part.values if isinstance(part, CheckedSparse) else part.value) for part in borrowed)


def allows_zero_copy(values: Any) -> bool:
    """Return whether `values` is an array whose memory stays valid for as long as the array is referenced.

    A view of a PyTorch tensor is never safe, because the storage moves when the tensor is sent to another process. A
    tensor on a GPU is safe if PyTorch owns its memory. JAX, for one, reuses an array's memory once it is donated.

    A memory map (`SharedMemory`, `np.memmap`) can be closed, and a bytearray can be resized. A memoryview prevents
    closing and resizing, so such memory is safe only if the array refers to it through a memoryview.
    """
    if not isinstance(values, np.ndarray):
        return is_torch(values) and bool(values.untyped_storage().resizable())
    owner: Any = values
    while True:
        if isinstance(owner, memoryview) and isinstance(owner.obj, (np.ndarray, *TENSOR_MEMORY)):
            owner = owner.obj
        if is_torch(owner) or isinstance(owner, (mmap.mmap, bytearray, *TENSOR_MEMORY)):
            return False
        if type(owner).__name__ == "PyCapsule" and "dltensor" in repr(owner):  # DLPack hides the memory's owner.
            return False
        owner = getattr(owner, "base", None)
        if owner is None:
            return True
