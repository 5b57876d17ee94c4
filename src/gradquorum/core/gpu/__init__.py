"""The arithmetic on a GPU, in Triton. Its kernels hold no policy, and never add atomically, so they are deterministic.

This module imports neither PyTorch nor Triton, but the others do. So import them at first use, after `why_unavailable`.
"""

from __future__ import annotations

import importlib
import os
from collections.abc import Callable
from typing import TYPE_CHECKING, NamedTuple

if TYPE_CHECKING:
    import torch

ANY_ID = -1
"""The `num_rows` of a keyed table, in which negative ids are valid too."""
ALL_ROWS = 2**63
"""The `num_rows` of a table of unknown size."""
_OLDEST_TRITON = (3, 6)

is_simulated = os.environ.get("GRADQUORUM_SIMULATE_GPU") == "1"
"""Whether the CPU stands in for a GPU. Only our tests set this, together with ``TRITON_INTERPRET=1``."""


class UncheckedIds(NamedTuple):
    """A gradient's ids on a GPU. The kernel that copies them compares them with `num_rows`."""

    tensor: torch.Tensor
    num_rows: int = ANY_ID
    check: Callable[[], object] = lambda: None
    """Copies the ids to the host, and raises validation's error if one is out of range."""


def is_gpu(device: torch.device) -> bool:
    """Return whether the kernels of this package are the ones for tensors on a device."""
    return device.type == "cuda" or (is_simulated and device.type == "cpu")


def is_opted_in() -> bool:
    """Return whether a program that passes no `device` may get our kernels. They are untried on a real GPU."""
    return os.environ.get("GRADQUORUM_GPU") == "1"


def current_device() -> torch.device:
    """Return the device that ``"cuda"`` stands for in this thread."""
    import torch

    return torch.device("cpu") if is_simulated else torch.device("cuda", torch.cuda.current_device())


def why_unavailable() -> str | None:
    """Return why the kernels cannot run in this process, and what to do about it. Return None if they can."""
    try:
        torch = importlib.import_module("torch")
    except ImportError:
        return "PyTorch is not installed; install it with: pip install torch"
    if not is_simulated and not torch.cuda.is_available():
        return f"PyTorch {torch.__version__} finds no GPU; check nvidia-smi, and that PyTorch was built with CUDA"
    try:
        triton = importlib.import_module("triton")
    except ImportError:
        return "Triton is not installed; install it with: pip install triton"
    if tuple(int(part) for part in triton.__version__.split(".")[:2]) < _OLDEST_TRITON:
        return f"expected Triton 3.6 or later, got {triton.__version__}; upgrade to PyTorch 2.10 or later"
    if triton.knobs.runtime.interpret and not is_simulated:
        return "Triton's interpreter cannot read the GPU's memory; unset TRITON_INTERPRET"
    return None
