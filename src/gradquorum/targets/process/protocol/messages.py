"""The messages between client and server: typed, with capped lengths.

Every message is a msgpack array that begins with its number. A message that cannot be decoded closes its connection.
`codec.py` serializes them, `channel.py` frames them, and `layout.py` and `state.py` say how arrays lie in memory.

Requests are answered in order. A client opens one connection for each call under way, and one more whose end ends its
session. These are the messages of version 3:

    request             answer
    1 Hello             32 Welcome
    2 Open              33 Opened
    3 Close             38 Result: the number of gradients discarded
    4 Release           none
    5 Lend              34 Lent, and a descriptor
    6 Apply             35 Judged, or 47 Reclaimed
    7 Take              if asked for, 43 Queued and 42 Detached; then 36 Taken or 37 Withdrawn
    8 Cancel            that of the take
    9 Acknowledge       Result, if asked for. If the client dies without reading it, the round is not delivered
    10 Retract          none
    11 Control          Result
    12 GetState         46 State, and a descriptor
    14 WaitPublished    Result
    15 Join             Result
    16 Goodbye          none
    17 Leave            Result
    18 LoadState        Result, or Reclaimed
    19 GetOverviews     48 Overviews

Any request may get 44 Failure. A waiting client gets 40 Heartbeat, and a session gets 41 Bye when the server closes.

An apply is one request and one reply. The worker validates the gradient and merges its repeats, unless sums are wider
than the dtype: then the server merges. The worker writes the gradient once, to a block of shared memory that the server
has lent to this connection. The round holds large values in place, and copies small ones. Only that connection reuses
a block, once nothing reads it. A result goes into new shared memory, which the taker maps privately. Small gradients
and results travel in the message instead.
"""

from __future__ import annotations

from typing import Annotated, Any, Literal

from msgspec import Meta, Struct

from gradquorum.core.errors import InvalidArgumentError
from gradquorum.core.rounds.activity import Recording
from gradquorum.core.rounds.records import Overview

VERSION = 3
"""Protocol version. The handshake fails with a clear error if client and server differ."""
MAX_MESSAGE_BYTES = 1 << 20
"""Limit on the length of a request."""
MAX_TEXT_BYTES = 1 << 18
MAX_MEMBERS = 4096
MAX_IDS = 4096
"""Limit on the handles or blocks that one message names."""

Int64 = Annotated[int, Meta(ge=-(2**63), le=2**63 - 1)]
Size = Annotated[int, Meta(ge=0, le=2**63 - 1)]
Sizes = Annotated[tuple[Size, ...], Meta(max_length=64)]
Text = Annotated[bytes, Meta(max_length=MAX_TEXT_BYTES)]
Token = Annotated[bytes, Meta(min_length=16, max_length=16)]
Seconds = Annotated[float, Meta(ge=0)] | None
Ids = Annotated[tuple[Size, ...], Meta(max_length=MAX_IDS)]
Word = Annotated[str, Meta(max_length=32)] | Int64 | float | None


class _Message(Struct, array_like=True, gc=False):
    pass


# Parts of messages


class Part(_Message):
    """One member of a gradient or result. `layout.py` computes from it where the arrays lie."""

    num_rows: Size | None
    """None for a dense member."""
    shape: Sizes | None
    """Shape of a row, or of a dense array; None if the member is left out."""
    late_error: Text | None = None


Parts = Annotated[tuple[Part, ...], Meta(max_length=MAX_MEMBERS)]


class MemberSpec(_Message):
    """One member of a round."""

    name: Text
    sparse: bool | Literal["keyed"]
    """Not a field of its own: a release without keyed members would skip that, and misread a checkpoint."""
    dtype: Annotated[bytes, Meta(max_length=32)]
    shape: Annotated[tuple[Size | None, ...], Meta(max_length=64)]
    reduction_type: Annotated[bytes, Meta(max_length=32)]


class Spec(_Message):
    """The spec of a round. Also stored in checkpoints, so its fields are file format."""

    kind: Text
    members: Annotated[tuple[MemberSpec, ...], Meta(max_length=MAX_MEMBERS)]
    options: Annotated[dict[str, str | int | bool | None], Meta(max_length=32)]
    """All but `staleness`."""
    staleness: Annotated[tuple[Word, ...], Meta(max_length=8)] = ("_Strict",)
    """The staleness policy as name and numbers: code never travels."""


# Requests


class Hello(_Message, tag=1):
    """Begin a session, or add a connection to one."""

    version: int
    session: Token | None


class Open(_Message, tag=2):
    """Create a round or attach to the one of that name."""

    shared_name: Text
    spec: Spec | None
    """None: attach to whatever it is."""
    create: bool
    """Whether the round is made if it is not there."""


class Close(_Message, tag=3):
    """Close a handle, or all handles of its round."""

    handle: Size
    for_all: bool


class Release(_Message, tag=4):
    """Forget handles that nobody can use any more. Has no reply."""

    handles: Ids


class Lend(_Message, tag=5):
    """Ask for a block of shared memory to write a gradient to."""

    handle: Size
    num_bytes: Size
    timeout: Seconds
    spare: Ids
    """Blocks that may be taken back for it."""
    local_step: Int64 | None = None
    worker: Text | None = None
    sequence: Size | None = None
    """As in `Apply`: a gradient that the round drops does not wait for room."""


