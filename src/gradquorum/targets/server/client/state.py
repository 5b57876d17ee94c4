"""Client side of `state_dict` and `load_state_dict`: moves an accumulator's state through shared memory."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from numpy.typing import NDArray

from gradquorum.core.errors import DeadlineExceededError, ResourceExhaustedError
from gradquorum.core.rounds.records import ApplyOptions
from gradquorum.core.system.memfd import map_private
from gradquorum.targets.server.client.apply import Sender
from gradquorum.targets.server.client.connection import Connection
from gradquorum.targets.server.client.session import Session
from gradquorum.targets.server.protocol import messages as m
from gradquorum.targets.server.protocol.layout import num_bytes_of, write
from gradquorum.targets.server.protocol.memory import as_bytes
from gradquorum.targets.server.protocol.state import state_arrays, unpack

_ROOM_SECONDS = 1.0
"""How long `send_state` waits if the server is at its memory limit.

A short wait can help, because the server frees gradients soon after `take_grad` has returned their mean.
"""


def receive_state(session: Session, handle: int) -> dict[str, NDArray[Any]]:
    """Fetch an accumulator's state, as views of this process's private memory. Raise as `with_connection` does."""

    def receive(connection: Connection) -> Any:
        reply = session.exchange(connection, m.GetState(handle))
        if type(reply) is m.Failure:
            return reply
        memory = connection.channel.receive_descriptor(lambda descriptor: map_private(descriptor, reply.num_bytes))
        return memory, reply.table_bytes

    memory, table_bytes = session.with_connection(receive)
    return unpack(as_bytes(memory), table_bytes)


def send_state(session: Session, handle: int, sender: Sender, state: Mapping[str, Any]) -> None:
    """Load a state into the accumulator.

    Raises:
        GradQuorumError: the server replied with this error. Nothing has changed.
        UnavailableError: the server is gone.
    """
    arrays = state_arrays(state)

    def send(connection: Connection) -> Any:
        while True:
            # Get the number of a shared buffer: an unused one from an earlier request, or a new one.
            buffer = sender.buffer(connection, num_bytes_of(arrays), ApplyOptions(None, timeout=_ROOM_SECONDS))
            if isinstance(buffer, m.Failure):
                return buffer
            write(connection.free.pop(buffer), arrays)
            reply = session.exchange(connection, m.LoadState(handle, buffer, len(arrays[0])), outcome_known=False)
            # `Reclaimed` means that the server had already released that unused buffer. The loop retries at most once,
            # because a new buffer is never released before its first use.
            if type(reply) is not m.Reclaimed:
                return reply
            connection.give_back((), reply.reclaimed)

    try:
        session.with_connection(send)
    except DeadlineExceededError as error:  # The server was still at its memory limit after `_ROOM_SECONDS`.
        raise ResourceExhaustedError(f"the server has no room for the state: {error}") from error
