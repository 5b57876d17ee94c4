"""Sends a message of moderate size as several small arguments of one call.

Ray passes a large argument through its object store, which triples the cost of a call.
"""

from __future__ import annotations

from collections.abc import Sequence
from pickle import PickleBuffer
from typing import Any

from msgspec import msgpack

PIECE_BYTES = 100_000
"""Ray sends an argument of up to this size with the call itself."""
MAX_INLINE_BYTES = 1 << 20
"""Larger arrays travel faster through the object store, which copies them only once."""

_decode = msgpack.Decoder(tuple[bytes, list[bytes]]).decode


def split(data: bytes) -> list[bytes]:
    """Split `data` into arguments that Ray sends with the call itself."""
    return [data[start : start + PIECE_BYTES] for start in range(0, len(data), PIECE_BYTES)]


def to_pieces(header: bytes, buffers: Sequence[PickleBuffer]) -> list[bytes] | None:
    """Return the pieces to pass in place of the result of `pack_rows`, or None if the rows are too large."""
    views = [buffer.raw() for buffer in buffers]
    return split(msgpack.encode((header, views))) if sum(map(len, views)) <= MAX_INLINE_BYTES else None


def from_pieces(received: Sequence[Any]) -> tuple[bytes, Sequence[bytes | memoryview]]:
    """Return the header and the buffers of packed rows, whether or not the caller has used `to_pieces`."""
    return _decode(b"".join(received)) if isinstance(received[-1], bytes) else (received[0], received[1])
