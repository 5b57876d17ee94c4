"""A streaming reader and writer for the safetensors format, with an added checksum.

The format is an 8-byte length, a JSON header of that length, and the concatenated arrays. Our header begins with
the checksum, which is therefore at a fixed offset. The checksum is the CRC-32 of the whole file, in eight hex digits.
It is computed with those digits set to zeros.

The safetensors package can read our files. We do not use that package, because it can neither stream nor embed a
checksum.
"""

from __future__ import annotations

import math
import zlib
from collections.abc import Iterator, Mapping
from typing import IO, Annotated, Any, NamedTuple

import msgspec
import numpy as np
from numpy.typing import NDArray

from gradquorum.core.dtypes import as_dtype
from gradquorum.core.errors import InvalidArgumentError

CHECKSUM = "crc32"
"""The key of the checksum in the metadata."""
MAX_HEADER_BYTES = 100_000_000
"""The longest header that the safetensors package reads."""

_METADATA = "__metadata__"
_LENGTH_BYTES = 8
_OPENING = f'{{"{_METADATA}":{{"{CHECKSUM}":"'.encode()
_BLANK = b"00000000"
_DIGITS = slice(_LENGTH_BYTES + len(_OPENING), _LENGTH_BYTES + len(_OPENING) + len(_BLANK))
_CHUNK_BYTES = 1 << 20
_DTYPES = {
    "BOOL": np.dtype("?"),
    "C64": np.dtype("<c8"),
    **{f"F{8 * size}": np.dtype(f"<f{size}") for size in (2, 4, 8)},
    **{f"{kind.upper()}{8 * size}": np.dtype(f"<{kind}{size}") for kind in "iu" for size in (1, 2, 4, 8)},
}
_CODES = {dtype: code for code, dtype in _DTYPES.items()}
_BFLOAT16 = "BF16"

_Size = Annotated[int, msgspec.Meta(ge=0)]


class _Entry(msgspec.Struct, forbid_unknown_fields=True, gc=False):
    dtype: str
    shape: tuple[_Size, ...]
    data_offsets: tuple[_Size, _Size]


class Content(NamedTuple):
    """Named arrays and their metadata. The metadata contains `CHECKSUM` only if a checksum was stored and verified."""

    arrays: dict[str, NDArray[Any]]
    metadata: dict[str, str]


class DamageError(Exception):
    """The stored bytes are corrupt, or were not written by this library. The caller adds the file name."""


def make_header(arrays: Mapping[str, NDArray[Any]], metadata: Mapping[str, str]) -> bytes:
    """Return the bytes that precede the arrays, with a blank checksum.

    Raises:
        InvalidArgumentError: the format cannot represent these arrays or this metadata.
    """
    entries: dict[str, Any] = {_METADATA: {CHECKSUM: _BLANK.decode()}}
    for key, text in metadata.items():
        if not isinstance(key, str) or not isinstance(text, str):
            raise InvalidArgumentError(f"metadata: expected strings, got {key!r}: {text!r}")
        entries[_METADATA].setdefault(key, text)
    end = 0
    for name, array in _in_file_order(arrays):
        if not isinstance(name, str) or name == _METADATA:
            raise InvalidArgumentError(f"arrays: expected a string other than {_METADATA!r} as a name, got {name!r}")
        entries[name] = _Entry(_code_of(name, array.dtype), array.shape, (end, end + array.nbytes))
        end += array.nbytes
    try:
        text_bytes = msgspec.json.encode(entries)
    except ValueError as error:
        raise InvalidArgumentError(f"an array name or the metadata cannot be encoded as UTF-8: {error}") from error
    text_bytes += b" " * (-len(text_bytes) % 8)
    if len(text_bytes) > MAX_HEADER_BYTES:
        raise InvalidArgumentError(
            f"expected a safetensors header of at most {MAX_HEADER_BYTES:,} bytes, got {len(text_bytes):,} for "
            f"{len(arrays):,} arrays; nothing was written. Save the accumulator's state_dict() in another format, "
            "or use compact=True and order='arrival', which merge gradients as they arrive"
        )
    return len(text_bytes).to_bytes(_LENGTH_BYTES, "little") + text_bytes


def write_content(file: IO[bytes], header: bytes, arrays: Mapping[str, NDArray[Any]]) -> str:
    """Write a header from `make_header`, and then the arrays, to an empty, seekable file. Return the checksum."""
    file.write(header)
    crc = zlib.crc32(header)
    for _, array in _in_file_order(arrays):
        for chunk in _chunks(array):
            file.write(chunk)
            crc = zlib.crc32(chunk, crc)
    checksum = f"{crc:08x}"
    file.seek(_DIGITS.start)
    file.write(checksum.encode())
    return checksum


