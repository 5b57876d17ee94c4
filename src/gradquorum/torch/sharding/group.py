"""Lookups, averaging and norms for the sharded tables of one wrapper. Each collective serves any number of tables."""

from __future__ import annotations

import contextlib
import enum
import functools
import weakref
from collections.abc import Callable, Iterator, Mapping, Sequence
from typing import NamedTuple

import numpy as np
import torch

from gradquorum.core.engine import get_engine
from gradquorum.core.engine.dense_adam import Floats
from gradquorum.core.engine.partition import parts_of
from gradquorum.core.engine.records import IdGroups
from gradquorum.core.errors import InvalidArgumentError
from gradquorum.torch import _compat
from gradquorum.torch.bags import merged
from gradquorum.torch.report import ledger
from gradquorum.torch.sharding.channel import Channel, Headers, Ints
from gradquorum.torch.sharding.gradient import Parts, ShardedTableGradient, norm_of
from gradquorum.torch.sharding.shard import AbstractShard
from gradquorum.torch.weights.row_operations import Rows, add_rows
from gradquorum.torch.weights.table import Fetched, pick_rows

GROUPS: weakref.WeakSet[ShardGroup] = weakref.WeakSet()
"""All groups of this process."""

_NO_IDS = np.empty(0, np.int64)
_UNEVEN = "a lookup inside uneven_lookups()"


class Request(NamedTuple):
    """The validated ids of a lookup, `[n]`, and whether a keyed table gives initial values for unknown ids."""

    ids: Ints
    initialize_missing: bool


class _Flag(enum.IntEnum):
    """What a lookup's header says about a table."""

    ZERO_MISSING = 0
    INITIALIZE_MISSING = 1
    FINISHED = 2
    """The rank has reached the end of `uneven_lookups`, and only serves rows."""


class _Route(NamedTuple):
    """Distinct ids of each table, sorted by owner."""

    orders: list[Ints]
    local_ids: list[Ints]
    counts: Ints
    """The number of ids for each owner, `[ranks, tables]`."""


