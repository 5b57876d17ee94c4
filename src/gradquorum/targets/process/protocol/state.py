"""The state of a round on its way between client and server: in one piece of memory, as it may be large.

The memory begins with a table, the name, dtype and shape of each array in msgpack; the arrays follow in that order,
each aligned.
"""

from __future__ import annotations

import math
import os
from collections.abc import Mapping
from typing import Annotated, Any

import msgspec
import numpy as np
from msgspec import Meta
from numpy.typing import NDArray

from gradquorum.core.engine.partition import aligned
from gradquorum.core.errors import DeadlineExceededError, InvalidArgumentError, ResourceExhaustedError
from gradquorum.core.rounds.records import ApplyOptions
from gradquorum.core.system.memfd import map_private
from gradquorum.targets.codec import from_text, to_text
from gradquorum.targets.process.client.apply import Sender
from gradquorum.targets.process.client.connection import Connection
from gradquorum.targets.process.client.session import Client
from gradquorum.targets.process.protocol import messages as m
from gradquorum.targets.process.protocol.layout import num_bytes_of, write, write_file
from gradquorum.targets.process.protocol.memory import as_bytes

_DTYPES = {dtype.str: dtype for dtype in map(np.dtype, "BHILQbhilqefd")}
"""Those of states; no others are let in."""
_ROOM_SECONDS = 1.0
"""How long a state waits for room: the memory of a round that has just been taken is free soon."""


class _Entry(msgspec.Struct, array_like=True, gc=False):
    name: m.Text
    dtype: Annotated[str, Meta(max_length=8)]
    shape: m.Sizes


_to_table = msgspec.msgpack.Encoder().encode
_from_table = msgspec.msgpack.Decoder(list[_Entry])


def _with_table(state: Mapping[str, Any]) -> list[NDArray[Any]]:
    """Return what goes into memory for a state: its table, as bytes, and then its arrays.

    Raises:
        InvalidArgumentError: it is none.
    """
    entries = []
    for name, array in state.items() if isinstance(state, Mapping) else [(None, None)]:
        if not isinstance(name, str) or not isinstance(array, np.ndarray) or array.dtype.str not in _DTYPES:
            raise InvalidArgumentError(
                f"state: expected a mapping of names to plain arrays, as state_dict() returns it; got {name!r}: "
                f"{type(array).__name__}"
            )
        entries.append(_Entry(to_text(name), array.dtype.str, array.shape))
    return [np.frombuffer(_to_table(entries), np.uint8), *state.values()]


def unpack(memory: NDArray[np.uint8], table_bytes: int) -> dict[str, NDArray[Any]]:
    """Return the state that lies in some memory, as views of it. What the arrays mean remains to be checked.

    Raises:
        ValueError: there is none.
    """
    if table_bytes > len(memory):
        raise ValueError("the table does not fit into its memory")
    try:
        table = _from_table.decode(memory[:table_bytes].tobytes())
    except msgspec.MsgspecError as error:  # a ValueError only from msgspec 0.21 on
        raise ValueError(f"no table of a state: {error}") from error
    state: dict[str, NDArray[Any]] = {}
    end = table_bytes
    for entry in table:
        dtype = _DTYPES.get(entry.dtype)
        if dtype is None:
            raise ValueError("no dtype of a state")
        start = aligned(end)
        end = start + math.prod(entry.shape) * dtype.itemsize  # Python's integers do not overflow
        if end > len(memory):
            raise ValueError("the arrays do not fit into their memory")
        state[from_text(entry.name)] = memory[start:end].view(dtype).reshape(entry.shape)
    return state


def pack(state: Mapping[str, NDArray[Any]]) -> tuple[m.State, int]:
    """Return the reply that announces a state, and the descriptor of the memory that holds it.

    Raises:
        ResourceExhaustedError: there is no shared memory.
    """
    arrays = _with_table(state)
    return m.State(num_bytes_of(arrays), len(arrays[0])), write_file(arrays)


def receive_state(client: Client, handle: int) -> dict[str, NDArray[Any]]:
    """Ask for the state of a round. The arrays are views of memory that is this process's own.

    Raises:
        GradQuorumError: what the server answered.
        UnavailableError: the server is gone.
    """

    def receive(connection: Connection) -> Any:
        reply = client.exchange(connection, m.GetState(handle))
        if type(reply) is m.Failure:
            return reply
        descriptor = connection.channel.receive_descriptor()
        try:
            return map_private(descriptor, reply.num_bytes), reply.table_bytes
        finally:
            os.close(descriptor)

    memory, table_bytes = client.with_connection(receive)
    return unpack(as_bytes(memory), table_bytes)


def send_state(client: Client, handle: int, sender: Sender, state: Mapping[str, Any]) -> None:
    """Let a state take the place of what the round holds.

    Raises:
        GradQuorumError: what the server answered. Nothing has changed.
        UnavailableError: the server is gone.
    """
    arrays = _with_table(state)

    def send(connection: Connection) -> Any:
        while True:
            block = sender.block(connection, num_bytes_of(arrays), ApplyOptions(None, timeout=_ROOM_SECONDS))
            if isinstance(block, m.Failure):
                return block
            write(connection.free.pop(block), arrays)
            reply = client.exchange(connection, m.LoadState(handle, block, len(arrays[0])), outcome_known=False)
            if type(reply) is not m.Reclaimed:  # at most once, as for gradients
                return reply
            connection.give_back((), reply.reclaimed)

    try:
        client.with_connection(send)
    except DeadlineExceededError as error:  # no room, where applies would wait for it
        raise ResourceExhaustedError(f"no room for the state: {error}") from error
