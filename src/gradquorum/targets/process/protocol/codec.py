"""How messages become bytes and are read again, and who may send which."""

from __future__ import annotations

import msgspec
from msgspec import Struct

from gradquorum.core.errors import InvalidArgumentError
from gradquorum.targets.process.protocol import messages as m

FROM_CLIENT = msgspec.msgpack.Decoder(
    m.Hello
    | m.Open
    | m.Close
    | m.Release
    | m.Lend
    | m.Apply
    | m.Take
    | m.Cancel
    | m.Acknowledge
    | m.Retract
    | m.Control
    | m.GetState
    | m.WaitPublished
    | m.Join
    | m.Goodbye
    | m.Leave
    | m.LoadState
    | m.GetOverviews
)
FROM_SERVER = msgspec.msgpack.Decoder(
    m.Welcome
    | m.Opened
    | m.Lent
    | m.Judged
    | m.Taken
    | m.Withdrawn
    | m.Result
    | m.Heartbeat
    | m.Bye
    | m.Detached
    | m.Queued
    | m.Failure
    | m.State
    | m.Reclaimed
    | m.Overviews
)
encode = msgspec.msgpack.Encoder().encode
_ALWAYS_READ_BYTES = 1 << 14
"""Every request that is shorter keeps all caps: an inline gradient is, and no group of too many members."""


def encode_request(message: Struct) -> bytes:
    """Encode what a client says, if a server will read it: one that is sent what it will not ends the session.

    Raises:
        InvalidArgumentError: it is too long.
    """
    data = encode(message)
    if len(data) > _ALWAYS_READ_BYTES:
        try:
            if len(data) > m.MAX_MESSAGE_BYTES:
                raise msgspec.ValidationError(f"{len(data)} bytes")
            FROM_CLIENT.decode(data)
        except msgspec.ValidationError as error:
            raise InvalidArgumentError(
                f"{type(message).__name__}: expected names and workers of at most {m.MAX_TEXT_BYTES} bytes, at most "
                f"{m.MAX_MEMBERS} members, and at most {m.MAX_MESSAGE_BYTES} bytes in all, got more ({error}): nothing "
                "was sent to the server; take shorter names, or several groups"
            ) from None
    return data
