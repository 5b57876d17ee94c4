"""Checkpoints of parameters: a folder of files with rows and optimizer state, and a manifest that is renamed last.

A save writes files of new names, replaces the manifest, and only then removes the old files. So the folder holds one
whole checkpoint at any moment. Each shard writes and reads its own rows. ``docs/parameters.md`` has the format.
"""

from __future__ import annotations

import contextlib
import fcntl
import itertools
import math
import os
import re
import secrets
from collections.abc import Callable, Iterator, Mapping
from typing import Annotated, Any

import msgspec
import numpy as np
from numpy.typing import NDArray

from gradquorum.core.checkpoint.container import CHECKSUM
from gradquorum.core.checkpoint.files import read_arrays, sync_folder, write_arrays
from gradquorum.core.errors import InvalidArgumentError
from gradquorum.tables.settings import Settings
from gradquorum.tables.share import Slots
from gradquorum.tables.table import Table, TableLayout, slices
from gradquorum.tables.table_set import TableSet

MANIFEST = "manifest.safetensors"
_FORMAT = "gradquorum.parameters"
_VERSION = 1
_PART_NAME = r"rows-[0-9a-f]{16}-[0-9]+\.safetensors"
_HALF_WRITTEN = ".gradquorum-parameters.tmp"
"""Unlike the suffix of a round's file, which others may be writing in the same folder."""
_PART_BYTES = 64_000_000 - (1 << 16)
"""The arrays of one file. The rest of its 64 MB is for the header."""
_PIECE_BYTES = 1 << 19

_Count = Annotated[int, msgspec.Meta(ge=0)]


class Part(msgspec.Struct, omit_defaults=True):
    """One file of a table."""

    file: Annotated[str, msgspec.Meta(pattern=rf"\A{_PART_NAME}\Z")]
    checksum: str
    shard: tuple[int, int] | None = None
    """The shard that wrote it and the number of shards, if ids were spread by hash: the others need not read it."""


class SavedTable(msgspec.Struct):
    """The manifest's entry for one member."""

    shape: tuple[int, ...]
    dtype: str
    optimizer: str
    num_updates: _Count
    parts: list[Part]


class Manifest(msgspec.Struct):
    """The table of contents of a checkpoint."""

    step: Annotated[int, msgspec.Meta(ge=-(2**63), le=2**63 - 1)]
    tables: dict[str, SavedTable]


def has_checkpoint(folder: str) -> bool:
    """Tell whether a save to this folder has ever been completed."""
    return os.path.lexists(os.path.join(folder, MANIFEST))


def save(folder: str, write: Callable[[], Manifest]) -> None:
    """Replace the checkpoint in a folder, which is made if necessary.

    Args:
        folder: where it is.
        write: has `write_tables` called for all tables, and returns the manifest. Nobody may change them meanwhile.

    Raises:
        OSError: it could not be written. The old checkpoint is as it was.
    """
    os.makedirs(folder, exist_ok=True)
    sync_folder(os.path.dirname(folder))
    with _locked(folder, fcntl.LOCK_EX):
        _remove_unlisted(folder)  # of a save that was killed: the disk may need their room
        try:
            text = np.frombuffer(msgspec.json.encode(write()), np.uint8)
            _write(folder, MANIFEST, {"manifest": text}, format=_FORMAT, version=str(_VERSION))
        finally:
            _remove_unlisted(folder)


def write_tables(tables: TableSet, folder: str) -> dict[str, SavedTable]:
    """Write the rows and state of tables, or of shares of them, to new files; return their entries."""
    token = secrets.token_hex(8)
    names = (f"rows-{token}-{number}.safetensors" for number in itertools.count())
    return {name: _write_table(folder, table, names) for name, table in tables.items()}


