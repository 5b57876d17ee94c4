"""The queue that deals batch numbers to all workers, so that each batch counts once.

A *deal* gives a batch to a worker. Only a gradient that answers its worker's deal can count, and only if no other has
counted for that batch. So deals need not be saved: losing one merely makes a gradient stale.
"""

from __future__ import annotations

import itertools
from collections import Counter
from collections.abc import Iterable
from typing import NamedTuple

from gradquorum.core.rounds.batch_set import NO_BATCHES
from gradquorum.core.rounds.membership import Worker


class _Deal(NamedTuple):
    batch: int
    step: int
    is_awaited: bool
    """Whether the round of `step` waits for this gradient."""


class BatchQueue:
    """The batches of one accumulator. The lock of `AccumulatorState` guards all state.

    A batch is *under way* while a gradient for one of its deals can still count. It is *free* if it has not counted,
    and is not under way.
    """

    def __init__(self, max_lag: float) -> None:
        self._max_lag = max_lag
        self.counted = NO_BATCHES
        """The batches whose gradients were used or skipped, or wait for a take. Only a commit may change this."""
        self.limit = 0
        """The chief's `batches`. No batch at or above it is dealt."""
        self._deals: dict[Worker, _Deal] = {}
        self._num_late = Counter[int]()
        """How many rounds have waited in vain for each batch that has not counted."""

    @property
    def is_used(self) -> bool:
        """Whether the job takes its batches from this queue."""
        return self.limit > 0 or self.counted.stop > 0

    @property
    def num_remaining(self) -> int:
        """The number of batches below `limit` that have not counted."""
        return self.counted.num_absent_below(self.limit)

    def deal(self, worker: Worker, step: int, *, num_reserved: int | None = None) -> int:
        """Give a worker the lowest free batch, or else one that is under way. There must be remaining batches.

        If the round does not wait for this worker, `num_reserved` says how many free batches to leave to the others.
        """
        batch = self._choose(worker, step, num_reserved or 0)
        self._deals[worker] = _Deal(batch, step, is_awaited=num_reserved is None)
        return batch

    def _choose(self, worker: Worker, step: int, num_reserved: int) -> int:
        deals = self._deals.copy()
        own = deals.pop(worker, None)
        under_way = {deal.batch for deal in deals.values() if 0 <= step - deal.step <= self._max_lag}
        if own is not None and own.batch < self.limit and own.batch not in self.counted and own.batch not in under_way:
            return own.batch
        free = itertools.filterfalse(under_way.__contains__, self.counted.absent_below(self.limit))
        if lowest := list(itertools.islice(free, num_reserved + 1)):
            return lowest[-1]
        num_awaited = Counter(deal.batch for deal in deals.values() if deal.is_awaited and deal.step == step)
        return min(self.counted.absent_below(self.limit), key=num_awaited.__getitem__, default=0)

    def batch_of(self, worker: Worker) -> int | None:
        """Return the batch that a worker is computing, or None."""
        deal = self._deals.get(worker)
        return None if deal is None else deal.batch

    def can_count(self, worker: Worker, batch: int) -> bool:
        """Return whether a worker's gradient for a batch can count."""
        return self.batch_of(worker) == batch and batch not in self.counted

    def end_deal(self, worker: Worker) -> None:
        """Free a worker's batch, unless it has counted."""
        self._deals.pop(worker, None)

    def pause(self) -> None:
        """End all deals, and deal nothing until the chief's next take. It may be rolling back its parameters."""
        self.limit = 0
        self._deals.clear()
        self._num_late.clear()

    def num_late(self, batch: int) -> int:
        """Return how many rounds have waited for a batch in vain."""
        return self._num_late[batch]

    def note_late(self, workers: Iterable[Worker]) -> None:
        """Record that a round has ended without the batches of these workers."""
        late = self._num_late + Counter({self._deals[one].batch for one in workers if one in self._deals})
        self._num_late = Counter({batch: count for batch, count in late.items() if batch not in self.counted})
