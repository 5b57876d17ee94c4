"""The part of a table that one shard holds."""

from __future__ import annotations

from typing import NamedTuple

import numpy as np
from numpy.typing import NDArray

from gradquorum.core.engine.partition import ids_in_slots, parts_of


class Share(NamedTuple):
    """The ids of a table that `parts_of` gives to one shard. Their rows lie in *slots* from 0 on, in the order of ids.

    The defaults stand for a whole table, where each id is its own slot.

    Attributes:
        num_ids: the rows of the whole table.
        shard: the number of the shard.
        num_shards: how many there are.
        bounds: as for `parts_of`.
    """

    num_ids: int
    shard: int = 0
    num_shards: int = 1
    bounds: tuple[int, ...] | None = None

    @property
    def is_hashed(self) -> bool:
        """Whether the ids are spread by their hash; otherwise they are a range."""
        return self.bounds is None and self.num_shards > 1

    @property
    def num_rows(self) -> int:
        """The number of slots."""
        if not self.is_hashed:
            return len(self._range)
        runs = self.num_ids // self.num_shards
        return runs + int(self.ids(slice(runs, runs + 1))[0] < self.num_ids)  # the last run may be short

    @property
    def _range(self) -> range:
        edges = [0, *(min(max(bound, 0), self.num_ids) for bound in self.bounds or ()), self.num_ids]
        return range(edges[self.shard], edges[self.shard + 1])

    def ids(self, slots: slice) -> NDArray[np.int64]:
        """Return the ids in a range of slots."""
        numbers = np.arange(slots.start, slots.stop)
        return ids_in_slots(numbers, self.shard, self.num_shards) if self.is_hashed else numbers + self._range.start

    def slots(self, ids: NDArray[np.int64]) -> NDArray[np.int64]:
        """Return the slots of ids, all of which belong to this share."""
        if self.num_shards == 1:
            return ids
        return ids // self.num_shards if self.is_hashed else ids - self._range.start

    def find(self, ids: NDArray[np.int64]) -> NDArray[np.intp] | slice:
        """Return the positions of those ids that belong to this share."""
        if self.num_shards == 1:
            return slice(None)
        return np.flatnonzero(parts_of(ids, self.num_shards, self.bounds) == self.shard)
