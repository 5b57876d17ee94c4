"""Which ids a keyed table knows, how old they are, and where their rows lie. One thread writes; anybody reads.

Nothing that a reader can reach is ever moved or used again in place. To grow or to forget, the writer builds another
index and publishes it by raising `version`; only then does it hand entries and slots out again. So a reader is right if
`version` is the same after its read as before, and a reader that is killed holds nothing up.
"""

from __future__ import annotations

import secrets
from collections.abc import Iterator

import numpy as np
from numpy.typing import NDArray

from gradquorum.core.engine.interface import AbstractEngine
from gradquorum.core.engine.keys import ID, LAST, PLACE
from gradquorum.core.errors import ResourceExhaustedError
from gradquorum.core.system.growing import GrowingFile
from gradquorum.tables.share import slices

Ints = NDArray[np.int64]

_VERSION, _SALT, _NUM_ENTRIES, _NUM_SLOTS, NUM_WORDS = range(5)
"""The file's words that are ours. The version's lowest byte is the binary logarithm of the number of cells."""
_ENTRIES, NUM_REGIONS = 2, 3
"""The file's regions that are ours. The first two take turns to hold the cells."""
_MAX_CELLS = 1 << 32
_AT_ONCE = 1 << 16
_SWEEP_GROWTH, _SWEEP_FROM = 1.15, 1024
"""A table that forgets is swept when it has grown so much since the last sweep, and by at least so many ids."""


class _Numbers:
    """Hands out the numbers of entries or of slots: freed ones first, then new ones, which a word counts."""

    def __init__(self, words: Ints, word: int) -> None:
        self._words, self._word = words, word
        self.free = np.empty(0, np.uint32)

    @property
    def end(self) -> int:
        return int(self._words[self._word])

    @property
    def num_used(self) -> int:
        return self.end - len(self.free)

    def end_after(self, count: int) -> int:
        return self.end + max(count - len(self.free), 0)

    def take(self, count: int) -> Ints:
        numbers = np.concatenate([self.free[:count], np.arange(self.end, end := self.end_after(count))])
        self.free, self._words[self._word] = self.free[count:], end
        return numbers

    def reset(self, end: int, free: NDArray[np.uint32]) -> None:
        self._words[self._word], self.free = end, free


