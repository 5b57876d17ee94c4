"""Lookups in the sharded tables of one wrapper. Each exchange serves any number of tables."""

from __future__ import annotations

import contextlib
import enum
import weakref
from collections.abc import Iterator, Mapping
from typing import NamedTuple

import numpy as np
import torch
from numpy.typing import ArrayLike

from gradquorum.core.engine import get_engine
from gradquorum.core.engine.dense_adam import Floats
from gradquorum.core.engine.records import IdGroups
from gradquorum.core.errors import InvalidArgumentError
from gradquorum.torch import _compat
from gradquorum.torch.sharding.channel import Announcement, Headers, Ints
from gradquorum.torch.sharding.routing import NO_IDS, Route, Router, no_rows, take
from gradquorum.torch.sharding.shard import AbstractShard
from gradquorum.torch.weights.keyed.weight import copies_of
from gradquorum.torch.weights.placeholders.table import Fetched, pick_rows

Found = dict[AbstractShard, Floats]

_UNEVEN = "a lookup inside uneven_lookups()"
_MAX_REPEATABLE = 64
"""How many lookups of each table a backward pass can repeat without an exchange."""

_readers: weakref.WeakValueDictionary[int, Reader] = weakref.WeakValueDictionary()
"""All readers of this process, by the token of their channel."""
_uneven: list[Reader] = []
"""The readers whose `uneven_lookups` is open, outermost first."""


class Request(NamedTuple):
    """The validated ids of a lookup, `[n]`, and whether a keyed table gives initial values for unknown ids."""

    ids: Ints
    initialize_missing: bool


class _Flag(enum.IntEnum):
    """What a lookup's header says about a table. Any other value is the token of the reader that a rank needs."""

    ZERO_MISSING = 0
    INITIALIZE_MISSING = 1
    FINISHED = 2
    """The rank has reached the end of `uneven_lookups`, and only serves rows."""


