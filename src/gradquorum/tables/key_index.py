"""The hash index of a keyed table, which finds the row of each id. It has one writer and lock-free readers.

The index lives in shared memory, in a `GrowingFile`. Its arrays never move. Before the writer reuses an entry or a
slot, it increases `KeyIndex.version`. A read is therefore valid if the version is the same before and after the read.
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
from gradquorum.tables.sweep import PIECE, Sweep, is_overfull, num_cells_for

Ints = NDArray[np.int64]

_VERSION, _SALT, _NUM_ENTRIES, _NUM_SLOTS, NUM_WORDS = range(5)
"""The header words that the index uses. `_SALT` seeds the hash function.

The lowest byte of `_VERSION` is log2 of the number of cells. The higher bytes are a counter. The current cells are in
region 0 if the counter is even, and in region 1 if it is odd.
"""
_ENTRIES, NUM_REGIONS = 2, 3
"""The regions that the index uses. Regions 0 and 1 hold cells: readers use one while a sweep fills the other."""
_AT_ONCE = 1 << 16
_SWEEP_GROWTH, _SWEEP_FROM = 1.15, 1024
"""With eviction, a sweep starts once the size exceeds ``_SWEEP_GROWTH * size_after_last_sweep + _SWEEP_FROM``.

The size is the number of entries in use, or the number of slots in use.
"""
_LARGE = 1 << 18
"""An index with more entries than this is swept incrementally, so that no single update is slow."""
_NEARLY_FULL = 0.68
"""The load factor at which a large index starts a sweep."""
_PACE = 20
"""The number of entries to sweep for each new id.

