"""Prefetches the embedding rows that a worker process on Ray will probably need for its next batches.

Without prefetching, every embedding lookup calls the shards. With it, one call to each shard serves several batches.
"""

from __future__ import annotations

import contextlib
from collections.abc import Iterator, Mapping, Sequence
from typing import Any, NamedTuple

import numpy as np
from numpy.typing import NDArray

from gradquorum.core.engine import get_engine
from gradquorum.core.engine.records import IdGroups
from gradquorum.torch.weights.placeholders.table import pick_rows
from gradquorum.torch.workers.pool.ray.id_sources import Arrays, Ids, IdSource, arrays_in, find_sources
from gradquorum.torch.workers.pool.ray.weight import RayTable


class _Guess(NamedTuple):
    """The predicted ids of one embedding lookup."""

    ids: Ids
    groups: IdGroups
    """The distinct ids, and the position of each id among them."""
    places: Ids
    """The positions of the distinct ids among the fetched rows."""


class _Fetched(NamedTuple):
    """The prefetched rows of one table, their sorted distinct ids, and the lookups that they were fetched for."""

    distinct: Ids
    rows: NDArray[Any]
    guesses: list[_Guess]


class Lookahead:
    """Learns where each table's ids are in a batch, and prefetches the rows for later batches.

    Rows are always matched by id, so a wrong prediction costs time but never changes a result. After a miss, the
    sources are learned again. Some models always miss, because their loss function samples or hashes ids, and those
    ids appear nowhere in the batch. So relearning backs off exponentially.
    """

    def __init__(self, weights: Mapping[str, RayTable]) -> None:
        """Intercept the lookups in a model's tables. `weights` maps each table's name to its weight."""
        self._weights = weights
        self._sources: dict[str, list[IdSource]] = {}
        self._fetched: dict[str, _Fetched] = {}
        self._calls: list[tuple[str, Ids]] = []
        """The table name and the ids of each lookup in the current batch."""
        self._missed: set[str] = set()
        """The tables for which the current batch needed rows that were not prefetched."""
        self._num_misses = 0
        """The number of batches that needed rows that were not prefetched."""
        for weight in weights.values():
            weight.find_ahead = self._find

    @contextlib.contextmanager
    def serving(self, batches: Sequence[object]) -> Iterator[None]:
        """Return a context manager within which the worker computes the gradient of `batches[0]`.

        If no rows are cached, entering the context prefetches the rows of all `batches`.
        """
        if not self._fetched and any(self._sources.values()):
            self._fetch([arrays_in(batch) for batch in batches])
        before = None
        if self._weights and (self._num_misses + 1).bit_count() == 1:
            # Sources are learned only at the 1st, 2nd, 4th, 8th, ... batch with a miss. Learning needs a copy of the
            # batch, because the user's loss function may write to the batch.
            before = {path: array.copy() for path, array in arrays_in(batches[0]).items()}
        self._calls = []
        self._missed = set()
        yield
        if self._missed:
            self._num_misses += 1
            if before is not None:
                self._learn(before)

    def forget_rows(self) -> None:
        """Drop the prefetched rows, because the next update of the tables invalidates them."""
        self._fetched = {}

    def _learn(self, arrays: Arrays) -> None:
        """Find new sources for each table that had a miss, by searching the batch's arrays for the looked-up ids."""
        for member in self._missed:
            self._sources[member] = []
        for member, ids in self._calls:
            if member in self._missed:
                self._sources[member] += find_sources(arrays, ids)

    def _fetch(self, batches: list[Arrays]) -> None:
        """Fetch the rows that the sources predict for these batches."""
        wanted = {}
        guesses = {}
        for member, sources in self._sources.items():
            if each := [self._valid(member, source.read(arrays)) for arrays in batches for source in sources]:
                wanted[member], guesses[member] = _join(each)
        with next(iter(self._weights.values())).current() as params:
            rows = params.lookup(wanted)
        self._fetched = {member: _Fetched(ids, rows[member], guesses[member]) for member, ids in wanted.items()}

    def _valid(self, member: str, ids: Ids) -> Ids:
        """Drop out-of-range ids. They are an error only if the embedding is actually called with them."""
        table = self._weights[member].table
        if table.is_keyed:
            return ids
        valid: Ids = ids[ids.view(np.uint64) < table.shape[0]]
        return valid

    def _find(self, member: str, ids: Ids) -> tuple[IdGroups, NDArray[Any] | None]:
        """Deduplicate a lookup's ids. Also return a copy of the row of each distinct id, or None on a miss."""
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
    """Return the distinct ids of several lookups, and a `_Guess` for each lookup."""
    groups = [get_engine().group_ids(ids) for ids in each]
    union = get_engine().group_ids(np.concatenate([one.distinct for one in groups]))
    places = np.split(union.places, np.cumsum([len(one.distinct) for one in groups[:-1]], dtype=np.int64))
    return union.distinct, list(map(_Guess, each, groups, places))
