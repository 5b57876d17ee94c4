"""Finds where the row of an id is stored, in a table that is divided among processes."""

from __future__ import annotations

from collections.abc import Iterator
from typing import NamedTuple

import numpy as np
from numpy.typing import NDArray

from gradquorum.core.engine.partition import ids_in_slots, parts_of


class Share(NamedTuple):
    """The set of ids that belong to one shard. The default, `Share()`, contains all ids."""

    shard: int = 0
    num_shards: int = 1
    bounds: tuple[int, ...] | None = None
    """The ids at which shards 1, 2, ... begin, or None to shard by hash."""

    @property
    def is_hashed(self) -> bool:
        """Whether ids are sharded by hash instead of by range."""
        return self.bounds is None and self.num_shards > 1

    def find(self, ids: NDArray[np.int64]) -> NDArray[np.intp] | slice:
        """Return the indices of the elements of `ids` that belong to this share."""
        if self.num_shards == 1:
            return slice(None)
        return np.flatnonzero(parts_of(ids, self.num_shards, self.bounds) == self.shard)


class Slots:
    """Maps between a share's ids and their slots, which count up from 0. With one shard, each slot equals its id."""

    def __init__(self, num_ids: int, share: Share) -> None:
        self._share = share
        if share.is_hashed:
            # The ids are cut into runs of `num_shards` consecutive ids. Every shard gets one id from run k, and stores
            # it in slot k. A hash of k decides which shard gets which id.
            runs = num_ids // share.num_shards
            self._count = runs + int(self.ids(slice(runs, runs + 1))[0] < num_ids)  # The last run may be incomplete.
        else:
            edges = [0, *(min(max(bound, 0), num_ids) for bound in share.bounds or ()), num_ids]
            self._first, self._count = edges[share.shard], edges[share.shard + 1] - edges[share.shard]

    def __len__(self) -> int:
        return self._count

    def ids(self, slots: slice) -> NDArray[np.int64]:
        """Return the ids in a range of slots."""
        numbers, share = np.arange(slots.start, slots.stop, dtype=np.int64), self._share
        return ids_in_slots(numbers, share.shard, share.num_shards) if share.is_hashed else numbers + self._first

    def of(self, ids: NDArray[np.int64]) -> NDArray[np.int64]:
        """Return the slots of the ids, which must all belong to the share."""
        if self._share.num_shards == 1:
            return ids
        return ids // self._share.num_shards if self._share.is_hashed else ids - self._first


def slices(length: int, size: int) -> Iterator[slice]:
    """Split ``range(length)`` into slices of at most `size` elements. A `size` below 1 is treated as 1."""
    return (slice(start, min(start + max(size, 1), length)) for start in range(0, length, max(size, 1)))