Before a sweep moves its n entries, it counts the ids and clears the new cells. This preparation takes no longer than
the move. So at most 2n / `_PACE` new ids arrive during the sweep, or 10% of n. They still fit into the old cells.
"""
_FREED_BYTES = 1 << 22
"""After a sweep, each update returns this many bytes of the old cells to the system."""


class _NumberAllocator:
    """An allocator of entry or slot numbers. It reuses freed numbers first, and counts new ones in a header word."""

    def __init__(self, words: Ints, word: int) -> None:
        self._words, self._word = words, word
        self.free = np.empty(0, np.uint32)

    @property
    def end(self) -> int:
        """One more than the highest number allocated so far."""
        return int(self._words[self._word])

    @property
    def num_used(self) -> int:
        return self.end - len(self.free)

    def end_after(self, count: int) -> int:
        """Return the value that `end` will have after `count` more numbers are allocated."""
        return self.end + max(count - len(self.free), 0)

    def take(self, count: int) -> Ints:
        numbers = np.concatenate([self.free[:count], np.arange(self.end, end := self.end_after(count), dtype=np.int64)])
        self.free, self._words[self._word] = self.free[count:], end
        return numbers

    def reset(self, end: int, free: NDArray[np.uint32]) -> None:
        self._words[self._word], self.free = end, free


class KeyIndex:
    """A hash index in which each entry holds an id, the time of the id's last update, and the id's *place*.

    Time is counted in updates of the table. An id gets a row only after it has appeared in enough updates.

    * A positive place is the slot of the id's row.
    * A place of -n means that the id has appeared in n updates, and has no row yet.
    * A place of 0 means that the id is absent. Slot 0 is therefore reserved, and its row stays zero.

    In all methods, `oldest` is the eviction threshold: an id whose last update is before `oldest` counts as absent.
    """

    def __init__(self, file: GrowingFile, engine: AbstractEngine, *, is_new: bool) -> None:
        self._file, self._words, self._engine = file, file.words, engine
        self._entries, self.slots = _NumberAllocator(file.words, _NUM_ENTRIES), _NumberAllocator(file.words, _NUM_SLOTS)
        self._swept_at = 0, 0
        """The numbers of entries and slots in use after the last sweep."""
        self._sweep: Sweep | None = None
        """The sweep in progress, if any."""
        if is_new:
            self._words[_SALT] = secrets.randbits(63)
            self.clear(0)

    @property
    def version(self) -> int:
        """The `_VERSION` word, which changes before any entry or slot is reused. Reading it is a memory fence."""
        self._engine.fence()
        version = int(self._words[_VERSION])
        self._engine.fence()
        return version

    def _cells(self, version: int) -> Ints:
        return self._file.array(version >> 8 & 1, np.int64, (), 1 << (version & 255))

    def _entry_array(self) -> Ints:
        """Return the entries, `[n, 3]`, with the columns `ID`, `LAST` and `PLACE`."""
        return self._file.array(_ENTRIES, np.int64, (3,), self._entries.end)

    def find(self, ids: Ints, oldest: int) -> tuple[Ints, Ints]:
        """Return each id's entry number (-1 if it has none) and place (0 if it is absent)."""
        cells = self._cells(int(self._words[_VERSION]))
        return self._engine.find_keys(cells, int(self._words[_SALT]), self._entry_array(), ids, oldest)

    def pieces(self, at_once: int = _AT_ONCE) -> Iterator[slice]:
        """Split the entries into slices for `scan`."""
        return slices(self._entries.end, at_once)

    def scan(self, piece: slice, oldest: int) -> tuple[Ints, Ints, Ints]:
        """Return the ids, last updates and places of the entries in a slice. Absent ids are skipped."""
        entries = self._entry_array()[piece]
        last = entries[:, LAST].copy()
        self._engine.fence()
        places = entries[:, PLACE].copy()
        at = np.flatnonzero((last >= oldest) & (places != 0))
        return entries[:, ID][at], last[at], places[at]

    # Writing

    @property
    def _num_cells(self) -> int:
        return 1 << (int(self._words[_VERSION]) & 255)

    @property
    def _spare_region(self) -> int:
        return ~int(self._words[_VERSION]) >> 8 & 1

    def room(self) -> int:
        """Return the number of ids that can be added before `reserve` has to allocate."""
        num_entries = min(3 * self._num_cells // 4, self._file.capacity(_ENTRIES))
        return num_entries - self._entries.num_used

    def reserve(self, count: int, oldest: int) -> None:
        """Make room for `count` more ids. Reservations do not add up, so repeating the call allocates nothing.

        Raises:
            ResourceExhaustedError: memory ran out. Nothing visible has changed.
        """
        if is_overfull(self._num_cells, self._entries.num_used + count):
            self._sweep_fully(count, oldest)
        self._file.reserve(_ENTRIES, np.int64, (3,), self._entries.end_after(count))

    def put(self, ids: Ints, numbers: Ints, places: Ints, last: Ints | int) -> None:
        """Set the place and last update of unique ids, given their entry `numbers` from `find`.

        The caller must write the rows first, because readers can find the ids as soon as this runs.
        """
        new = np.flatnonzero(numbers < 0)
        numbers[new] = self._entries.take(len(new))
        table = self._entry_array()
        table[:, ID][numbers[new]] = ids[new]
        self._engine.fence()
        table[:, PLACE][numbers] = places
        # A new `LAST` makes an evicted id visible again. Write it after `PLACE`, so that no reader gets the old row.
        self._engine.fence()
        table[:, LAST][numbers] = last
        self._engine.add_keys(self._cells(self.version), int(self._words[_SALT]), ids[new], numbers[new])
        if self._sweep is not None:
            try:
                self._sweep.keep(ids, numbers, places)
            except (MemoryError, ResourceExhaustedError):
                self._sweep = None

    def remove(self, numbers: Ints, slots: Ints) -> None:
        """Mark entries as absent and free their slots. The next sweep frees the entries themselves."""
        free = np.concatenate([self.slots.free, slots.astype(np.uint32)])
        self._entry_array()[numbers, PLACE] = 0
        self._engine.fence()
        self._words[_VERSION] += 2 << 8  # Add 2 to the counter, so that its parity selects the same region.
        self._engine.fence()
        self.slots.free = free

    def reserve_for_clear(self, count: int) -> Ints:
        """Reserve the memory that ``clear(count)`` needs. Return the new, empty cells, which readers do not use yet."""
        self._sweep = None
        num_cells = num_cells_for(count)
        self._file.reserve(_ENTRIES, np.int64, (3,), count)
        cells = self._file.reserve(self._spare_region, np.int64, (), num_cells)
        cells.fill(0)
        return cells

    def clear(self, count: int) -> None:
        """Remove all ids, and make room for `count` new ones."""
        cells = self.reserve_for_clear(count)
        self._entry_array()[:, PLACE] = 0
        self._entries.reset(0, np.empty(0, np.uint32))
        self.slots.reset(1, np.empty(0, np.uint32))
        self._swept_at = count, count
        self._publish(cells)
        self._file.release(self._spare_region)

    # Sweeping

    def tidy(self, count: int, num_arrived: int, oldest: int) -> None:
        """Start or continue a sweep if necessary. Call this after each update. It never raises.

        The update contained `count` ids, of which `num_arrived` had no row before.
        """
        try:
            if self._sweep is None and self._is_sweep_due(count, oldest):
                if self._entries.end > _LARGE:
                    self._sweep = self._new_sweep(count + 2 * self._entries.end // _PACE)
                else:
                    self._sweep_fully(count, oldest)
            if self._sweep is None:
                self._file.shrink(self._spare_region, _FREED_BYTES)
                return
            for _ in range(1 + _PACE * num_arrived // PIECE):
                if self._advance(self._sweep, oldest):
                    break
        except (MemoryError, ResourceExhaustedError):  # `reserve` raises later if the index fills up.
            self._sweep = None

    def _is_sweep_due(self, count: int, oldest: int) -> bool:
        if self._entries.end > _LARGE and self._entries.num_used + count > _NEARLY_FULL * self._num_cells:
            return True
        grown = zip((self._entries, self.slots), self._swept_at, strict=True)
        return oldest > 0 and any(one.num_used > _SWEEP_GROWTH * had + _SWEEP_FROM for one, had in grown)

    def _new_sweep(self, room: int) -> Sweep:
        return Sweep(self._file, self._spare_region, self._engine, int(self._words[_SALT]), room)

    def _sweep_fully(self, room: int, oldest: int) -> None:
        self._sweep = None
        sweep = self._new_sweep(room)
        while not self._advance(sweep, oldest):
            pass
        self._file.release(self._spare_region)

    def _advance(self, sweep: Sweep, oldest: int) -> bool:
        """Advance a sweep. If it finishes, switch to the new cells, free the unused entries, and return True."""
        if not sweep.advance(self._entry_array(), self.slots.end, oldest):
            return False
        free = [np.flatnonzero(~is_kept).astype(np.uint32) for is_kept in (sweep.has_entry, sweep.has_slot)]
        self._publish(sweep.cells)
        self._entries.free, self.slots.free = free
        self._swept_at = self._entries.num_used, self.slots.num_used
        self._sweep = None
        return True

    def _publish(self, cells: Ints) -> None:
        """Switch readers to the new cells, by storing the next version together with the cells' size."""
        self._words[_VERSION] = ((self.version >> 8) + 1) << 8 | len(cells).bit_length() - 1
        self._engine.fence()