def read_content(file: IO[bytes], num_bytes: int) -> Content:
    """Read the next `num_bytes` of a buffered file.

    An array is allocated only if it fits in those bytes, so a corrupt header cannot cause a huge allocation.

    Raises:
        DamageError: the bytes are malformed, or do not match their checksum.
    """
    header = file.read(_LENGTH_BYTES)
    length = int.from_bytes(header, "little")
    if length > min(num_bytes - _LENGTH_BYTES, MAX_HEADER_BYTES):
        raise DamageError(f"its header length, {length} bytes, is too large for {num_bytes} bytes of data")
    header += file.read(length)
    try:
        raw = msgspec.json.decode(header[_LENGTH_BYTES:], type=dict[str, msgspec.Raw])
        metadata = msgspec.json.decode(raw.pop(_METADATA, b"{}"), type=dict[str, str])
        entries = [(name, msgspec.json.decode(text, type=_Entry)) for name, text in raw.items()]
    except (ValueError, msgspec.MsgspecError, RecursionError) as error:
        raise DamageError(f"its header cannot be read: {error}") from error
    crc = zlib.crc32(header[: _DIGITS.start] + _BLANK + header[_DIGITS.stop :])
    arrays, end, room = {}, 0, num_bytes - len(header)
    for name, entry in sorted(entries, key=lambda item: item[1].data_offsets):
        arrays[name] = _allocate(name, entry, end, room)
        content = arrays[name].reshape(-1).view(np.uint8).data
        end += file.readinto(content)  # type: ignore[attr-defined]
        crc = zlib.crc32(content, crc)
    if end != room:
        raise DamageError(f"its header describes {end} bytes of arrays, but {room} bytes follow it")
    if CHECKSUM in metadata and metadata[CHECKSUM] != f"{crc:08x}":
        raise DamageError(f"its stored checksum is {metadata[CHECKSUM]!r}, but the computed one is '{crc:08x}'")
    return Content(arrays, metadata)


def _in_file_order(arrays: Mapping[str, NDArray[Any]]) -> list[tuple[str, NDArray[Any]]]:
    """Put the widest dtypes first, so that each array is aligned for readers that memory-map the file."""
    for name, array in arrays.items():
        if not isinstance(array, np.ndarray):
            raise InvalidArgumentError(f"{name}: expected a NumPy array, got {type(array).__name__}")
    return sorted(arrays.items(), key=lambda item: -item[1].itemsize)


def _code_of(name: str, dtype: np.dtype[Any]) -> str:
    code = _CODES.get(dtype) or (_BFLOAT16 if dtype.name == "bfloat16" else _CODES.get(dtype.newbyteorder("<")))
    if code is None:
        raise InvalidArgumentError(f"{name}: expected a dtype that safetensors supports, got {dtype.name}")
    return code


def _chunks(array: NDArray[Any]) -> Iterator[bytes]:
    """Yield an array's bytes in chunks, in C order and little-endian.

    Each chunk is a copy, so the checksum matches the written bytes even if another thread changes the array.
    """
    flat = np.asarray(array).reshape(-1) if array.flags.c_contiguous else array.flat
    step = _CHUNK_BYTES // array.itemsize
    for start in range(0, array.size, step):
        chunk = flat[start : start + step]
        yield (chunk.byteswap() if chunk.dtype.str[0] == ">" else chunk).tobytes()


def _allocate(name: str, entry: _Entry, start: int, room: int) -> NDArray[Any]:
    """Return an uninitialized array for an entry. The entry must begin at byte `start`, and end by byte `room`."""
    dtype = as_dtype("bfloat16") if entry.dtype == _BFLOAT16 else _DTYPES.get(entry.dtype)
    if dtype is None:
        raise DamageError(f"{name!r} has the unknown dtype {entry.dtype!r}")
    end = start + math.prod(entry.shape) * dtype.itemsize
    if entry.data_offsets != (start, end) or end > room:
        raise DamageError(f"{name!r} does not fit at {entry.data_offsets} in {room} bytes of arrays")
    try:
        return np.empty(entry.shape, dtype)
    except (ValueError, OverflowError) as error:  # Too many dimensions, or a huge one in an empty array.
        raise DamageError(f"{name!r} has the invalid shape {entry.shape}") from error
