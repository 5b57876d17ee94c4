"""A checkpoint's journal, which saves new gradients without rewriting the whole checkpoint.

A record is an 8-byte length, the 4-byte CRC-32 of that length, and a payload in the format of `container.py`. The
payload has the same layout as a snapshot, but lists only the new gradients and the workers whose state has changed.
"""

from __future__ import annotations

import io
import logging
import struct
import zlib
from collections.abc import Iterable, Iterator, Mapping, Sequence
from typing import IO, Any, NamedTuple, TypeVar

import numpy as np
from numpy.typing import NDArray

from gradquorum.core.checkpoint.checks import num_gradients_of
from gradquorum.core.checkpoint.container import CHECKSUM, DamageError, make_header, read_content, write_content
from gradquorum.core.checkpoint.header import HEADER, header_of, to_json
from gradquorum.core.rounds.membership import Worker
from gradquorum.core.rounds.records import Contribution, Snapshot

_FRAME = struct.Struct("<QI")

State = dict[str, NDArray[Any]]
"""A `Snapshot`, the in-memory copy of an accumulator's state, encoded as named arrays."""
V = TypeVar("V")

_logger = logging.getLogger("gradquorum")


class Link(NamedTuple):
    """The identifier that ties a journal's records to their snapshot. The snapshot and every record store it."""

    journal: str
    """A random id, shared by all successive snapshots that use the same journal."""
    generation: int
    """A number that increases with each new snapshot."""

    def to_metadata(self) -> dict[str, str]:
        """Return the link as metadata entries."""
        return {"journal": self.journal, "generation": str(self.generation)}

    @classmethod
    def from_metadata(cls, metadata: Mapping[str, str]) -> Link | None:
        """Return the link stored in metadata, or None if there is none."""
        generation = metadata.get("generation", "")
        return cls(metadata["journal"], int(generation)) if "journal" in metadata and generation.isdecimal() else None


def journal_path(path: str) -> str:
    """Return the path of a snapshot's journal."""
    return path.removesuffix(".safetensors") + ".journal"


class Saved(NamedTuple):
    """A summary of the state on disk, used to compute what is new. It holds no reference to a gradient."""

    serials: tuple[int, ...]
    """The serial numbers of the rounds that the accumulator holds.

    First come the complete rounds that `take_grad` has not returned yet, and then the open round. As long as this tuple
    stays the same, no gradient has left the accumulator.
    """
    num_deferred: int
    """The number of saved gradients that arrived late and are waiting for the next round."""
    rest: Snapshot
    """The saved state without its gradients: steps, counts and workers."""

    @classmethod
    def of(cls, snapshot: Snapshot, serial: int) -> Saved:
        """Summarize a snapshot. `serial` is the serial number of its open round."""
        serials = (*(detached.serial for detached in snapshot.undelivered), serial)
        return cls(serials, len(snapshot.deferred), snapshot._replace(log=[], deferred=(), undelivered=[]))

    def num_covered(self, log: Sequence[Contribution]) -> int:
        """Return how many leading entries of `log`, the open round's list of gradients, are already on disk."""
        # Each entry is one gradient, except that the first may be the sum of the oldest gradients, to save memory.
        num_merged = log[0].num_gradients - 1 if log else 0
        return max(self.rest.num_gradients - num_merged, 0)

    def changes(self, snapshot: Snapshot, serial: int) -> Snapshot | None:
        """Return what `snapshot`, a newer state in memory, adds to the state on disk.

        Return None if a record cannot express the difference, for example because a round has ended.
        """
        before, log = self.rest, snapshot.log[self.num_covered(snapshot.log) :]
        are_single = len(log) == num_gradients_of(log) == snapshot.num_gradients - before.num_gradients
        if not are_single or Saved.of(snapshot, serial).serials != self.serials:
            return None
        if not before.workers.keys() <= snapshot.workers.keys():  # An epoch has ended.
            return None
        return snapshot._replace(
            log=log,
            deferred=snapshot.deferred[self.num_deferred :],
            undelivered=[],
            accepted=_changed(before.accepted, snapshot.accepted),  # each worker's number of gradients in the round
            marks=_changed(before.marks, snapshot.marks),  # each worker's recent sequence numbers, to detect duplicates
            workers=_changed(before.workers, snapshot.workers),  # whether each worker is still taking part
            positions=_changed(before.positions, snapshot.positions),
        )


