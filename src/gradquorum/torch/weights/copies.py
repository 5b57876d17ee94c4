"""Noticing writes to the `state_dict` of a keyed table. Unlike PyTorch's it is a copy, so they change nothing."""

from __future__ import annotations

import warnings
import weakref
from typing import Any

from numpy.typing import NDArray
from torch import Tensor

from gradquorum.torch import _compat


class WatchedCopies:
    """Watches tensors without keeping their memory. Like autograd, it misses writes through ``.data`` and NumPy."""

    def __init__(self) -> None:
        self._watched: list[tuple[Tensor, weakref.ref[NDArray[Any]]]] = []

    def add(self, copy: Tensor, memory: NDArray[Any]) -> None:
        """Watch a new tensor and its views, for as long as the array under them lives."""
        counter = copy.detach()
        counter.data = copy.new_empty(0)  # It still shares the copy's count of writes.
        self._watched.append((counter, weakref.ref(memory)))

    def warn_if_written(self) -> None:
        """Warn once for all writes so far."""
        if any(_compat.version_of(counter) for counter, _ in self._watched):
            self._watched = []
            warnings.warn(
                "the state_dict of a keyed table is a copy, so writing to its tensors has not changed the table; give "
                "it to load_state_dict, or set rows with assign, as for a moving average",
                RuntimeWarning,
                stacklevel=2,
            )
        self._watched = [(counter, memory) for counter, memory in self._watched if memory() is not None]
