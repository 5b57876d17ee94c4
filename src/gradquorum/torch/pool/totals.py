"""Heuristics that tell a running total from a cache or a moving average, by how a buffer or attribute grows.

A pool keeps only the changes of each step's first batch, so a running total would miss the other batches.
"""

from __future__ import annotations

import collections
import sys

import numpy as np
from torch import Tensor, nn

from gradquorum.torch.pool.fingerprints import is_dense

_EQUAL_RISES = 3
"""A value is a running total if it increases by the same amount in at least this many steps, like a counter."""
_RISES = 8
"""A value is also a running total if it increases in this many steps, and has doubled since the first increase."""


def is_metric(module: nn.Module) -> bool:
    """Return whether a module is a torchmetrics `Metric`, whose state always accumulates."""
    return isinstance(module, getattr(sys.modules.get("torchmetrics"), "Metric", ()))


class Growth:
    """Tracks how batches change one attribute or buffer."""

    def __init__(self, module: nn.Module) -> None:
        # A module with a momentum, such as `BatchNorm`, keeps a moving average, which does not need every batch.
        self._is_decided = "momentum" in vars(module)
        self._rises = collections.deque[float](maxlen=_RISES)
        self._first_amount = 0.0  # The value's `_amount` after its first increase.

    def shows_total(self, old: object, new: object) -> bool:
        """Record a batch's change. Return True, at most once, when the changes so far look like a running total."""
        if self._is_decided:
            return False
        before = _amount(old)
        after = _amount(new)
        is_memo = type(new) is dict and type(old) is dict and len(new) != len(old)  # A cache gains or loses keys.
        if before is None or after is None or is_memo:
            return False
        if not after > before:
            self._is_decided = True
            return False
        self._rises.append(after - before)
        self._first_amount = self._first_amount or after
        is_count = len(self._rises) >= _EQUAL_RISES and len(set(self._rises)) == 1 and after > self._first_amount
        is_sum = len(self._rises) == _RISES and after >= 2 * self._first_amount
        self._is_decided = is_count or is_sum
        return self._is_decided


def _amount(value: object) -> float | None:
    """Return a number that increases when something is added to `value`, or None if there is no such number."""
    if isinstance(value, list | set | collections.deque):
        return len(value)
    if isinstance(value, dict):
        return sum(_amount(one) or 0 for one in value.values() if not isinstance(one, dict))
    if isinstance(value, Tensor) and is_dense(value) and value.itemsize > 1:
        return float(abs(value.detach().sum().item()))
    if isinstance(value, np.ndarray | np.number | int | float) and (array := np.asarray(value)).dtype.kind in "iuf":
        with np.errstate(all="ignore"):
            return abs(float(array.sum()))
    return None
