"""Sends a message of moderate size as several small arguments of one call.

Ray passes a large argument through its object store, which triples the cost of a call.
"""

from __future__ import annotations

import pickle
from collections.abc import Sequence
from typing import Any

PIECE_BYTES = 100_000
"""Ray sends an argument of up to this size with the call itself."""
MAX_INLINE_BYTES = 1 << 20
"""Larger arrays travel faster through the object store, which copies them only once."""


def split(data: bytes) -> list[bytes]:
    """Split `data` into arguments that Ray sends with the call itself."""
    return [data[start : start + PIECE_BYTES] for start in range(0, len(data), PIECE_BYTES)]


def to_pieces(*arguments: object) -> list[bytes]:
    """Return the pieces to pass in place of `arguments`. The last argument must not be `bytes`."""
    return split(pickle.dumps(arguments, protocol=5))


def from_pieces(received: Sequence[Any]) -> Sequence[Any]:
    """Return the original arguments of a call, whether or not the caller has used `to_pieces`."""
    return pickle.loads(b"".join(received)) if isinstance(received[-1], bytes) else received
