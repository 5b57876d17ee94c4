"""Pauses for the tables whose gradients keep being dense, as under a penalty. Watching those only costs time."""

from __future__ import annotations

from collections import Counter

from torch import Tensor

from gradquorum.torch.weights.gradients import has_rows
from gradquorum.torch.weights.sparsified import SparsifiedWeight, why_dense

_DENSE_STEPS = 8
"""After so many dense gradients in a row, a table becomes plain."""
_PAUSE_STEPS = 256
"""It gets another try after so many steps."""


class Pauses:
    """Counts for the tables of one optimizer, by their `id`."""

    def __init__(self) -> None:
        self._num_dense = Counter[int]()
        self._paused: dict[int, tuple[int, str]] = {}

    def begins(self, weight: SparsifiedWeight) -> bool:
        """Count a step of a sparsified table. Return whether it should become plain now."""
        key, grad = id(weight), weight.grad
        if grad is None or has_rows(grad) or grad.is_sparse:
            self._num_dense.pop(key, None)
            return False
        self._num_dense[key] += 1
        if self._num_dense[key] < _DENSE_STEPS:
            return False
        del self._num_dense[key]
        self._paused[key] = _PAUSE_STEPS, why_dense(weight)
        return True

    def why_paused(self, weight: Tensor) -> str | None:
        """Count a step of a plain table. Return the cause of its pause, or None if it has none."""
        num_left, reason = self._paused.pop(id(weight), (0, None))
        if reason is not None and num_left > 1:
            self._paused[id(weight)] = num_left - 1, reason
        return reason
