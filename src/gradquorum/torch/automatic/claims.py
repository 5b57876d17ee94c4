"""Which threads step a table. Plain tensors bear the races of Hogwild, but gradients of rows and backlogs do not."""

from __future__ import annotations

import threading
import weakref
from collections.abc import Callable, Iterable
from contextlib import ExitStack

from torch import Tensor
from torch.optim import Optimizer

from gradquorum.core.system.locks import new_rlock

_STEPS_ALONE = 8
"""Any thread but the main one must have made so many steps, so that threads which start together have met."""


class _Claim:
    def __init__(self) -> None:
        self.lock = new_rlock()
        """Held during a step of the table. It guards the other fields."""
        self.threads: set[threading.Thread] = set()
        self.num_steps = 0


class Claims:
    """Knows for each table the living threads that have stepped it."""

    def __init__(self) -> None:
        self._lock = new_rlock()
        """Guards the making of claims."""
        self._by_id: weakref.WeakValueDictionary[int, _Claim] = weakref.WeakValueDictionary()
        self._kept: weakref.WeakKeyDictionary[Optimizer, list[_Claim]] = weakref.WeakKeyDictionary()
        """A claim lasts as long as an optimizer of its table. A weak reference to the table would hinder swaps."""

    def run(self, optimizer: Optimizer, weights: Iterable[Tensor], step: Callable[[], bool]) -> bool:
        """Return ``step()``. Meanwhile no other thread runs one for any of these tables."""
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
        """During such a step, return why a table should not be sparsified yet, or None."""
        claim = self._by_id.get(id(weight))
        if claim is None or threading.active_count() == 1:
            return None
        if len(claim.threads) > 1:
            return "several threads step it"
        if claim.num_steps < _STEPS_ALONE and threading.current_thread() is not threading.main_thread():
            return f"outside the main thread, the first {_STEPS_ALONE} steps do"
        return None
