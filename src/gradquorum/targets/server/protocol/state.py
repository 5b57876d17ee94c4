"""The memory layout of an accumulator's `state_dict()`, a mapping of names to arrays.

A state may be large, so client and server exchange it in one shared-memory buffer. The buffer begins with a table of
contents in msgpack, which lists the name, dtype and shape of each array. In this file, *table* always means that list.
The arrays follow in the same order, each aligned to 64 bytes.
"""

from __future__ import annotations

import math
from collections.abc import Mapping
from typing import Annotated, Any

import msgspec
import numpy as np
from msgspec import Meta
from numpy.typing import NDArray

from gradquorum.core.engine.partition import aligned
from gradquorum.core.errors import InvalidArgumentError
from gradquorum.core.values.text import from_text, to_text
from gradquorum.targets.server.protocol import messages as m
from gradquorum.targets.server.protocol.layout import num_bytes_of, write_file

_DTYPES = {dtype.str: dtype for dtype in map(np.dtype, "BHILQbhilqefd")}
"""The only dtypes that a state may hold."""


class _Entry(msgspec.Struct, array_like=True, gc=False):
    name: m.Text
    dtype: Annotated[str, Meta(max_length=8)]
    shape: m.Sizes


_to_table = msgspec.msgpack.Encoder().encode
_from_table = msgspec.msgpack.Decoder(list[_Entry])


def state_arrays(state: Mapping[str, Any]) -> list[NDArray[Any]]:
    """Return the arrays to write for a state: first its table as bytes, and then the state's own arrays.

    Raises:
        InvalidArgumentError: `state` is not a mapping of names to supported arrays.
    """
    entries = []
    for name, array in state.items() if isinstance(state, Mapping) else [(None, None)]:
        if not isinstance(name, str) or not isinstance(array, np.ndarray) or array.dtype.str not in _DTYPES:
            raise InvalidArgumentError(
                f"state: expected a mapping of names to plain arrays, as returned by state_dict(); got {name!r}: "
                f"{type(array).__name__}"
            )
        entries.append(_Entry(to_text(name), array.dtype.str, array.shape))
    return [np.frombuffer(_to_table(entries), np.uint8), *state.values()]


def unpack(memory: NDArray[np.uint8], table_bytes: int) -> dict[str, NDArray[Any]]:
    """Return the state in `memory` as views. The caller must still validate the contents of the arrays.

    Raises:
        ValueError: the memory holds no valid state.
    """
    if table_bytes > len(memory):
        raise ValueError("the table does not fit into its memory")
    table = _from_table.decode(memory[:table_bytes].tobytes())
    state: dict[str, NDArray[Any]] = {}
    end = table_bytes
    for entry in table:
        dtype = _DTYPES.get(entry.dtype)
        if dtype is None:
            raise ValueError("unsupported dtype in a state")
        start = aligned(end)
        end = start + math.prod(entry.shape) * dtype.itemsize  # Python's integers do not overflow.
        if end > len(memory):
            raise ValueError("the arrays do not fit into their memory")
        state[from_text(entry.name)] = memory[start:end].view(dtype).reshape(entry.shape)
    return state


def pack(state: Mapping[str, NDArray[Any]]) -> tuple[m.State, int]:
    """Write a state to shared memory. Return the server's reply message and the memory's file descriptor.

    The message holds the total size and the table's size, in bytes.

    Raises:
        ResourceExhaustedError: there is no shared memory.
    """
    arrays = state_arrays(state)
    return m.State(num_bytes_of(arrays), len(arrays[0])), write_file(arrays)
