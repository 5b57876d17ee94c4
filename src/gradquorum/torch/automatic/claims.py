"""Tracks which threads update each embedding table. We sparsify a table only if a single thread trains it.

Ordinary tensors tolerate unsynchronized (Hogwild) updates, but sparsified tables do not.
"""

from __future__ import annotations

import threading
import weakref
from collections.abc import Callable, Iterable
from contextlib import ExitStack

from torch import Tensor
from torch.optim import Optimizer

from gradquorum.core.system.locks import new_rlock

_STEPS_ALONE = 8
"""The number of steps before a non-main thread may sparsify a table.

The delay gives other threads time to start updating the table, so that we notice them before sparsifying it.
"""


class _Claim:
    """One table's lock, and the threads that have updated the table."""

    def __init__(self) -> None:
        self.lock = new_rlock()
        """Held during an optimizer step on the table. It guards the other fields."""
        self.threads: set[threading.Thread] = set()
        self.num_steps = 0


class Claims:
    """Tracks, for each table, the live threads that have updated it."""

    def __init__(self) -> None:
        self._lock = new_rlock()
        """Guards the creation of `_Claim` objects."""
        self._by_id: weakref.WeakValueDictionary[int, _Claim] = weakref.WeakValueDictionary()
        """The claim of each table, by the `id` of the table's weight."""
        self._kept: weakref.WeakKeyDictionary[Optimizer, list[_Claim]] = weakref.WeakKeyDictionary()
        """Keeps each claim alive as long as an optimizer of its table lives.

        A `WeakKeyDictionary` from weights to claims would not work. Sparsifying changes the weight's class, and that
        change fails while a weak reference to the weight exists.
        """

    def run(self, optimizer: Optimizer, weights: Iterable[Tensor], step: Callable[[], bool]) -> bool:
        """Return ``step()``. While it runs, no other thread runs a step on any of these tables."""
        if threading.active_count() == 1:
            return step()
        with self._lock:
            claims = [self._by_id.get(key) or self._by_id.setdefault(key, _Claim()) for key in sorted(map(id, weights))]
            self._kept[optimizer] = claims
        with ExitStack() as locks:
            for claim in claims:
                claim.lock.acquire()
                locks.callback(claim.lock.release)
                claim.num_steps += 1
                claim.threads.add(threading.current_thread())
                if len(claim.threads) > 1:
                    claim.threads.intersection_update(threading.enumerate())
            return step()

    def why_not_sparsify(self, weight: Tensor) -> str | None:
        """Return a reason not to sparsify a table yet, or None. Call this from the `step` function passed to `run`."""
        claim = self._by_id.get(id(weight))
        if claim is None or threading.active_count() == 1:
            return None
        if len(claim.threads) > 1:
            return "several threads update it"
        if claim.num_steps < _STEPS_ALONE and threading.current_thread() is not threading.main_thread():
            return f"outside the main thread, the first {_STEPS_ALONE} steps are full updates"
        return None
