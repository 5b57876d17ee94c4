"""`BatchSet`, the numbers of the queue's batches that have counted."""

from __future__ import annotations

import operator
from bisect import bisect_left
from collections.abc import Collection, Iterator
from typing import Annotated

from msgspec import Meta, Struct

BatchNumber = Annotated[int, Meta(ge=0, le=2**63 - 1)]


class BatchSet(Struct, frozen=True, gc=False, forbid_unknown_fields=True):
    """All numbers below `stop`, except those in `missing`. Checkpoints store these fields.

    The queue deals its lowest numbers first, so only a few per worker are missing, however long one of them takes.
    """

    stop: BatchNumber = 0
    missing: tuple[BatchNumber, ...] = ()

    def __post_init__(self) -> None:
        if any(map(operator.ge, self.missing, (*self.missing[1:], self.stop - 1))):
            raise ValueError(f"expected ascending batch numbers below {self.stop - 1}, got {self.missing}")

    def __len__(self) -> int:
        return self.stop - len(self.missing)

    def __contains__(self, batch: int) -> bool:
        return batch < self.stop and batch not in self.missing

    def absent_below(self, limit: int) -> Iterator[int]:
        """Yield the numbers below `limit` that are not in the set, in ascending order."""
        yield from self.missing[: bisect_left(self.missing, limit)]
        yield from range(self.stop, limit)

    def num_absent_below(self, limit: int) -> int:
        """Return how many numbers `absent_below` would yield."""
        return bisect_left(self.missing, limit) + max(limit - self.stop, 0)

    def plus(self, batch: int) -> BatchSet:
        """Return the set with one more number."""
        if batch >= self.stop:
            return BatchSet(batch + 1, (*self.missing, *range(self.stop, batch)))
        return BatchSet(self.stop, tuple(filter(batch.__ne__, self.missing)))

    def minus(self, batches: Collection[int]) -> BatchSet:
        """Return the set without these numbers."""
        stop, missing = self.stop, {*self.missing, *batches}
        while stop - 1 in missing:
            stop -= 1
        return BatchSet(stop, tuple(sorted(batch for batch in missing if batch < stop)))


NO_BATCHES = BatchSet()