def _changed(before: Mapping[Worker, V], after: Mapping[Worker, V]) -> dict[Worker, V]:
    return {worker: value for worker, value in after.items() if before.get(worker) != value}


def make_record(changes: State, link: Link, number: int) -> bytes:
    """Return the bytes of a record. `number` counts the records since the last snapshot, starting at 0."""
    body = io.BytesIO()
    write_content(body, make_header(changes, {**link.to_metadata(), "record": str(number)}), changes)
    return _frame(body.seek(0, io.SEEK_END)) + body.getvalue()


def _frame(length: int) -> bytes:
    """Return the bytes that precede a payload: its length, and the checksum of that length."""
    return _FRAME.pack(length, zlib.crc32(length.to_bytes(8, "little")))


def read_records(file: IO[bytes], num_bytes: int, link: Link) -> Iterator[State]:
    """Yield the records that follow a snapshot. Skip the last record if a crash left it incomplete.

    Raises:
        DamageError: the journal is corrupt in any other way.
    """
    number = 0
    while (start := file.tell()) + _FRAME.size <= num_bytes:
        frame = file.read(_FRAME.size)
        length = int.from_bytes(frame[:8], "little")
        if frame != _frame(length):
            raise DamageError(f"the length of the record at byte {start} does not match its checksum")
        if start + _FRAME.size + length > num_bytes:
            break
        try:
            changes, metadata = read_content(file, length)
        except DamageError as error:
            raise DamageError(f"the record at byte {start}: {error}") from error
        found = Link.from_metadata(metadata)
        if CHECKSUM not in metadata or found is None:
            raise DamageError(f"the record at byte {start} has no checksum, or names no snapshot")
        if found.journal == link.journal and found.generation < link.generation and not number:
            continue  # The snapshot already has this record: the server exited before it emptied the journal.
        if found != link or metadata.get("record") != str(number):
            raise DamageError(f"the record at byte {start} is out of order, or belongs to another snapshot")
        number += 1
        yield changes
    if start < num_bytes:
        _logger.warning("%s ends in %d bytes of an incomplete record; it is dropped", file.name, num_bytes - start)


def replay(state: State, records: Iterable[State]) -> State:
    """Apply journal records to a state, and return the result. `decode` in state.py later validates the result."""
    header, result = header_of(state), dict(state)
    accepted, members, positions = dict(header.accepted), dict(header.members), dict(header.positions)
    marks = {one.worker: one for one in header.marks}
    for record in records:
        offsets = {"log": len(header.log), "deferred": len(header.deferred)}
        try:
            changes = header_of(record)
            for name in record.keys() - {HEADER}:
                log, index, part = name.split(".", 2)
                result[f"{log}.{offsets[log] + int(index)}.{part}"] = record[name]
        except (KeyError, ValueError) as error:
            raise DamageError(f"a record does not describe changes to an accumulator: {error}") from error
        header.log += changes.log
        header.deferred += changes.deferred
        header.step, header.published_step, header.num_stale = changes.step, changes.published_step, changes.num_stale
        accepted.update(changes.accepted)
        members.update(changes.members)
        positions.update(changes.positions)
        header.finishes, header.batches = changes.finishes, changes.batches
        if changes.batches:
            header.version = changes.version
        marks.update((one.worker, one) for one in changes.marks)
    header.accepted, header.members, header.marks = list(accepted.items()), list(members.items()), list(marks.values())
    header.positions = list(positions.items())
    return {**result, HEADER: np.frombuffer(to_json(header), np.uint8)}
