"""A check that the kernels compile and run on a device. Triton needs a C compiler, and supports only some GPUs."""

from __future__ import annotations

import functools

import torch

from gradquorum.core.gpu import why_unavailable


@functools.cache
def find_fault(device: torch.device) -> str | None:
    """Return why the kernels do not work on a device, or None. Running out of memory raises, and is not remembered."""
    if reason := why_unavailable():
        return reason
    try:
        from gradquorum.core.gpu.merge import sum_rows

        ids, rows = torch.tensor([2, 0, 2], device=device), torch.tensor([1, 2, 4], dtype=torch.float32, device=device)
        result = [one.tolist() for one in sum_rows(ids, rows, 3)]
    except Exception as error:
        # CUDA's own error, as when there is no room for its context, has no class of its own.
        if isinstance(error, torch.OutOfMemoryError) or "out of memory" in str(error):
            raise
        return f"Triton cannot run our kernels on {device}: {type(error).__name__}: {error}"
    return None if result == [[0, 2], [2, 5]] else f"our kernels give a wrong result on {device}: {result}"
