"""Tracking which threads update a table, so that `enable` does not sparsify a table that several threads train.

Plain tensors tolerate unsynchronized (Hogwild) updates, but sparsified tables do not.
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
"""A non-main thread sparsifies a table only after this many steps, so other training threads have time to appear."""


class _Claim:
    """One table's lock, and the threads that have updated the table."""

    def __init__(self) -> None:
        self.lock = new_rlock()
        """Held during a step on the table. It guards the other fields."""
        self.threads: set[threading.Thread] = set()
        self.num_steps = 0


class Claims:
    """Tracks, for each table, the live threads that have updated it."""

    def __init__(self) -> None:
        self._lock = new_rlock()
        """Guards the creation of claims."""
        self._by_id: weakref.WeakValueDictionary[int, _Claim] = weakref.WeakValueDictionary()
        self._kept: weakref.WeakKeyDictionary[Optimizer, list[_Claim]] = weakref.WeakKeyDictionary()
        """Keeps each claim alive as long as an optimizer of its table lives.

        The claims are not keyed by a weak reference to the table, because PyTorch could then not change the table's
        class.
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

    def why_stay_plain(self, weight: Tensor) -> str | None:
        """Return why a table should not be sparsified yet, or None. Call this inside the `step` passed to `run`."""
        claim = self._by_id.get(id(weight))
        if claim is None or threading.active_count() == 1:
            return None
        if len(claim.threads) > 1:
            return "several threads update it"
        if claim.num_steps < _STEPS_ALONE and threading.current_thread() is not threading.main_thread():
            return f"outside the main thread, the first {_STEPS_ALONE} steps are full updates"
        return None
