"""Files of arrays, written atomically and verified when read; and the state of a round in such a file.

They are safetensors files (see `container.py`), which hold nothing but arrays and text: reading one runs no code.
"""

from __future__ import annotations

import contextlib
import logging
import os
import re
import secrets
import stat
from collections.abc import Iterator, Mapping
from typing import IO, Any

from numpy.typing import NDArray

from gradquorum.core.checkpoint.container import (
    CHECKSUM,
    Content,
    DamageError,
    make_header,
    read_content,
    write_content,
)
from gradquorum.core.checkpoint.header import version_of
from gradquorum.core.checkpoint.journal import Link, State, journal_path, read_records, replay
from gradquorum.core.errors import InvalidArgumentError, ResourceExhaustedError
from gradquorum.core.system.files import open_to_read, replace, sync_file, sync_folder

HALF_WRITTEN = re.compile(r"\.[0-9a-f]{16}\.gradquorum\.tmp")
"""The name of a file that is being written, however long that of the file it will be."""
_FORMAT = "gradquorum.round"

_logger = logging.getLogger("gradquorum")


def write_arrays(
    path: str | os.PathLike[str],
    arrays: Mapping[str, NDArray[Any]],
    metadata: Mapping[str, str],
    *,
    mode: int = 0o666,
    suffix: str = ".gradquorum.tmp",
) -> str:
    """Write arrays so that the file is the old one or the new one at any moment, also after a crash.

    They are streamed, without a copy of the whole, to a file beside `path`, which is synced and renamed.

    Args:
        path: of the file; an existing one is replaced, and so is a symbolic link, not what it points to.
        arrays: by name, of any strides: booleans, integers, float16 to float64, bfloat16 or complex64.
        metadata: text to keep with them. The key `CHECKSUM` gets the checksum.
        mode: permissions of the file, of which the process's mask may take some away.
        suffix: ends the name of the file while it is written, so that each kind of writer knows its own leftovers.

    Returns:
        The checksum of the file.

    Raises:
        InvalidArgumentError: the path is none, or a safetensors file cannot hold these. Nothing was written.
        OSError: it could not be written. A file that was there is as it was.
    """
    target, header = as_file_path(path), make_header(arrays, metadata)
    with replacing(target, mode=mode, suffix=suffix) as file:
        return write_content(file, header, arrays)


@contextlib.contextmanager
def replacing(target: str, *, mode: int = 0o666, suffix: str) -> Iterator[IO[bytes]]:
    """Yield a new file beside `target`, which takes its place if the block ends normally. See `write_arrays`."""
    folder = os.path.dirname(target) or os.curdir
    beside = os.path.join(folder, f".{secrets.token_hex(8)}{suffix}")
    try:
        with open(beside, "xb", opener=lambda name, flags: os.open(name, flags, mode)) as file:
            yield file
            sync_file(file)
        replace(beside, target)
    except BaseException:
        with contextlib.suppress(OSError):
            os.unlink(beside)
        raise
    try:
        sync_folder(folder)
    except OSError as error:  # too late to fail: the old file is gone
        _logger.warning("%s is saved, but a power cut may undo that: its folder was not synced: %s", target, error)


def read_arrays(path: str | os.PathLike[str]) -> Content:
    """Return the arrays and the metadata of a file of `write_arrays`. The metadata has its checksum under `CHECKSUM`.

    Raises:
        InvalidArgumentError: it is damaged, foreign or no regular file. The message names it.
        ResourceExhaustedError: there is no memory for the arrays.
        OSError: it could not be read.
    """
    with _reading(path) as (file, num_bytes):
        content = read_content(file, num_bytes)
        if CHECKSUM not in content.metadata:
            raise DamageError("it has no checksum")
        return content


def write_checkpoint(
    path: str | os.PathLike[str],
    state: Mapping[str, NDArray[Any]],
    *,
    spec: str | None = None,
    link: Link | None = None,
    mode: int = 0o666,
) -> None:
    """Write the state of a round as `write_arrays` does, with what `read_spec` and `read_linked` are to return."""
    metadata = {"format": _FORMAT, **({} if spec is None else {"spec": spec}), **(link.to_metadata() if link else {})}
    write_arrays(path, state, metadata, mode=mode)


def read_checkpoint(path: str | os.PathLike[str]) -> State:
    """Return the state in a file of any format, with its journal if it has one. Raises what `read_arrays` raises."""
    return read_linked(path)[0]


def read_linked(path: str | os.PathLike[str]) -> tuple[State, Link | None]:
    """Return what `read_checkpoint` does, and the file's link to its journal."""
    state, metadata = _read_snapshot(path)
    link = Link.from_metadata(metadata)
    if link is None:
        return state, None
    journal = journal_path(as_file_path(path))
    try:
        with _reading(journal) as (file, num_bytes):
            return replay(state, read_records(file, num_bytes, link)), link
    except FileNotFoundError as error:
        raise InvalidArgumentError(
            f"{as_file_path(path)}: expected its journal {journal}, which holds its latest gradients, got no such "
            "file: the checkpoint is damaged. Copy and move the two together"
        ) from DamageError(error)


def read_spec(path: str | os.PathLike[str]) -> str | None:
    """Return the spec that a file was written with, None if with none. Raises what `read_arrays` raises."""
    return _read_snapshot(path).metadata.get("spec")


def _read_snapshot(path: str | os.PathLike[str]) -> Content:
    with _reading(path) as (file, num_bytes):
        content = read_content(file, num_bytes)
        if content.metadata.get("format") != _FORMAT:
            raise DamageError("it is a safetensors file, but not of a round")
        if CHECKSUM not in content.metadata and not _is_format_1(content):
            raise DamageError("it has no checksum")
        return content


def _is_format_1(content: Content) -> bool:
    """Metadata and state must both say so: then no damage in one place lets a later file go unchecked."""
    try:
        return content.metadata.keys() <= {"format", "spec"} and version_of(content.arrays) == 1
    except InvalidArgumentError as error:
        raise DamageError(error) from error


@contextlib.contextmanager
def _reading(path: str | os.PathLike[str]) -> Iterator[tuple[IO[bytes], int]]:
    """Open a regular file and yield it with its size. Turn a `DamageError` into an error that names the file."""
    where = as_file_path(path)
    with open_to_read(where) as file:
        status = os.fstat(file.fileno())
        if not stat.S_ISREG(status.st_mode):
            raise InvalidArgumentError(f"{where}: expected a regular file, got {stat.filemode(status.st_mode)}")
        try:
            yield file, status.st_size
        except DamageError as error:
            raise InvalidArgumentError(
                f"{where}: expected a checkpoint of gradquorum, got a damaged or foreign file: {error}"
            ) from error
        except MemoryError as error:
            raise ResourceExhaustedError(f"no memory to read the {status.st_size:,} bytes of {where}") from error


def as_file_path(path: Any) -> str:
    """Return a path as a string; raise `InvalidArgumentError` if it cannot be that of a file."""
    where = os.fsdecode(path) if isinstance(path, str | bytes | os.PathLike) else ""
    if not where or "\0" in where:
        raise InvalidArgumentError(f"path: expected that of a file, got {path!r}")
    return where