class KeyIndex:
    """An *entry* holds an id, the clock of its last update, and its *place*: the slot of its row, or minus its count.

    A place of 0 means that the id is absent. Slot 0 is nobody's, and its row stays zeros. In all methods `oldest` is
    the least clock of a last update at which an id is still there.
    """

    def __init__(self, file: GrowingFile, engine: AbstractEngine, *, is_new: bool) -> None:
        self._file, self._words, self._engine = file, file.words, engine
        self._entries, self.slots = _Numbers(file.words, _NUM_ENTRIES), _Numbers(file.words, _NUM_SLOTS)
        self._swept_at = 0, 0
        """The entries and slots that the last sweep has left."""
        self._oldest = 0
        """That of the last `reserve`. Ids expire only when it changes, and only once it is above 0."""
        if is_new:
            self._words[_SALT] = secrets.randbits(63)
            self.clear(0)

    @property
    def version(self) -> int:
        """What changes before any entry or slot is used again. Reads before and after this one stay on their side."""
        self._engine.fence()
        version = int(self._words[_VERSION])
        self._engine.fence()
        return version

    def _cells(self, version: int) -> Ints:
        return self._file.array(version >> 8 & 1, np.int64, (), 1 << (version & 255))

    def _table(self) -> Ints:
        return self._file.array(_ENTRIES, np.int64, (3,), self._entries.end)

    def find(self, ids: Ints, oldest: int) -> tuple[Ints, Ints]:
        """Return the number of each id's entry, or -1; and its place, or 0 if it is absent."""
        cells = self._cells(int(self._words[_VERSION]))
        return self._engine.find_keys(cells, int(self._words[_SALT]), self._table(), ids, oldest)

    def scan(self, oldest: int, at_once: int = _AT_ONCE) -> Iterator[tuple[Ints, Ints, Ints, Ints]]:
        """Yield numbers, ids, last updates and places of all entries that are there, some at a time."""
        table = self._table()
        for part in slices(len(table), at_once):
            last = table[part, LAST].copy()
            self._engine.fence()
            places = table[part, PLACE].copy()
            at = np.flatnonzero((last >= oldest) & (places != 0))
            yield at + part.start, table[part, ID][at], last[at], places[at]

    # The writer

    def reserve(self, count: int, oldest: int) -> None:
        """Make room for so many more ids. Until the clock moves, further calls for parts of them need no memory.

        Raises:
            ResourceExhaustedError: there is none. Nothing has changed that anybody could see.
        """
        is_full = 4 * (self._entries.num_used + count) > 3 << (self.version & 255)
        grown = zip((self._entries, self.slots), self._swept_at, strict=True)
        has_grown = any(one.num_used > _SWEEP_GROWTH * had + _SWEEP_FROM for one, had in grown)
        if is_full or (has_grown and 0 < oldest != self._oldest):
            self._sweep(count, oldest)
        self._oldest = oldest
        self._file.reserve(_ENTRIES, np.int64, (3,), self._entries.end_after(count))

    def put(self, ids: Ints, numbers: Ints, places: Ints, last: Ints | int) -> None:
        """Set place and last update of distinct ids, given their `numbers` from `find`. Write their rows first."""
        new = np.flatnonzero(numbers < 0)
        numbers[new] = self._entries.take(len(new))
        table = self._table()
        table[numbers[new], ID] = ids[new]
        self._engine.fence()
        table[numbers, PLACE] = places
        self._engine.fence()  # a reader that finds an id young again must not find the row that it had before
        table[numbers, LAST] = last
        self._engine.add_keys(self._cells(self.version), int(self._words[_SALT]), ids[new], numbers[new])

    def remove(self, numbers: Ints, slots: Ints) -> None:
        """Make the ids of some entries absent, and free their slots. The next sweep frees the entries."""
        free = np.concatenate([self.slots.free, slots.astype(np.uint32)])
        self._table()[numbers, PLACE] = 0
        self._engine.fence()
        self._words[_VERSION] += 2 << 8  # Two turns later, the cells are in the same region.
        self._engine.fence()
        self.slots.free = free

    def reserve_anew(self, count: int) -> tuple[int, Ints]:
        """Return the next version and its empty cells, with room for so many ids in all."""
        bits = max((count * 3 // 2).bit_length(), 4)  # at most two thirds full, so that some ids fit before the next
        if 1 << bits > _MAX_CELLS:
            raise ResourceExhaustedError(f"a keyed table has no room for {count} ids on one shard; take more shards")
        version = ((self.version >> 8) + 1) << 8 | bits
        self._file.reserve(_ENTRIES, np.int64, (3,), count)
        cells = self._file.reserve(version >> 8 & 1, np.int64, (), 1 << bits)
        cells.fill(0)  # a sweep may have failed half way
        return version, cells

    def _sweep(self, count: int, oldest: int) -> None:
        """Build an index of the ids that are there, with room for so many more, and free the entries of all others."""
        num_live = sum(len(numbers) for numbers, *_ in self.scan(oldest))
        version, cells = self.reserve_anew(num_live + count)
        is_free, is_free_slot = np.ones(self._entries.end, bool), np.ones(self.slots.end, bool)
        is_free_slot[0] = False
        for numbers, ids, _, places in self.scan(oldest):
            self._engine.add_keys(cells, int(self._words[_SALT]), ids, numbers)
            is_free[numbers] = is_free_slot[np.maximum(places, 0)] = False
        free, free_slots = np.flatnonzero(is_free).astype(np.uint32), np.flatnonzero(is_free_slot).astype(np.uint32)
        self._table()[free, PLACE] = 0
        self._publish(version)
        self._entries.free, self.slots.free = free, free_slots
        self._swept_at = self._entries.num_used, self.slots.num_used

    def clear(self, count: int) -> None:
        """Forget all ids, and make room for so many."""
        version, _ = self.reserve_anew(count)
        self._table()[:, PLACE] = 0
        self._entries.reset(0, np.empty(0, np.uint32))
        self.slots.reset(1, np.empty(0, np.uint32))
        self._swept_at = count, count
        self._publish(version)

    def _publish(self, version: int) -> None:
        self._engine.fence()
        self._words[_VERSION] = version
        self._engine.fence()
        self._file.release(~version >> 8 & 1)