class Reader:
    """Gets rows from their owners, and serves this rank's rows.

    Attributes:
        averaging: the exchange of gradients that a backward pass has begun, or None.
        copies: what the program has kept of each table from when it was whole.
    """

    def __init__(self, router: Router) -> None:
        self.channel, self.shards, self._router = router.channel, router.shards, router
        self.averaging: Announcement | None = None
        self.copies = {shard: copies_of(shard.weight) for shard in self.shards}
        self._fetches: list[dict[AbstractShard, tuple[Fetched, bool]]] = []
        """For each open `fetch` block, its rows and their `initialize_missing`."""
        self._is_training = False
        """Whether gradients were enabled when the innermost `fetch` began."""
        self._repeatable: dict[AbstractShard, list[tuple[Request, IdGroups, Floats]] | None] = {}
        """The lookups that `fetch` has served. Activation checkpointing repeats them after the block has ended.

        All ranks must agree on whether a repetition is a collective. So if one lookup of a table is missing, its entry
        is None.
        """
        _readers[self.channel.token] = self

    @property
    def is_uneven(self) -> bool:
        """Whether this rank is inside `uneven_lookups`."""
        return self in _uneven

    def find(self, shard: AbstractShard, request: Request) -> tuple[IdGroups, Floats]:
        """Group the ids, and return a row for each group. This is a collective, except inside `fetch`."""
        self.copies[shard].check_unwritten(shard.name)
        if self._fetches:
            found = self._find_fetched(shard, request)
            if self._is_training and (served := self._repeatable.setdefault(shard, [])) is not None:
                served.append((request, *found))
                if len(served) > _MAX_REPEATABLE:
                    self._repeatable[shard] = None
            return found
        if _compat.is_in_backward():
            for earlier, groups, rows in self._repeatable.get(shard) or ():
                if earlier.initialize_missing == request.initialize_missing and np.array_equal(
                    earlier.ids, request.ids
                ):
                    return groups, rows
        elif self._host() is None and (torch.is_grad_enabled() or shard in self._repeatable):
            self._repeatable[shard] = None
        return self._look_up(f"a lookup in {shard.name}", {shard: request})[shard][1:]

    def _find_fetched(self, shard: AbstractShard, request: Request) -> tuple[IdGroups, Floats]:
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
        return get_engine().group_ids(NO_IDS), no_rows(shard)

    def _not_fetched(self, shard: AbstractShard, ids: Ints) -> InvalidArgumentError:
        fetched = next((block[shard][0].ids for block in reversed(self._fetches) if shard in block), NO_IDS)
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
        was_training, self._is_training = self._is_training, torch.is_grad_enabled()
        try:
            yield
        finally:
            self._fetches.pop()
            self._is_training = was_training

    def end_backward(self) -> None:
        """Drop what only the backward pass needed. This is not a collective."""
        self.averaging = None
        self._repeatable.clear()

    def forget_fetched(self, shard: AbstractShard) -> None:
        """Drop the fetched rows of a table that is about to change, and expire its copies. This is not a collective."""
        self.drop_rows(shard)
        self.copies[shard].expire(shard.name)

    def drop_rows(self, shard: AbstractShard) -> None:
        """Drop the fetched rows of a table. This is not a collective."""
        for block in self._fetches:
            block.pop(shard, None)
        self._repeatable.pop(shard, None)

    @contextlib.contextmanager
    def uneven_lookups(self) -> Iterator[None]:
        """Let any lookups pair with each other in the block, and then serve rows until all ranks have left it."""
        is_outermost = self._host() is None
        self.channel.has_disagreed = False
        _uneven.append(self)
        try:
            yield
        finally:
            _uneven.pop()
            # Serve after an error too, unless it shows that the other ranks are not in the block.
            is_finished = not is_outermost or self.channel.has_disagreed or bool(self.channel.why_closed)
            while not is_finished:
                is_finished, _ = self.uneven_round(self, self.no_route(), _Flag.FINISHED)

    def _host(self) -> Reader | None:
        """Return the reader whose `uneven_lookups` covers this one. A block covers all wrappers of the same ranks."""
        return next((one for one in _uneven if one.channel.ranks == self.channel.ranks), None)

    def uneven_round(self, wanted: Reader, route: Route, flags: ArrayLike) -> tuple[bool, Found]:
        """Serve one lookup of each rank, in any wrapper. Return whether all ranks have finished, and our rows."""
        if wanted is self:
            headers, found = self.exchange(_UNEVEN, route, flags)
        else:
            headers, found = self.exchange(_UNEVEN, self.no_route(), wanted.channel.token)
        for token in sorted(set(headers.flags[:, 0].tolist()) - set(_Flag)):
            other = _readers[token]
            if other is wanted:
                _, found = other.exchange(_UNEVEN, route, flags)
            else:
                other.exchange(_UNEVEN, other.no_route(), _Flag.FINISHED)
        return bool((headers.flags == _Flag.FINISHED).all()), found

    def no_route(self) -> Route:
        """Return the route of a rank that needs no rows."""
        return self._router.route([NO_IDS] * len(self.shards))

    def exchange(self, operation: str, route: Route, flags: ArrayLike) -> tuple[Headers, Found]:
        """Run the collectives of one lookup."""
        during = self.averaging if _compat.is_in_backward() else None
        announcement = self.channel.begin(operation, route.counts, flags, during=during)
        return self.channel.finish(announcement, lambda headers: (headers, self._serve(route, headers)))

    def _look_up(self, operation: str, requests: Mapping[AbstractShard, Request]) -> dict[AbstractShard, Fetched]:
        # DDP would raise in its next forward pass, but `fetch` comes first, and the other ranks may be in its reducer.
        if self.averaging is not None and not _compat.is_in_backward():
            raise RuntimeError(
                f"Expected to have finished reduction before {operation}, but some parameters still lack a gradient. "
                "Pass find_unused_parameters=True to DistributedDataParallel"
            )
        for shard in requests:
            shard.check_initialized(operation)
        groups = {shard: get_engine().group_ids(request.ids) for shard, request in requests.items()}
        route = self._router.route([groups[shard].distinct if shard in groups else NO_IDS for shard in self.shards])
        flags = [shard in requests and requests[shard].initialize_missing for shard in self.shards]
        sent_before = self.channel.sent_bytes
        if host := self._host():
            _, rows = host.uneven_round(self, route, flags)
        else:
            _, rows = self.exchange(operation, route, flags)
        if not torch.is_grad_enabled():  # The report gives the traffic of training.
            self.channel.sent_bytes = sent_before
        return {
            shard: Fetched(request.ids, groups[shard], rows.get(shard, no_rows(shard)))
            for shard, request in requests.items()
        }

    def _serve(self, route: Route, headers: Headers) -> Found:
        """Send our ids to their owners, answer the ids that we get, and return the rows of our ids."""
        self._router.check_counts(headers.counts)
        # A rank that has nothing to send or receive must still take part.
        tables = np.flatnonzero((route.counts + headers.counts).any(0)).tolist() or [0]
        ours, theirs = route.counts[:, tables], headers.counts[:, tables]
        initialize_missing = headers.flags == _Flag.INITIALIZE_MISSING
        asked = self.channel.all_to_all([route.local_ids[index] for index in tables], ours, theirs)
        answers = []
        for index, ids in zip(tables, asked, strict=True):
            shard = self.shards[index]
            self._router.check_ids(shard, ids, headers.counts[:, index])
            answers.append(shard.read(ids, headers.counts[:, index], initialize_missing[:, index]))
        found = {}
        for index, rows in zip(tables, self.channel.all_to_all(answers, theirs, ours), strict=True):
            places = np.empty_like(route.orders[index])
            places[route.orders[index]] = np.arange(len(places))
            found[self.shards[index]] = take(rows, places)
        return found