def _write_table(folder: str, table: Table, names: Iterator[str]) -> SavedTable:
    (shape, dtype), _, share = layout = table.layout
    shard = (share.shard, share.num_shards) if share.is_hashed else None
    each = table.parts(_PART_BYTES // _bytes_per_id(layout))
    parts = [
        Part(name, _write(folder, name, arrays, format=f"{_FORMAT}.rows"), shard)
        for arrays, name in zip(each, names, strict=False)
    ]
    return SavedTable(shape, dtype.name, layout.kind, table.num_updates, parts)


def _write(folder: str, name: str, arrays: Mapping[str, NDArray[Any]], **metadata: str) -> str:
    return write_arrays(os.path.join(folder, name), arrays, metadata, suffix=_HALF_WRITTEN)


def _remove_unlisted(folder: str) -> None:
    """Remove the files of ours that the manifest does not list; none if there is one that cannot be read."""
    with contextlib.suppress(OSError, InvalidArgumentError):
        saved = _read_manifest(folder).tables.values() if has_checkpoint(folder) else ()
        listed = {part.file for table in saved for part in table.parts}
        for name in os.listdir(folder):
            if name not in listed and (re.fullmatch(_PART_NAME, name) or name.endswith(_HALF_WRITTEN)):
                os.unlink(os.path.join(folder, name))


@contextlib.contextmanager
def opened(folder: str, settings: Settings) -> Iterator[Manifest]:
    """Yield the manifest of a checkpoint that fits the settings. Saves wait until the block ends.

    Raises:
        InvalidArgumentError: it is damaged, foreign, or of other tables.
        OSError: it could not be read.
    """
    with _locked(folder, fcntl.LOCK_SH):
        if not has_checkpoint(folder):
            raise InvalidArgumentError(
                f"{folder}: expected a folder that Parameters.save has written, got one without {MANIFEST}"
            )
        manifest = _read_manifest(folder)
        expected = {
            name: (shape, dtype.name, settings.optimizers[name].kind)
            for name, (shape, dtype) in settings.tables.items()
        }
        got = {name: (saved.shape, saved.dtype, saved.optimizer) for name, saved in manifest.tables.items()}
        if got != expected:
            name = next(name for name in (*expected, *got) if got.get(name) != expected.get(name))
            raise InvalidArgumentError(
                f"{folder}: {name}: expected {_describe(expected.get(name))}, got {_describe(got.get(name))}; load it "
                "into Parameters of its own kind, and carry the rows over with export and assign"
            )
        yield manifest


def _describe(table: tuple[tuple[int, ...], str, str] | None) -> str:
    return "no such member" if table is None else f"a table {list(table[0])} of {table[1]} with {table[2]}"


def verify_tables(tables: TableSet, folder: str, manifest: Manifest) -> None:
    """Check the files that these tables need, and that they have each row once. Raises like `opened`."""
    for name, table in tables.items():
        share, slots = table.layout.share, Slots(table.layout.spec.shape[0], table.layout.share)
        seen, num_ids = np.zeros(math.ceil(len(slots) / 8), np.uint8), 0  # a bit for each slot
        for piece in _read_pieces(folder, manifest.tables[name], table.layout):
            found = slots.of(piece["ids"][share.find(piece["ids"])])
            np.bitwise_or.at(seen, found >> 3, (1 << (found & 7)).astype(np.uint8))
            num_ids += len(found)
        if not num_ids == (num_distinct := int(np.bitwise_count(seen).sum())) == len(slots):
            raise InvalidArgumentError(
                f"{folder}: {name}: expected each of {len(slots)} rows once, got {num_ids} with {num_distinct} ids"
            )


def load_tables(tables: TableSet, folder: str, manifest: Manifest) -> None:
    """Copy a verified checkpoint into the tables, inside the block of `opened`."""
    for name, table in tables.items():
        for piece in _read_pieces(folder, manifest.tables[name], table.layout):
            table.restore(piece)
        table.num_updates = manifest.tables[name].num_updates


def _read_pieces(folder: str, saved: SavedTable, layout: TableLayout) -> Iterator[dict[str, NDArray[Any]]]:
    """Yield ids and columns from the files that may have rows of a share. As small copies, they keep no file alive."""
    share = layout.share
    for part in saved.parts:
        if not (share.is_hashed and part.shard and part.shard[1] == share.num_shards and part.shard[0] != share.shard):
            arrays = _read_part(folder, part, layout)
            for rows in slices(len(arrays["ids"]), _PIECE_BYTES // _bytes_per_id(layout)):
                yield {key: array[rows].copy() for key, array in arrays.items()}
            del arrays  # before the next file is read


def _bytes_per_id(layout: TableLayout) -> int:
    return 8 + sum(layout.widths.values()) * layout.spec.dtype.itemsize


def _read_manifest(folder: str) -> Manifest:
    path = os.path.join(folder, MANIFEST)
    arrays, metadata = read_arrays(path)
    if metadata.get("format") != _FORMAT:
        raise InvalidArgumentError(f"{path}: expected the manifest of Parameters, got a file with {metadata}")
    if metadata.get("version") != str(_VERSION):
        raise InvalidArgumentError(
            f"{path}: expected version {_VERSION} of the format, got {metadata.get('version')}; upgrade gradquorum"
        )
    try:
        return msgspec.json.decode(arrays["manifest"].tobytes(), type=Manifest)
    except (KeyError, msgspec.DecodeError) as error:
        raise InvalidArgumentError(
            f"{path}: expected the manifest of Parameters, got a damaged one: {error}"
        ) from error


def _read_part(folder: str, part: Part, layout: TableLayout) -> dict[str, NDArray[Any]]:
    path = os.path.join(folder, part.file)
    try:
        arrays, metadata = read_arrays(path)
    except FileNotFoundError:
        raise InvalidArgumentError(f"{path}: expected this file of the checkpoint, and it is missing") from None
    if metadata[CHECKSUM] != part.checksum:
        raise InvalidArgumentError(f"{path}: expected the file that the manifest lists, got another: it is damaged")
    ids = arrays.get("ids", np.empty(0))
    shape, dtype = layout.spec
    expected = {key: ((ids.size, width), dtype) for key, width in layout.widths.items()}
    fits = {key: (array.shape, array.dtype) for key, array in arrays.items()} == {
        "ids": ((ids.size,), np.int64),
        **expected,
    }
    if not fits or (ids.size and not 0 <= ids.min() <= ids.max() < shape[0]):
        raise InvalidArgumentError(f"{path}: expected ids and rows of a table {list(shape)}, got other arrays")
    return arrays


@contextlib.contextmanager
def _locked(folder: str, how: int) -> Iterator[None]:
    """Keep a save apart from other saves and loads, where the file system can lock a folder."""
    descriptor = os.open(folder, os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC)
    try:
        with contextlib.suppress(OSError):
            fcntl.flock(descriptor, how)
        yield
    finally:
        with contextlib.suppress(OSError):
            fcntl.flock(descriptor, fcntl.LOCK_UN)  # a child forked meanwhile has it, too
        os.close(descriptor)
