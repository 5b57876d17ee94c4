"""Files of arrays, written atomically and verified on read. Checkpoints of an accumulator use these files.

They are safetensors files (see `container.py`), which hold only arrays and text, so reading a file runs no code.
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
from gradquorum.core.inputs.paths import check_path
from gradquorum.core.system.files import open_to_read, replace, sync_file, sync_folder

HALF_WRITTEN = re.compile(r"\.[0-9a-f]{16}\.gradquorum\.tmp")
"""Matches the names of temporary files. To stay within the length limit, they do not include the destination's name."""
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
    """Write arrays atomically: at any moment, even after a crash, `path` is either the old file or the new file.

    The arrays are streamed, without a full copy, to a temporary file next to `path`, which is then synced and renamed.

    Args:
        path: the destination. An existing file is replaced. A symbolic link is itself replaced, not followed.
        arrays: the arrays by name, with any strides: booleans, integers, float16 to float64, bfloat16 or complex64.
        metadata: text to store with the arrays. The key `CHECKSUM` is set to the checksum.
        mode: the file's permissions, before the umask is applied.
        suffix: the suffix of the temporary file. After a crash, the caller can find its leftover files by this suffix.

    Returns:
        The checksum of the file.

    Raises:
        InvalidArgumentError: the path is invalid, or safetensors cannot represent the data. Nothing was written.
        OSError: the write failed. An existing file is unchanged.
    """
    target, header = check_path("path", path), make_header(arrays, metadata)
    with replacing(target, mode=mode, suffix=suffix) as file:
        return write_content(file, header, arrays)


@contextlib.contextmanager
def replacing(target: str, *, mode: int = 0o666, suffix: str) -> Iterator[IO[bytes]]:
    """Yield a temporary file that replaces `target` if the ``with`` block succeeds. See `write_arrays`."""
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
    except OSError as error:  # It is too late to raise: the old file is already replaced.
        _logger.warning(
            "%s was saved, but may not survive a power failure: its folder was not synced: %s", target, error
        )


def read_arrays(path: str | os.PathLike[str]) -> Content:
    """Read the arrays and metadata that `write_arrays` wrote. The metadata has the checksum under `CHECKSUM`.

    Raises:
        InvalidArgumentError: the file is corrupt, in another format, or not a regular file. The message names it.
        ResourceExhaustedError: there is no memory for the arrays.
        OSError: the file could not be read.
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
    """Write an accumulator's state with `write_arrays`. `spec` and `link` go into the file's metadata."""
    metadata = {"format": _FORMAT, **({} if spec is None else {"spec": spec}), **(link.to_metadata() if link else {})}
    write_arrays(path, state, metadata, mode=mode)


def read_checkpoint(path: str | os.PathLike[str]) -> State:
    """Read an accumulator's state in any format version, and replay any journal. See `read_arrays` for errors."""
    return read_linked(path)[0]


def read_linked(path: str | os.PathLike[str]) -> tuple[State, Link | None]:
    """Return the result of `read_checkpoint`, and the file's link to its journal."""
    state, metadata = _read_snapshot(path)
    link = Link.from_metadata(metadata)
    if link is None:
        return state, None
    where = check_path("path", path)
    journal = journal_path(where)
    try:
        with _reading(journal) as (file, num_bytes):
            return replay(state, read_records(file, num_bytes, link)), link
    except FileNotFoundError as error:
        raise InvalidArgumentError(
            f"{where}: the checkpoint is damaged: its journal {journal}, which holds the latest "
            "gradients, is missing. Always copy or move both files together"
        ) from DamageError(error)


def read_spec(path: str | os.PathLike[str]) -> str | None:
    """Return the spec stored in a file, or None if it has none. See `read_arrays` for errors."""
    return _read_snapshot(path).metadata.get("spec")


def _read_snapshot(path: str | os.PathLike[str]) -> Content:
    with _reading(path) as (file, num_bytes):
        content = read_content(file, num_bytes)
        if content.metadata.get("format") != _FORMAT:
            raise DamageError("it is a safetensors file, but not an accumulator checkpoint")
        if CHECKSUM not in content.metadata and not _is_format_1(content):
            raise DamageError("it has no checksum")
        return content


def _is_format_1(content: Content) -> bool:
    """Return whether the file has version 1 of the checkpoint format, which had no checksum.

    Both the metadata and the arrays must indicate version 1, so that one corrupt byte cannot disable the checksum.
    """
    try:
        return content.metadata.keys() <= {"format", "spec"} and version_of(content.arrays) == 1
    except InvalidArgumentError as error:
        raise DamageError(error) from error


@contextlib.contextmanager
def _reading(path: str | os.PathLike[str]) -> Iterator[tuple[IO[bytes], int]]:
    """Open a regular file and yield it with its size. Turn a `DamageError` into an error that names the file."""
    where = check_path("path", path)
    with open_to_read(where) as file:
        status = os.fstat(file.fileno())
        if not stat.S_ISREG(status.st_mode):
            raise InvalidArgumentError(f"{where}: expected a regular file, got {stat.filemode(status.st_mode)}")
        try:
            yield file, status.st_size
        except DamageError as error:
            raise InvalidArgumentError(
                f"{where}: the file is damaged or is not a gradquorum checkpoint: {error}"
            ) from error
        except MemoryError as error:
            raise ResourceExhaustedError(f"no memory to read the {status.st_size:,} bytes of {where}") from error