class Apply(_Message, tag=6):
    """Offer a gradient that lies in a block, or in the message."""

    handle: Size
    block: Size | None
    inline: bytes | None
    parts: Parts
    local_step: Int64 | None
    worker: Text | None
    sequence: Size | None
    weight: float
    timeout: Seconds


class Take(_Message, tag=7):
    """Wait for a round."""

    handle: Size
    number: Size
    """Sequence number of the take on this connection."""
    num_required: Int64
    timeout: Seconds
    exact: bool
    announce: bool
    """Whether to say `Queued` once it is in the queue, and `Detached` once it cannot be cancelled any more."""


class Cancel(_Message, tag=8):
    """End the take that this connection waits for, if it has not been decided. The take itself is answered."""


class Acknowledge(_Message, tag=9):
    """The result has arrived: the round is delivered."""

    reply: bool
    final: bool
    """Whether it cannot be lost any more: no `Retract` will follow."""


class Retract(_Message, tag=10):
    """The result was lost after all: the round is not delivered. Has no reply."""

    number: Size
    """Sequence number of the take. A `Retract` for any other take is ignored."""


class Control(_Message, tag=11):
    """Run a control operation: see `control.py`."""

    handle: Size
    name: Annotated[str, Meta(max_length=32)]
    arguments: Annotated[tuple[Int64 | bool | float | Text | None, ...], Meta(max_length=8)] = ()


class GetState(_Message, tag=12):
    """Ask for the state of a round."""

    handle: Size


class WaitPublished(_Message, tag=14):
    """Wait until a step is published."""

    handle: Size
    step: Int64
    timeout: Seconds


class Join(_Message, tag=15):
    """Count a worker as live for as long as this session."""

    handle: Size
    worker: Text


class Leave(_Message, tag=17):
    """Count a worker as gone."""

    handle: Size
    worker: Text


class Goodbye(_Message, tag=16):
    """The process ends in an orderly way: its handles are closed. Has no reply."""


class LoadState(_Message, tag=18):
    """Load the state that lies in a block into the round. This frees the block."""

    handle: Size
    block: Size
    table_bytes: Size
    """Length of the table at the block's start: see `state.py`."""


class GetOverviews(_Message, tag=19):
    """Ask for monitoring snapshots of all rounds."""


# Replies


class Welcome(_Message, tag=32):
    """The connection belongs to this session."""

    version: int
    session: Token


class Opened(_Message, tag=33):
    """A handle on a round."""

    handle: Size
    engine_name: Text
    spec: Spec | None
    num_workers: Size
    """Workers that were already live."""


class Lent(_Message, tag=34):
    """A block of shared memory; its descriptor follows."""

    block: Size
    num_bytes: Size
    freed: Ids
    reclaimed: Ids


class Judged(_Message, tag=35):
    """The receipt of an apply, and news of the connection's blocks."""

    status: Annotated[int, Meta(ge=0, le=15)]
    step: Int64
    lag: Annotated[int, Meta(ge=0)]
    """The difference of two int64 steps, which msgpack's unsigned 64 bits can hold."""
    num_accumulated: Size
    first_status: Annotated[int, Meta(ge=0, le=15)] | None
    freed: Ids
    """Blocks that this connection may write to again."""
    reclaimed: Ids
    """Blocks that the server has freed."""


class Taken(_Message, tag=36):
    """A merged round, inline or in memory whose descriptor follows. It waits to be acknowledged."""

    parts: Parts
    num_bytes: Size
    inline: bytearray | None
    num_gradients: Size
    step: Int64
    workers: tuple[Text, ...]
    left_out: Annotated[tuple[Size, ...], Meta(max_length=MAX_MEMBERS)]
    """The numbers of members that all gradients left out."""


class Withdrawn(_Message, tag=37):
    """The take was cancelled in time."""


class Result(_Message, tag=38):
    """The reply to a control operation, or the number that another request returns."""

    value: Any


class Heartbeat(_Message, tag=40):
    """The reply is still to come."""


class Bye(_Message, tag=41):
    """The server has been closed in an orderly way."""


class Detached(_Message, tag=42):
    """The round is detached: its merge begins, and the result will come."""


class Queued(_Message, tag=43):
    """The take is in the queue."""


class Failure(_Message, tag=44):
    """An error, for the caller to raise."""

    error: Annotated[str, Meta(max_length=64)]
    message: Text
    numbers: dict[str, int | bool | None]
    left: tuple[Text, ...] = ()
    freed: Ids = ()


class State(_Message, tag=46):
    """The state of a round, in memory whose descriptor follows."""

    num_bytes: Size
    table_bytes: Size


class Reclaimed(_Message, tag=47):
    """The request had no effect, because the server had freed its block. The client retries with another."""

    reclaimed: Ids
    """Blocks that the server has freed."""


class RoundOverview(_Message):
    """Part of `Overviews`: a `RoundStatus`. Names need encoding, so the overview's workers travel beside it."""

    shared_name: Text
    overview: Overview
    workers: tuple[Text, ...]
    missing: tuple[Text, ...]
    recording: Recording
    num_failed_saves: Size
    save_error: bytes | None


class Overviews(_Message, tag=48):
    """Monitoring snapshots of all rounds."""

    rounds: tuple[RoundOverview, ...]
    unavailable: dict[Text, bytes]
    """The rounds that could not be restored, with the reason."""


def check(condition: bool, words: str) -> None:
    """Refuse a message with invalid fields. Only a broken or hostile client sends one."""
    if not condition:
        raise InvalidArgumentError(f"message: {words}")
