"""Sorts ids by their owners, and validates what the other ranks send."""

from __future__ import annotations

import itertools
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
        self._max_rows = np.array([shard.max_rows for shard in shards], np.uint64)
        self._latest: tuple[list[int], Ints, Route] | None = None
        """The latest call of `route`. A gradient usually has the ids of the last lookup."""

    def route(self, ids_by_table: Sequence[Ints]) -> Route:
        """Sort the distinct ids of each table by owner. All tables share one sort."""
        lengths, ids = list(map(len, ids_by_table)), np.concatenate(ids_by_table)
        if self._latest and self._latest[0] == lengths and np.array_equal(self._latest[1], ids):
            return self._latest[2]
        size = self.channel.size
        num_keys = size * len(lengths)
        keys = parts_of(ids, size) + np.arange(0, num_keys, size).repeat(lengths)
        order = keys.astype(np.min_scalar_type(num_keys)).argsort(kind="stable")  # Narrow integers get a radix sort.
        route = Route([], [], np.bincount(keys, minlength=num_keys).reshape(-1, size).T)
        by_owner = ids.take(order)
        for shard, length, end in zip(self.shards, lengths, itertools.accumulate(lengths), strict=True):
            start = end - length
            route.orders.append(order[start:end] - start if length else NO_IDS)
            route.local_ids.append(shard.local_ids(by_owner[start:end]) if length else NO_IDS)
        self._latest = lengths, ids, route
        return route

    def check_counts(self, counts: Ints) -> None:
        """Validate the row counts in the ranks' headers."""
        is_invalid = counts.astype(np.uint64) > self._max_rows  # A negative count is huge as unsigned.
        if is_invalid.any():
            rank, index = np.argwhere(is_invalid)[0].tolist()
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
