"""A keyed table with arbitrary 64-bit ids, admission and eviction.

The table's `clock` counts its updates (optimizer steps). An id is *admitted* (gets a row) once it has appeared in
`admit_after` updates. An id is evicted once it has been absent from `evict_after` consecutive updates. Admission and
eviction depend only on the id's own history, so results are bitwise identical regardless of sharding and checkpoints.

Each column is a region of one shared-memory file. The file begins with a header of int64 words. An id's entry holds
`last`, the value of `clock` just after the id was last updated.
"""

from __future__ import annotations

import contextlib
import functools
import os
from collections.abc import Callable, Iterator, Mapping
from typing import Any, NamedTuple, TypeVar

import numpy as np
from numpy.typing import NDArray

from gradquorum.core.engine.interface import IDLE_THREADS, AbstractEngine
from gradquorum.core.engine.row_updates import RowUpdate
from gradquorum.core.errors import ClosedError
from gradquorum.core.system import forks
from gradquorum.core.system.growing import GrowingFile
from gradquorum.core.system.memfd import MemoryHandle
from gradquorum.core.system.signals import HeldSignals
from gradquorum.tables import key_index
from gradquorum.tables.exports import ExportLog
from gradquorum.tables.initializers import DISTRIBUTIONS, key_of, write_initial_rows
from gradquorum.tables.key_index import Ints, KeyIndex
from gradquorum.tables.optimizers import RowOptimizer
from gradquorum.tables.settings import Keying
from gradquorum.tables.table import AbstractTable, TableLayout, as_matrix

R = TypeVar("R")

_CLOCK, _EVICT_AFTER, _DISTRIBUTION, _KEY, _ARGUMENTS = range(key_index.NUM_WORDS, key_index.NUM_WORDS + 5)
"""The header words that a reader in another process needs.

The last three describe the row initializer: its distribution, its random seed, and its arguments (two words).
"""
_NUM_WRITES = _ARGUMENTS + 2
"""The header word that counts the writes that have started."""
_NUM_CLEARS = _NUM_WRITES + 1
"""The header word that counts the calls of `clear`. The constructor makes the first, and each load makes another."""
_NEVER = -(2**63)


class KeyedRows(NamedTuple):
    """A full or incremental export of a keyed table's rows, sorted by id. The caller owns the arrays.

    You can use incremental exports to maintain a copy of the table. Store each row with its `last` value, and then
    evict the ids for which ``clock - last >= evict_after``. If you also delete the ids that are passed to the table's
    `remove`, your copy is identical to the table.

    Attributes:
        ids: the ids, int64 `[n]`.
        rows: the rows, `[n, *row]`.
        last: the value of `clock` just after each row was last written, int64 `[n]`.
        clock: the number of updates to the table so far. Pass it as `since` in the next export.
        evict_after: the table's eviction setting, or None if it never evicts.
    """

    ids: Ints
    rows: NDArray[Any]
    last: Ints
    clock: int
    evict_after: int | None