class ShardGroup:
    """The sharded tables of one wrapper. All ranks must call the same methods in the same order.

    Attributes:
        is_uneven: whether this rank is inside `uneven_lookups`.
        is_gathered: whether the model's parameters are whole tables now.
    """

    def __init__(self, channel: Channel, shards: Sequence[AbstractShard]) -> None:
        self.channel = channel
        self.shards = shards
        self.is_gathered = False
        self._log = ledger.add_exchange(channel.size, {shard.name: shard.weight for shard in shards}, is_sharded=True)
        self._fetches: list[dict[AbstractShard, tuple[Fetched, bool]]] = []
        """For each open `fetch` block, its rows and their `initialize_missing`."""
        self._sorted: dict[int, tuple[Ints, tuple[Ints, Ints, Ints]]] = {}
        """The latest call of `_sort_by_owner` for each table. A gradient usually has the ids of the last lookup."""
        self.is_uneven = False
        self._finish_averaging: Callable[[], None] | None = None
        GROUPS.add(self)

    # Lookups

    def find(self, shard: AbstractShard, request: Request) -> tuple[IdGroups, Floats]:
        """Group the ids, and return a row for each group. This is a collective, except inside `fetch`."""
        if not self._fetches:
            return self._look_up(f"a lookup in {shard.name}", {shard: request})[shard][1:]
        for block in reversed(self._fetches):
            fetched, initialize_missing = block.get(shard, (None, None))
            if fetched is None or initialize_missing != request.initialize_missing:
                continue
            if np.array_equal(request.ids, fetched.ids):
                # The lookup of a keyed table overwrites its padding row.
                return fetched.groups, fetched.rows.copy() if shard.spec.is_keyed else fetched.rows
            groups = get_engine().group_ids(request.ids)
            if (rows := pick_rows(fetched.groups.distinct, fetched.rows, groups.distinct)) is not None:
                return groups, rows
        if len(request.ids):
            raise self._not_fetched(shard, request.ids)
        return get_engine().group_ids(_NO_IDS), _no_rows(shard)

    def _not_fetched(self, shard: AbstractShard, ids: Ints) -> InvalidArgumentError:
        fetched = next((block[shard][0].ids for block in reversed(self._fetches) if shard in block), _NO_IDS)
        missing = np.setdiff1d(ids, fetched)
        if not len(missing):
            return InvalidArgumentError(f"{shard.name}: call train() or eval() before gq.torch.fetch, not in its block")
        return InvalidArgumentError(
            f"{shard.name}: expected ids that were fetched, got {missing[0]}; pass gq.torch.fetch all ids as the table "
            "gets them, including any offsets, and fetch again after an optimizer step or a load"
        )

    @contextlib.contextmanager
    def fetch(self, requests: Mapping[AbstractShard, Request]) -> Iterator[None]:
        """Get rows of any tables in one exchange, and serve the block's lookups from them."""
        found = self._look_up("gq.torch.fetch", requests)
        self._fetches.append({shard: (found[shard], one.initialize_missing) for shard, one in requests.items()})
        try:
            yield
        finally:
            self._fetches.pop()

    def forget_fetched(self, shard: AbstractShard) -> None:
        """Drop the fetched rows of a table that is about to change. This is not a collective."""
        for block in self._fetches:
            block.pop(shard, None)

    @contextlib.contextmanager
    def uneven_lookups(self) -> Iterator[None]:
        """Let any lookups pair with each other in the block, and then serve rows until all ranks have left it."""
        was_uneven, self.is_uneven = self.is_uneven, True
        try:
            yield
        finally:
            self.is_uneven = was_uneven
        nothing = self._route([_NO_IDS] * len(self.shards))
        while not was_uneven:
            headers = self.channel.announce(_UNEVEN, flags=_Flag.FINISHED)
            if (headers.flags == _Flag.FINISHED).all():
                break
            self._serve(nothing, headers)

    def _look_up(self, operation: str, requests: Mapping[AbstractShard, Request]) -> dict[AbstractShard, Fetched]:
        # DDP would raise in its next forward pass, but `fetch` comes first, and the other ranks may be in its reducer.
        if self._finish_averaging is not None and not _compat.is_in_backward():
            raise RuntimeError(
                f"Expected to have finished reduction before {operation}, but some parameters still lack a gradient. "
                "Pass find_unused_parameters=True to DistributedDataParallel"
            )
        groups = {shard: get_engine().group_ids(request.ids) for shard, request in requests.items()}
        route = self._route([groups[shard].distinct if shard in groups else _NO_IDS for shard in self.shards])
        flags = [shard in requests and requests[shard].initialize_missing for shard in self.shards]
        headers = self.channel.announce(_UNEVEN if self.is_uneven else operation, route.counts, flags)
        sent_before = self.channel.sent_bytes
        rows = self._serve(route, headers)
        if not torch.is_grad_enabled():  # The report gives the traffic of training.
            self.channel.sent_bytes = sent_before
        return {
            shard: Fetched(request.ids, groups[shard], rows.get(shard, _no_rows(shard)))
            for shard, request in requests.items()
        }

    def _serve(self, route: _Route, headers: Headers) -> dict[AbstractShard, Floats]:
        """Send our ids to their owners, answer the ids that we get, and return the rows of our ids."""
        self._check_counts(headers.counts)
        # A rank that has nothing to send or receive must still take part.
        tables = np.flatnonzero((route.counts + headers.counts).any(0)).tolist() or [0]
        ours, theirs = route.counts[:, tables], headers.counts[:, tables]
        initialize_missing = headers.flags == _Flag.INITIALIZE_MISSING
        asked = self.channel.all_to_all([route.local_ids[index] for index in tables], ours, theirs)
        answers = []
        for index, ids in zip(tables, asked, strict=True):
            shard = self.shards[index]
            self._check_ids(shard, ids, headers.counts[:, index])
            answers.append(shard.read(ids, headers.counts[:, index], initialize_missing[:, index]))
        found = {}
        for index, rows in zip(tables, self.channel.all_to_all(answers, theirs, ours), strict=True):
            places = np.empty_like(route.orders[index])
            places[route.orders[index]] = np.arange(len(places))
            found[self.shards[index]] = _take(rows, places)
        return found

    # Gradients

    def gradient(self, shard: AbstractShard, parts: Parts) -> ShardedTableGradient:
        """Return a gradient for a table's placeholder. This is not a collective."""
        return ShardedTableGradient(shard, self._whole_norm, parts)

    def start_averaging(self, *, requires_gradients: bool) -> None:
        """Announce this rank's gradients without waiting, unless they are announced already.

        Call this before waiting for DDP's reducer. Otherwise a rank that is in a lookup would never learn of the
        mismatch. With `requires_gradients`, a missing dense gradient counts as zero, as in DDP.
        """
        if self.is_gathered:
            raise InvalidArgumentError("backward: the tables are gathered; train outside of `with ddp.gathered():`")
        if self._finish_averaging is not None:
            return
        unsent, has_gradient = [], []
        for shard in self.shards:
            parts = parts_in(shard)
            unsent.append(parts.unsent if parts else None)
            is_required = parts is None and requires_gradients and not shard.is_sparse and shard.weight.requires_grad
            has_gradient.append(parts is not None or is_required)
        route = self._route([rows.ids if rows else _NO_IDS for rows in unsent])
        wait = self.channel.announce_async("the end of a backward pass", route.counts, has_gradient)
        self._finish_averaging = functools.partial(self._average, unsent, route, wait)

    def finish_averaging(self) -> None:
        """Send the announced gradients to their owners, which add the mean to what they already have."""
        finish, self._finish_averaging = self._finish_averaging, None
        assert finish is not None
        finish()

    def _average(self, unsent: Sequence[Rows | None], route: _Route, wait: Callable[[], Headers]) -> None:
        headers = wait()
        self._check_counts(headers.counts)
        # A shard gets a gradient even if none of its rows do, so that all shards of a table count the same steps.
        tables = np.flatnonzero(headers.flags.any(0)).tolist()
        ids, values = [route.local_ids[index] for index in tables], []
        for index in tables:
            rows = unsent[index]
            values.append(_take(rows.values.numpy(), route.orders[index]) if rows else _no_rows(self.shards[index]))
        received = self.channel.all_to_all([*ids, *values], route.counts[:, tables * 2], headers.counts[:, tables * 2])
        for index, its_ids, its_values in zip(tables, received, received[len(tables) :], strict=False):
            shard = self.shards[index]
            self._check_ids(shard, its_ids, headers.counts[:, index])
            parts = parts_in(shard)
            if parts is None:
                shard.weight.grad = self.gradient(shard, parts := Parts())
            if parts.unsent is not unsent[index]:
                raise InvalidArgumentError(
                    f"{shard.name}: the gradient changed between two backward passes of one forward pass; add up the "
                    "losses, and call backward once"
                )
            mean = Rows(*merged(its_ids, torch.from_numpy(its_values)))  # This sums each row in the order of the ranks.
            mean.values.div_(self.channel.size)
            parts.set(None, mean if parts.mean is None else add_rows(parts.mean, mean))
        self._count_bytes([self.shards[index] for index in tables], ids)

    def _count_bytes(self, shards: Sequence[AbstractShard], ids: Sequence[Ints]) -> None:
        plain_bytes = 0.0
        for shard, its_ids in zip(shards, ids, strict=True):
            (num_rows, dim), dtype = shard.spec
            if not shard.is_sparse:
                plain_bytes += self._log.all_reduce_bytes(num_rows * dim * dtype.itemsize)
            elif not shard.spec.is_keyed:
                plain_bytes += self._log.all_gather_bytes(its_ids.nbytes + len(its_ids) * dim * dtype.itemsize)
        self._log.count(self.channel.sent_bytes, plain_bytes)
        self.channel.sent_bytes = 0

    def _whole_norm(self, wanted: AbstractShard, its_parts: Parts, order: float) -> None:
        """Store the norm of a table's mean gradient. Clipping will need the other tables' norms, so compute all."""
        everything = [its_parts if shard is wanted else parts_in(shard) or Parts() for shard in self.shards]
        ours = np.array([norm_of(parts.mean, order) for parts in everything])
        operation = f"the {order:g}-norm of the gradient of {wanted.name}"
        norms = torch.linalg.vector_norm(self.channel.gather_floats(operation, ours), order, dim=0)
        for parts, norm in zip(everything, norms.tolist(), strict=True):
            parts.norms[order] = norm

    # Ids

    def _route(self, ids_by_table: Sequence[Ints]) -> _Route:
        counts = np.zeros((self.channel.size, len(self.shards)), np.int64)
        route = _Route([*ids_by_table], [*ids_by_table], counts)
        for index, ids in enumerate(ids_by_table):
            if len(ids):
                route.orders[index], route.local_ids[index], counts[:, index] = self._sort_by_owner(index, ids)
        return route

    def _sort_by_owner(self, index: int, ids: Ints) -> tuple[Ints, Ints, Ints]:
        """Return one table's entries of a `_Route`."""
        earlier = self._sorted.get(index)
        if earlier is not None and np.array_equal(earlier[0], ids):
            return earlier[1]
        size = self.channel.size
        owners = parts_of(ids, size)
        order = owners.astype(np.min_scalar_type(size)).argsort(kind="stable")  # Narrow integers get a radix sort.
        result = order, self.shards[index].local_ids(ids.take(order)), np.bincount(owners, minlength=size)
        self._sorted[index] = ids, result
        return result

    def _check_counts(self, counts: Ints) -> None:
        is_invalid = (counts < 0) | (counts > [shard.max_rows for shard in self.shards])
        if is_invalid.any():
            rank, index = np.argwhere(is_invalid)[0]
            raise InvalidArgumentError(
                f"{self.shards[index].name}: rank {rank} sent an invalid row count, {counts[rank, index]}"
            )

    def _check_ids(self, shard: AbstractShard, local_ids: Ints, counts: Ints) -> None:
        if not shard.owns(local_ids):
            rank = [shard.owns(part) for part in np.split(local_ids, counts.cumsum())].index(False)
            raise InvalidArgumentError(f"{shard.name}: rank {rank} sent ids that rank {self.channel.rank} does not own")


def parts_in(shard: AbstractShard) -> Parts | None:
    """Return the parts of a table's `.grad`, or None if it has none."""
    grad = shard.weight.grad
    if grad is None:
        return None
    if type(grad) is not ShardedTableGradient or grad.shard is not shard:
        raise InvalidArgumentError(
            f"{shard.name}: expected the gradient that a backward pass gave this sharded table, got a "
            f"{type(grad).__name__}; to clear the gradient, set .grad to None"
        )
    return grad.parts


def _no_rows(shard: AbstractShard) -> Floats:
    return np.empty((0, shard.spec.shape[1]), shard.spec.dtype)


def _take(rows: Floats, places: Ints) -> Floats:
    return get_engine().gather_rows(np.ascontiguousarray(rows), places, torch.get_num_threads())
