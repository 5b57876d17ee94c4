"""Sorts ids by their owners, and validates what the other ranks send."""

from __future__ import annotations

from collections.abc import Sequence
from typing import NamedTuple

import numpy as np
import torch

from gradquorum.core.engine import get_engine
from gradquorum.core.engine.dense_adam import Floats
from gradquorum.core.engine.partition import parts_of
from gradquorum.core.errors import InvalidArgumentError
from gradquorum.torch.sharding.channel import Channel, Ints
from gradquorum.torch.sharding.shard import AbstractShard

NO_IDS = np.empty(0, np.int64)


class Route(NamedTuple):
    """Distinct ids of each table, sorted by owner."""

    orders: list[Ints]
    local_ids: list[Ints]
    counts: Ints
    """The number of ids for each owner, `[ranks, tables]`."""


class Router:
    """Routes the ids of one wrapper's tables. No method is a collective."""

    def __init__(self, channel: Channel, shards: Sequence[AbstractShard]) -> None:
        self.channel = channel
        self.shards = shards
        self._sorted: dict[int, tuple[Ints, tuple[Ints, Ints, Ints]]] = {}
        """The latest call of `_sort_by_owner` for each table. A gradient usually has the ids of the last lookup."""

    def route(self, ids_by_table: Sequence[Ints]) -> Route:
        """Sort the distinct ids of each table by owner."""
        counts = np.zeros((self.channel.size, len(self.shards)), np.int64)
        route = Route([*ids_by_table], [*ids_by_table], counts)
        for index, ids in enumerate(ids_by_table):
            if len(ids):
                route.orders[index], route.local_ids[index], counts[:, index] = self._sort_by_owner(index, ids)
        return route

    def _sort_by_owner(self, index: int, ids: Ints) -> tuple[Ints, Ints, Ints]:
        """Return one table's entries of a `Route`."""
        earlier = self._sorted.get(index)
        if earlier is not None and np.array_equal(earlier[0], ids):
            return earlier[1]
        size = self.channel.size
        owners = parts_of(ids, size)
        order = owners.astype(np.min_scalar_type(size)).argsort(kind="stable")  # Narrow integers get a radix sort.
        result = order, self.shards[index].local_ids(ids.take(order)), np.bincount(owners, minlength=size)
        self._sorted[index] = ids, result
        return result

    def check_counts(self, counts: Ints) -> None:
        """Validate the row counts in the ranks' headers."""
        is_invalid = (counts < 0) | (counts > [shard.max_rows for shard in self.shards])
        if is_invalid.any():
            rank, index = np.argwhere(is_invalid)[0]
            raise InvalidArgumentError(
                f"{self.shards[index].name}: rank {rank} sent an invalid row count, {counts[rank, index]}"
            )

    def check_ids(self, shard: AbstractShard, local_ids: Ints, counts: Ints) -> None:
        """Validate the ids that the ranks have sent for a shard."""
        if not shard.owns(local_ids):
            rank = [shard.owns(part) for part in np.split(local_ids, counts.cumsum())].index(False)
            raise InvalidArgumentError(f"{shard.name}: rank {rank} sent ids that rank {self.channel.rank} does not own")


def no_rows(shard: AbstractShard) -> Floats:
    """Return an empty array of a table's rows."""
    return np.empty((0, shard.spec.shape[1]), shard.spec.dtype)


def take(rows: Floats, places: Ints) -> Floats:
    """Return ``rows[places]``, computed faster."""
    return get_engine().gather_rows(np.ascontiguousarray(rows), places, torch.get_num_threads())