class KeyedTable(AbstractTable):
    """A keyed table. Only the creating process may write, from one thread at a time. Reads are lock-free everywhere.

    Attributes:
        handle: the handle with which another process on this machine opens the table for reading.
    """

    def __init__(
        self,
        layout: TableLayout,
        engine: AbstractEngine,
        handle: MemoryHandle | None = None,
        *,
        is_shared: bool = False,
    ) -> None:
        """Create an empty table or, given a `handle`, open an existing one for reading.

        If `is_shared` is True, a forked child sees the parent's later writes. Otherwise, the child's reads raise once
        the parent has written to the table. `DataLoader` workers behave as if `is_shared` were True.
        """
        super().__init__(layout, engine)
        self._file = GrowingFile(handle)
        self.handle, self._words, self._writer = self._file.handle, self._file.words, 0 if handle else os.getpid()
        self._index, self._widths = KeyIndex(self._file, engine, is_new=handle is None), layout.widths
        self._num_reserved_ids = 0
        """The number of ids that `reserve_for_clear` made room for. The next `clear` sizes the index for that many."""
        self._is_shared = is_shared or handle is not None
        self._num_writes = 0
        """The number of finished writes. In a forked child, it keeps its value from the time of the fork."""
        self._exports = ExportLog()
        if layout.keying is not None and handle is None:
            self.clear(layout.keying)

    @property
    def clock(self) -> int:
        """The number of updates to the table."""
        return int(self._words[_CLOCK])

    @property
    def keying(self) -> Keying:
        """The table's settings. They may be missing if the table was opened for reading, from a `handle`."""
        assert self.layout.keying is not None
        return self.layout.keying

    def _oldest(self) -> int:
        """Return the eviction threshold. An id is evicted if the `clock` at its last update is below this value."""
        evict_after = int(self._words[_EVICT_AFTER])
        return self.clock - evict_after + 1 if evict_after else _NEVER

    def _columns(self, length: int | None = None, *, reserve: bool = False) -> list[NDArray[Any]]:
        """Return the arrays of the rows and the optimizer state, indexed by slot."""
        get, length = self._file.reserve if reserve else self._file.array, length or self._index.slots.end
        dtype, widths = self.layout.spec.dtype, enumerate(self._widths.values(), key_index.NUM_REGIONS)
        return [get(region, dtype, (width,), length) for region, width in widths]

    def _draw(self, ids: Ints, rows: NDArray[Any], slots: Ints) -> None:
        """Write the initial values of `ids` to ``rows[slots]``."""
        kind, key = DISTRIBUTIONS[self._words[_DISTRIBUTION]], int(self._words[_KEY]) % 2**64
        if kind is None:
            rows[slots] = 0
        elif len(ids):
            initializer = kind(*self._words[_ARGUMENTS : _ARGUMENTS + 2].view(np.float64).tolist())
            write_initial_rows(initializer, self._engine, key, ids, rows, slots)

    # Reading

    def _unless_changed_since_fork(self, result: R) -> R:
        """Return `result`, but raise in a forked child if the table is not shared and has changed since the fork."""
        if not self._is_shared and os.getpid() != self._writer and not forks.is_loader_worker():
            self._engine.fence()
            if self._words[_NUM_WRITES] != self._num_writes:
                raise ClosedError(
                    "this forked child cannot read the keyed table, because the parent has changed it since the fork; "
                    "pass the child a state_dict() or a copy.deepcopy() made before the fork"
                )
        return result

    def _read(self, read: Callable[[], R]) -> R:
        """Run a read, and retry it if the writer may have reused a slot or an index entry in the meantime."""
        while True:
            version, result = self._index.version, read()
            if version == self._index.version:
                return self._unless_changed_since_fork(result)

    def _gather(self, places: Ints) -> NDArray[Any]:
        """Return the row for each place, with zeros for places that have no row."""
        rows = self._columns()[0]
        return self._engine.gather_rows(rows, np.clip(places, 0, len(rows) - 1), IDLE_THREADS)

    def _scan(self, oldest: int) -> Iterator[tuple[Ints, Ints, Ints]]:
        return (self._index.scan(piece, oldest) for piece in self._index.pieces())

    def __len__(self) -> int:
        return self._read(lambda: sum(int((places > 0).sum()) for _, _, places in self._scan(self._oldest())))

    def lookup(self, ids: NDArray[np.int64] | None, initialize_missing: bool = True) -> NDArray[Any]:
        assert ids is not None
        flat = ids.ravel()

        def read() -> tuple[Ints, NDArray[Any]]:
            places = self._index.find(flat, self._oldest())[1]
            return places, self._gather(places)

        places, rows = self._read(read)
        if initialize_missing and self._words[_DISTRIBUTION]:
            missing = np.flatnonzero(places <= 0)
            self._draw(flat[missing], rows, missing)
        return rows.reshape(ids.shape + self.layout.spec.shape[1:])

    def contains(self, ids: Ints) -> NDArray[np.bool_]:
        """Return whether each id has a row. The ids may have any shape."""
        _, places = self._read(lambda: self._index.find(ids.ravel(), self._oldest()))
        return (places > 0).reshape(ids.shape)

    def _sorted_entries(self, oldest: int, *, pending: bool = False) -> Ints:
        """Return the admitted ids, their `last` values and their places, as `[3, n]` sorted by id.

        If `pending` is True, return the same for the ids that are not admitted yet.
        """
        found = [np.empty((3, 0), np.int64)]
        for columns in self._scan(oldest):
            found.append(np.stack(columns)[:, (columns[2] < 0) == pending])
        each = np.concatenate(found, axis=1)
        ascending: Ints = each.take(each[0].argsort(), axis=1)
        return ascending

    def export_rows(self, since: int | None, *, with_rows: bool = True) -> KeyedRows:
        """Return the rows that were last written at ``clock >= since``. If not `with_rows`, the rows have width 0."""

        def read() -> KeyedRows:
            clock = self.clock  # Read the clock first, so that the next export includes rows updated during this one.
            ids, last, places = self._sorted_entries(max(self._oldest(), _NEVER if since is None else since))
            rows = (
                self._gather(places).reshape(len(ids), *self.layout.spec.shape[1:])
                if with_rows
                else np.empty((len(ids), 0))
            )
            return KeyedRows(ids, rows, last, clock, int(self._words[_EVICT_AFTER]) or None)

        return self._read(read)

    def export_changes(self, since: int | None, *, with_rows: bool = True) -> KeyedRows:
        """Like `export_rows`, for a user's copy of the table. Return all rows if `since` may predate a load."""
        read = functools.partial(self.export_rows, with_rows=with_rows)
        return self._exports.export(read, since, int(self._words[_NUM_CLEARS]) - 1)

    # Writing

    @contextlib.contextmanager
    def _writing(self) -> Iterator[None]:
        """Check that this process is the writer. Defer signals. Count the write, so a forked child can detect it."""
        if os.getpid() != self._writer:
            raise ClosedError(
                "a keyed table can be modified only by the process that created it; use a copy in this process"
            )
        with HeldSignals() as signals:
            signals.hold()
            self._words[_NUM_WRITES] += 1
            self._engine.fence()
            try:
                yield
            finally:
                self._num_writes += 1

    def reserve(self, count: int) -> None:
        if os.getpid() != self._writer or not self._has_room(count, count):
            with self._writing():
                self._reserve(count, count)

    def _has_room(self, num_ids: int, num_rows: int) -> bool:
        regions = range(key_index.NUM_REGIONS, key_index.NUM_REGIONS + len(self._widths))
        num_slots = min(map(self._file.capacity, regions))
        return num_ids <= self._index.room() and self._index.slots.end_after(num_rows) <= num_slots

    def _reserve(self, num_ids: int, num_rows: int) -> None:
        if self._has_room(num_ids, num_rows):
            return
        self._index.reserve(num_ids, self._oldest())
        self._columns(self._index.slots.end_after(num_rows), reserve=True)

    def _find_for_write(self, ids: Ints, num_new_ids: int, num_new_rows: int) -> tuple[Ints, Ints]:
        """Reserve memory for the new ids and rows. Return each id's entry number and place, as two arrays."""
        # Reserve before `find`. Reserving may free the entries of evicted ids, and we must not return a freed entry.
        self._reserve(num_new_ids, num_new_rows)
        return self._index.find(ids, self._oldest())

    def _admit(self, places: Ints, at: NDArray[np.intp]) -> list[NDArray[Any]]:
        """Store new slots in ``places[at]``, initialize their optimizer state, and return the columns."""
        places[at] = slots = self._index.slots.take(len(at))
        columns, optimizer = self._columns(), self.layout.optimizer
        for state in columns[1:]:
            state[slots] = optimizer.initial_state if optimizer else 0
        return columns

    def update(self, step: RowUpdate, ids: NDArray[np.int64] | None, values: NDArray[Any], threads: int | None) -> None:
        assert ids is not None
        with self._writing():
            numbers, places = self._find_for_write(ids, len(ids), len(ids))
            lacks_row = places <= 0
            places -= lacks_row  # Count this update toward the admission of the ids that have no row.
            admitted = np.flatnonzero(places <= -self.keying.admit_after)
            rows, *state = self._admit(places, admitted)
            self._draw(ids[admitted], rows, places[admitted])
            stepped = slice(None) if self.keying.admit_after == 1 else places > 0
            self._engine.update_rows(step, rows, tuple(state), places[stepped], as_matrix(values)[stepped], threads)
            self._index.put(ids, numbers, places, self.clock + 1)
            self._words[_CLOCK] += 1
            self.num_updates += 1
            self._index.tidy(len(ids), int(np.count_nonzero(lacks_row)), self._oldest())

    def assign(self, ids: NDArray[np.int64] | None, rows: NDArray[Any]) -> None:
        assert ids is not None
        distinct, from_end = np.unique(ids.ravel()[::-1], return_index=True)  # For a repeated id, the last row wins.
        rows = rows.reshape(ids.size, self._widths["rows"])[ids.size - 1 - from_end]
        self._put({"ids": distinct, "rows": rows, "last": np.full(len(distinct), self.clock, np.int64)})

    def remove(self, ids: Ints) -> None:
        """Remove ids of any shape, and zero their rows and optimizer state."""
        with self._writing():
            numbers, places = self._index.find(np.unique(ids), _NEVER)
            slots = places[places > 0]
            self._index.remove(numbers[places != 0], slots)
            for column in self._columns():
                column[slots] = 0

    def restore(self, part: Mapping[str, NDArray[Any]]) -> None:
        ours = self.layout.share.find(part["ids"])
        self._put({name: array[ours] for name, array in part.items()})

    def _put(self, part: Mapping[str, NDArray[Any]]) -> None:
        """Write the unique ids in ``part["ids"]``, with their `last` values from ``part["last"]``.

        For ids that are not admitted yet, ``part["counts"]`` holds the number of updates in which each id has appeared.

        For admitted ids, `part` holds columns instead of counts. It may omit the optimizer state. Existing ids then
        keep their state, and new ids get the initial state.
        """
        ids = np.ascontiguousarray(part["ids"])
        with self._writing():
            places = self._index.find(ids, self._oldest())[1]  # Find the new ids, to reserve memory only for them.
            num_new_rows = 0 if "counts" in part else int((places <= 0).sum())
            numbers, places = self._find_for_write(ids, int((places == 0).sum()), num_new_rows)
            if "counts" in part:
                places = -part["counts"]
            else:
                for name, column in zip(self._widths, self._admit(places, np.flatnonzero(places <= 0)), strict=True):
                    if name in part:
                        column[places] = part[name]
            self._index.put(ids, numbers, places, part["last"])

    def parts(self, num_rows: int) -> Iterator[dict[str, NDArray[Any]]]:
        """Yield copies of the table's contents, as dicts of at most `num_rows` ids.

        Each dict has `ids` and their `last` values. A dict of admitted ids also has all columns. A dict of ids that are
        not admitted yet has `counts` instead: the number of updates in which each id has appeared.
        """

        def read(piece: slice) -> list[dict[str, NDArray[Any]]]:
            ids, last, places = self._index.scan(piece, self._oldest())
            parts = []
            if (at := places > 0).any():
                columns = zip(self._widths, self._columns(), strict=True)
                copies = {name: array[places[at]] for name, array in columns}
                parts.append({"ids": ids[at], "last": last[at], **copies})
            if (at := places < 0).any():
                parts.append({"ids": ids[at], "last": last[at], "counts": -places[at]})
            return parts

        for piece in self._index.pieces(num_rows):
            yield from self._read(functools.partial(read, piece))
        self._unless_changed_since_fork(None)

    def export_pending(self) -> dict[str, Ints]:
        """Return the sorted `ids` that are not admitted yet, with `last` and `counts` as in `parts`."""
        ids, last, places = self._read(lambda: self._sorted_entries(self._oldest(), pending=True))
        return {"ids": ids, "last": last, "counts": -places}

    def export_state(self) -> dict[str, NDArray[Any]]:
        """Return the sorted `ids` that have a row, and copies of their optimizer state by column."""

        def read() -> dict[str, NDArray[Any]]:
            ids, _, places = self._sorted_entries(self._oldest())
            _, *state = zip(self._widths, self._columns(), strict=True)
            return {"ids": ids.copy(), **{name: self._engine.gather_rows(array, places, 1) for name, array in state}}

        return self._read(read)

    def restore_state(self, part: Mapping[str, NDArray[Any]]) -> None:
        """Restore the result of `export_state`, for the ids that currently have a row."""
        with self._writing():
            places = self._index.find(np.ascontiguousarray(part["ids"]), self._oldest())[1]
            _, *state = zip(self._widths, self._columns(), strict=True)
            at = slice(None) if (places > 0).all() else places > 0
            for name, array in state:
                array[places[at]] = part[name].reshape(len(places), array.shape[1])[at]

    def reserve_for_clear(self, num_ids: int, num_rows: int) -> None:
        """Reserve memory for a later `clear` and `restore` of `num_ids` ids and `num_rows` rows. Change no data."""
        with self._writing():
            self._index.reserve_for_clear(num_ids)
            self._columns(1 + num_rows, reserve=True)
            self._num_reserved_ids = num_ids

    def clear(self, keying: Keying, clock: int = 0) -> None:
        """Remove all ids, and replace the settings and the clock."""
        with self._writing():
            self._index.clear(self._num_reserved_ids)
            self._num_reserved_ids = 0
            self._words[_NUM_CLEARS] += 1
            self._columns(reserve=True)
            self.layout = self.layout._replace(keying=keying)
            kind = [one and one.__name__ for one in DISTRIBUTIONS].index(keying.distribution)
            self._words[_CLOCK:_KEY] = clock, keying.evict_after or 0, kind
            self._words[_KEY : _KEY + 1].view(np.uint64)[:] = key_of(keying.seed, keying.member)
            self._words[_ARGUMENTS : _ARGUMENTS + 2].view(np.float64)[:] = keying.arguments

    def reset_state(self, optimizer: RowOptimizer | None) -> None:
        """Replace the optimizer state with the initial state of `optimizer`.

        If memory runs out, the table keeps its rows, but is left without an optimizer.
        """
        with self._writing():
            for region in range(1, len(self._widths)):
                self._file.release(key_index.NUM_REGIONS + region)
            for one in None, optimizer:  # Drop the old optimizer first, in case the new state does not fit in memory.
                layout = self.layout._replace(optimizer=one)
                for region, width in enumerate(layout.widths.values(), key_index.NUM_REGIONS):
                    self._file.reserve(region, layout.spec.dtype, (width,), self._index.slots.end)
                self.layout, self._widths = layout, layout.widths
            for state in self._columns()[1:] if optimizer and optimizer.initial_state else ():
                state.fill(optimizer.initial_state if optimizer else 0)
