"""The writer of an accumulator's journal, for a server that saves each gradient before it replies to the worker.

If a snapshot has a journal, the snapshot and every journal record store the same identifier, a `Link`.

Such a snapshot is incomplete without its journal, so the journal file is created first. The journal is emptied only
after a newer snapshot is on disk. A failed write or a crash can leave an incomplete record. After that, nothing is
appended until a new snapshot is written, so an incomplete record is always the last one.
"""

from __future__ import annotations

import contextlib
import os
import secrets
from collections.abc import Callable, Iterator, Sequence

from gradquorum.core.accumulator.compaction import Compactor
from gradquorum.core.checkpoint.journal import Link, State, journal_path, make_record
from gradquorum.core.engine.interface import Reducer
from gradquorum.core.inputs.specs import AccumulatorSpec
from gradquorum.core.rounds.records import Contribution, Prefix
from gradquorum.core.system.files import sync_folder

_SPARE_BYTES = 32 << 20
"""A journal's size limit is ``2 * (snapshot bytes + bytes of the accumulated gradients) + _SPARE_BYTES``.

That limit bounds the time that a restart needs to replay the journal.
"""


class Journal:
    """The journal of one snapshot file.

    The caller must hold the lock of the journal's owner, an `AccumulatorFile` (see `checkpoints.py`).
    """

    def __init__(self, snapshot_path: str) -> None:
        self.path = journal_path(snapshot_path)
        self.link: Link | None = None
        """The link of the latest snapshot, or None if that snapshot was saved without a journal.

        It is set before the snapshot is written, so after a failed write the file on disk may have an older link.
        """
        self._snapshot_path = snapshot_path
        self._snapshot_bytes: int | None = None
        """The snapshot's size, or None until this object has written one. Nothing is appended while it is None."""
        self._num_bytes = self._num_records = 0

    @contextlib.contextmanager
    def new_generation(self) -> Iterator[Link]:
        """Yield the link for a new snapshot, and empty the journal after the snapshot has been written."""
        folder = os.path.dirname(self.path)
        is_new = self.link is None or not os.path.lexists(self.path)
        with self._opened(os.O_CREAT) as descriptor:
            if is_new:
                _empty(descriptor)  # An earlier accumulator with this name may have left its journal behind.
                sync_folder(folder)
            journal, generation = self.link or (secrets.token_hex(8), 0)
            self.link = Link(journal, generation + 1)
            yield self.link
            sync_folder(folder)
            _empty(descriptor)
        self._snapshot_bytes, self._num_bytes, self._num_records = os.path.getsize(self._snapshot_path), 0, 0

    def can_append(self, round_bytes: int) -> bool:
        """Return whether the snapshot and journal are as this object left them, and the journal is below its limit.

        `round_bytes` is the size of the gradients that the accumulator holds.
        """
        if self.link is None or self._snapshot_bytes is None:
            return False
        try:
            sizes = os.path.getsize(self._snapshot_path), os.path.getsize(self.path)
        except FileNotFoundError:
            return False
        limit = 2 * (self._snapshot_bytes + round_bytes) + _SPARE_BYTES
        return sizes == (self._snapshot_bytes, self._num_bytes) and self._num_bytes < limit

    def append(self, changes: State) -> None:
        """Append a record, and sync it to disk."""
        assert self.link is not None
        record = make_record(changes, self.link, self._num_records)
        with self._opened(os.O_APPEND) as descriptor:
            rest = memoryview(record)
            while rest:
                rest = rest[os.write(descriptor, rest) :]
            os.fsync(descriptor)
        self._num_bytes += len(record)
        self._num_records += 1

    def remove(self) -> None:
        """Remove the journal, after its snapshot was removed or replaced with one that needs no journal."""
        self.link = None
        with contextlib.suppress(OSError):  # A journal that no snapshot refers to is harmless.
            if os.path.lexists(self.path):
                sync_folder(os.path.dirname(self.path))
                os.unlink(self.path)

    @contextlib.contextmanager
    def _opened(self, flags: int) -> Iterator[int]:
        descriptor = os.open(self.path, flags | os.O_WRONLY | os.O_NOFOLLOW | os.O_NONBLOCK, 0o600)
        try:
            yield descriptor
        finally:
            os.close(descriptor)


def _empty(descriptor: int) -> None:
    if os.fstat(descriptor).st_size:
        os.ftruncate(descriptor, 0)
        os.fsync(descriptor)


class JournalCompactor(Compactor):
    """Saves memory by replacing the oldest gradients of the current step with their sum.

    The journal records gradients one by one. So a gradient is summed only after it is on disk, unless memory is short.
    `num_mergeable` receives the step's gradients so far, and returns how many of the oldest may be summed.
    """

    def __init__(
        self, spec: AccumulatorSpec, reducers: Sequence[Reducer], num_mergeable: Callable[[Prefix], int]
    ) -> None:
        super().__init__(spec, reducers, merges_late=True)
        self._num_mergeable = num_mergeable

    def _merged_prefix(self, prefix: Prefix, growth: float | None) -> tuple[Contribution | None, float]:
        # `growth` is None unless memory is short. If memory is short, also sum gradients that are not on disk.
        if growth is None:
            del prefix.contributions[self._num_mergeable(prefix) :]
            prefix.num_bytes = sum(contribution.num_bytes for contribution in prefix.contributions)
        return super()._merged_prefix(prefix, growth) if len(prefix.contributions) > 1 else (None, 0.0)
