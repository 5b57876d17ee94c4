"""Gets the rows that a worker's next batches will probably need, in one call to each shard."""

from __future__ import annotations

import contextlib
from collections.abc import Iterator, Mapping, Sequence
from typing import Any, NamedTuple

import numpy as np
from numpy.typing import NDArray

from gradquorum.core.engine import get_engine
from gradquorum.core.engine.records import IdGroups
from gradquorum.torch.pool.ray.id_sources import Arrays, Ids, IdSource, arrays_in, find_sources
from gradquorum.torch.weights.sharded import ShardedWeight
from gradquorum.torch.weights.table import pick_rows


class _Guess(NamedTuple):
    """The ids that one call of an embedding is expected to have."""

    ids: Ids
    groups: IdGroups
    places: Ids
    """Where the distinct ids are among the fetched rows."""


class _Fetched(NamedTuple):
    distinct: Ids
    rows: NDArray[Any]
    guesses: list[_Guess]


class Lookahead:
    """Learns from a batch where the ids of each table are, and fetches their rows ahead of later batches.

    Rows are handed out only by id, so a wrong guess costs time and changes no result. Misses make it learn again, but
    ever more rarely: ids that `loss_of` draws or hashes are in no batch.
    """

    def __init__(self, weights: Mapping[str, ShardedWeight]) -> None:
        """Serve the weights of a worker's model, which are given by member."""
        self._weights = weights
        self._sources: dict[str, list[IdSource]] = {}
        self._fetched: dict[str, _Fetched] = {}
        self._calls: list[tuple[str, Ids]] = []
        """The lookups of the present batch."""
        self._missed: set[str] = set()
        """The tables of which the present batch needed other rows."""
        self._num_misses = 0
        """The number of batches that have missed rows."""
        for weight in weights.values():
            weight.find_ahead = self._find

    @contextlib.contextmanager
    def serving(self, batches: Sequence[object]) -> Iterator[None]:
        """Surround the first of some batches of one step. Unless rows are here already, fetch those of them all."""
        if not self._fetched and any(self._sources.values()):
            self._fetch([arrays_in(batch) for batch in batches])
        before = None
        if self._weights and (self._num_misses + 1).bit_count() == 1:
            # The arrays are copied, because `loss_of` may write to them.
            before = {path: array.copy() for path, array in arrays_in(batches[0]).items()}
        self._calls = []
        self._missed = set()
        yield
        if self._missed:
            self._num_misses += 1
            if before is not None:
                self._learn(before)

    def forget_rows(self) -> None:
        """Drop the fetched rows, which the next update outdates."""
        self._fetched = {}

    def _learn(self, arrays: Arrays) -> None:
        for member in self._missed:
            self._sources[member] = []
        for member, ids in self._calls:
            if member in self._missed:
                self._sources[member] += find_sources(arrays, ids)

    def _fetch(self, batches: list[Arrays]) -> None:
        wanted = {}
        guesses = {}
        for member, sources in self._sources.items():
            if each := [self._valid(member, source.read(arrays)) for arrays in batches for source in sources]:
                wanted[member], guesses[member] = _join(each)
        with next(iter(self._weights.values())).current() as params:
            rows = params.lookup(wanted)
        self._fetched = {member: _Fetched(ids, rows[member], guesses[member]) for member, ids in wanted.items()}

    def _valid(self, member: str, ids: Ids) -> Ids:
        """Leave out ids that the table lacks. They are an error only if the embedding is called with them."""
        table = self._weights[member].table
        if table.is_keyed:
            return ids
        valid: Ids = ids[ids.view(np.uint64) < table.shape[0]]
        return valid

    def _find(self, member: str, ids: Ids) -> tuple[IdGroups, NDArray[Any] | None]:
        """Return ids grouped, and copies of their distinct rows if all have been fetched."""
        self._calls.append((member, ids))
        fetched = self._fetched.get(member)
        if fetched is not None:
            for guess in fetched.guesses:
                if np.array_equal(ids, guess.ids):
                    return guess.groups, fetched.rows.take(guess.places, axis=0)
        groups = get_engine().group_ids(ids)
        if fetched is not None and (rows := pick_rows(fetched.distinct, fetched.rows, groups.distinct)) is not None:
            return groups, rows
        self._missed.add(member)
        return groups, None


def _join(each: list[Ids]) -> tuple[Ids, list[_Guess]]:
    """Return the distinct ids of several calls, and a guess for each call."""
    groups = [get_engine().group_ids(ids) for ids in each]
    union = get_engine().group_ids(np.concatenate([one.distinct for one in groups]))
    places = np.split(union.places, np.cumsum([len(one.distinct) for one in groups[:-1]], dtype=np.int64))
    return union.distinct, list(map(_Guess, each, groups, places))
