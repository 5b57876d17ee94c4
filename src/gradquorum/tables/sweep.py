"""A *sweep*: an incremental rebuild of a keyed table's hash index, while the table stays in use.

A sweep grows the index, or frees the entries and slots of evicted ids. Lookups treat an evicted id as absent even
before a sweep.
"""

from __future__ import annotations

import numpy as np
from numpy.typing import NDArray

from gradquorum.core.engine.interface import AbstractEngine
from gradquorum.core.engine.keys import ID, LAST, PLACE
from gradquorum.core.errors import ResourceExhaustedError
from gradquorum.core.system.growing import GrowingFile

Ints = NDArray[np.int64]

PIECE = 1 << 15
"""The number of entries that one `Sweep.advance` call moves to the new index. Cheaper work uses larger pieces."""
_MAX_CELLS = 1 << 32


def num_cells_for(num_ids: int) -> int:
    """Return an index size with a load factor of at most 2/3, which leaves room for more ids before the next sweep."""
    num_cells = 1 << max((num_ids * 3 // 2).bit_length(), 4)
    if num_cells > _MAX_CELLS:
        raise ResourceExhaustedError(f"a keyed table has no room for {num_ids} ids on one shard; use more shards")
    return num_cells


def is_overfull(num_cells: int, num_ids: int) -> bool:
    """Return whether `num_ids` ids would fill more than three quarters of the index."""
    return 4 * num_ids > 3 * num_cells


class Sweep:
    """One rebuild of the index.

    It has three phases: count the live ids, clear a new array of cells, and move the live ids into that array. An id is
    live if it has been neither removed nor evicted.

    Readers do not see the new cells until `KeyIndex` switches to them. A sweep can be abandoned at any time, and must
    be abandoned after it raises `ResourceExhaustedError` or `MemoryError`.

    Attributes:
        cells: the cells of the new index.
        has_entry: for each entry that existed when the move phase started, whether the new index uses it.
        has_slot: for each slot that existed when the move phase started, whether the new index uses it.
    """

    def __init__(self, file: GrowingFile, region: int, engine: AbstractEngine, salt: int, room: int) -> None:
        """Start a new index in the unused `region` of `file`, with capacity for the live ids plus `room` more.

        `salt` seeds the hash function.
        """
        self._file, self._region, self._engine, self._salt = file, region, engine, salt
        self.cells = np.empty(0, np.int64)
        self.has_entry = self.has_slot = np.empty(0, bool)
        self._num_expected = room
        self._num_counted = self._num_cleared = self._num_moved = self._num_kept = 0
        self._end: int | None = None
        """The number of entries that the sweep knows of, including any new ones. None before the move phase."""

    def advance(self, entries: Ints, num_slots: int, oldest: int) -> bool:
        """Do one piece of the work, and return whether the sweep is finished.

        `num_slots` is the table's current number of slots. Ids last updated before the time `oldest` are evicted.
        """
        if not len(self.cells):
            self._count(entries, oldest)
        elif self._num_cleared < len(self.cells):
            self._clear()
        elif self._end is None:
            self.has_entry = np.zeros(len(entries), bool)
            self.has_slot = np.zeros(num_slots, bool)
            self.has_slot[0] = True  # Slot 0 is reserved, because a place of 0 means removed.
            self._end = len(entries)
        else:
            self._move(entries[: len(self.has_entry)], oldest)
            return self._num_moved == len(self.has_entry)
        return False

    def _count(self, entries: Ints, oldest: int) -> None:
        piece = entries[self._num_counted :][: 8 * PIECE]
        self._num_expected += int(np.count_nonzero(_is_live(piece, oldest)))
        self._num_counted += len(piece)
        if self._num_counted == len(entries):
            self.cells = self._file.array(self._region, np.int64, (), num_cells_for(self._num_expected))

    def _clear(self) -> None:
        end = min(self._num_cleared + 4 * PIECE, len(self.cells))
        self._file.reserve(self._region, np.int64, (), end)[self._num_cleared :] = 0
        self._num_cleared = end

    def _move(self, entries: Ints, oldest: int) -> None:
        piece = entries[self._num_moved :][:PIECE]
        is_live = _is_live(piece, oldest)
        piece[:, PLACE][~is_live] = 0  # Remove evicted ids, because other ids will reuse their slots.
        at = np.flatnonzero(is_live)
        self.keep(piece[:, ID][at], at + self._num_moved, piece[:, PLACE][at])
        self._num_moved += len(piece)

    def keep(self, ids: Ints, numbers: Ints, places: Ints) -> None:
        """Add ids to the new index, given their entry `numbers` and their `places`.

        Call this for every entry that is written during the sweep, because the sweep may already be past that entry.
        """
        if self._end is None:
            return
        is_old = numbers < len(self.has_entry)
        old = numbers[is_old]
        lacks_cell = numbers >= self._end
        lacks_cell[is_old] = ~self.has_entry[old]
        self._num_kept += int(np.count_nonzero(lacks_cell))
        if is_overfull(len(self.cells), self._num_kept):
            raise ResourceExhaustedError("too many ids were added to a keyed table while its index was being rebuilt")
        self._engine.add_keys(self.cells, self._salt, ids[lacks_cell], numbers[lacks_cell])
        self.has_entry[old] = True
        self.has_slot[places[(places > 0) & (places < len(self.has_slot))]] = True
        self._end = max(self._end, int(numbers.max(initial=-1)) + 1)


def _is_live(entries: Ints, oldest: int) -> NDArray[np.bool_]:
    """Return for each entry whether its id is not removed, and was last updated at the time `oldest` or later."""
    is_live: NDArray[np.bool_] = (entries[:, LAST] >= oldest) & (entries[:, PLACE] != 0)
    return is_live
