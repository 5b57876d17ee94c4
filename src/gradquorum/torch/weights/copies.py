"""Detects writes to the `state_dict` of a keyed table. That is a copy, so writing to it does not change the table."""

from __future__ import annotations

import warnings
import weakref
from typing import Any

from numpy.typing import NDArray
from torch import Tensor

from gradquorum.torch import _compat


class WatchedCopies:
    """Detects writes to tensors without keeping their memory alive.

    Like autograd, it misses writes through ``.data`` and NumPy.
    """

    def __init__(self) -> None:
        self._watched: list[tuple[Tensor, weakref.ref[NDArray[Any]]]] = []

    def add(self, copy: Tensor, memory: NDArray[Any]) -> None:
        """Watch the new tensor `copy` and its views while `memory`, the array that holds its data, is alive."""
        counter = copy.detach()  # It shares the copy's version counter, which every in-place write increments.
        # This drops the reference to the copy's memory, but keeps the version counter.
        counter.data = copy.new_empty(0)
        self._watched.append((counter, weakref.ref(memory)))

    def warn_if_written(self) -> None:
        """Emit one warning if any watched tensor has been written."""
        if any(_compat.version_of(counter) for counter, _ in self._watched):
            self._watched = []
            warnings.warn(
                "the state_dict of a keyed table is a copy, so writing to its tensors has not changed the table; pass "
                "it to load_state_dict, or set rows with assign (for example, for a moving average)",
                RuntimeWarning,
                stacklevel=2,
            )
        self._watched = [(counter, memory) for counter, memory in self._watched if memory() is not None]
