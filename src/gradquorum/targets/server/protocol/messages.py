"""The messages between a server, which holds accumulators, and its client processes on the same machine.

Every message is a msgpack array that begins with its tag. A message that cannot be decoded closes its connection.
`codec.py` serializes messages, `channel.py` frames them, and `layout.py` and `state.py` define the layout of arrays.

Requests are answered in order. A client opens one connection for each concurrent call.

In this table, a "descriptor" is the file descriptor of shared memory.

    request             answer
    1 Hello             32 Welcome
    2 Open              33 Opened
    3 Close             38 Result: the number of gradients discarded
    4 Release           none
    5 Allocate          34 Allocated, and a descriptor
    6 Apply             35 ApplyReply, or 47 Reclaimed
    7 Take              36 Taken or 37 Withdrawn; with `announce`, 43 Queued and 42 Detached can come first
    8 Cancel            none; the canceled take is answered instead
    9 Acknowledge       Result, if asked for
    10 Retract          none
    11 Control          Result
    12 GetState         46 State, and a descriptor
    14 WaitPublished    Result
    15 Join             Result
    16 Goodbye          none
    17 Leave            Result
    18 LoadState        Result, or Reclaimed
    19 GetOverviews     48 Overviews

Client and server must run the same release, so any release may change any message, except those of the handshake. The
framing, the authentication, `Hello`, `Welcome` and `Failure` must stay readable for every release, because they tell a
client that its server runs another one.

Any request may be answered with 44 Failure. A waiting client receives 40 Heartbeat, and every session receives 41 Bye
when the server closes.

`Apply` submits a gradient, with one request and one reply. The client validates the gradient, and sums the rows of
duplicate ids. If the accumulator sums in a wider dtype than the gradient's, the server sums those rows instead. The
client writes the gradient to a buffer. The accumulator uses large gradients in place, and copies small ones.

The result of a take is written to new shared memory, which the client maps copy-on-write. Small gradients and results
are sent inside the message instead of in shared memory.
"""

from __future__ import annotations

from typing import Annotated, Any, Literal

from msgspec import Meta, Struct

from gradquorum.core.errors import InvalidArgumentError
from gradquorum.core.rounds.activity import Recording
from gradquorum.core.rounds.batch_set import BatchSet
from gradquorum.core.rounds.quorum import LiveQuorum
from gradquorum.core.rounds.records import Finish, Overview

VERSION = 4
"""The version of the handshake, which never changes. It makes a server that compares no releases reject the client."""
MAX_TEXT_BYTES = 1 << 18
MAX_MEMBERS = 4096
MAX_IDS = 4096
"""The maximum number of handles or buffers in one message."""

Int64 = Annotated[int, Meta(ge=-(2**63), le=2**63 - 1)]
Size = Annotated[int, Meta(ge=0, le=2**63 - 1)]
Sizes = Annotated[tuple[Size, ...], Meta(max_length=64)]
Text = Annotated[bytes, Meta(max_length=MAX_TEXT_BYTES)]
Token = Annotated[bytes, Meta(min_length=16, max_length=16)]
Seconds = Annotated[float, Meta(ge=0)] | None
Ids = Annotated[tuple[Size, ...], Meta(max_length=MAX_IDS)]
Positions = tuple[tuple[Text, Size], ...]
"""Workers, each with its position."""
Word = Annotated[str, Meta(max_length=32)] | Int64 | float | None


class _Message(Struct, array_like=True, gc=False):
    pass


# Parts of messages


class Part(_Message):
    """The size of one member of a gradient or result. `layout.py` computes the arrays' offsets from it."""

    num_rows: Size | None
    """The number of rows, or None for a dense member."""
    shape: Sizes | None
    """The shape of a row or of a dense array, or None if the member is omitted."""


Parts = Annotated[tuple[Part, ...], Meta(max_length=MAX_MEMBERS)]


class MemberSpec(_Message):
    """The name, dtype, shape and reduction of one of an accumulator's tensors."""

    name: Text
    sparse: bool | Literal["keyed"]
    """Whether the tensor is sparse, or "keyed" for a keyed (hash) table.

    Checkpoints store this struct, so its fields are part of the file format.
    """
    dtype: Annotated[bytes, Meta(max_length=32)]
    shape: Annotated[tuple[Size | None, ...], Meta(max_length=64)]
    reduction_type: Annotated[bytes, Meta(max_length=32)]


class Spec(_Message):
    """An accumulator's tensors and options. Checkpoints store it too, so its fields are part of the file format."""

    kind: Text
    """The name of the accumulator's class."""
    members: Annotated[tuple[MemberSpec, ...], Meta(max_length=MAX_MEMBERS)]
    options: Annotated[dict[str, str | int | bool | None], Meta(max_length=32)]
    """All options except `staleness`."""
    staleness: Annotated[tuple[Word, ...], Meta(max_length=8)] = ("_Strict",)
    """The rule for stale gradients, as a name and numeric arguments. Code is never sent."""


class Request(_Message):
    """A message from a client."""


class Hello(Request, tag=1):
    """Begin a session, or add a connection to one. Never change this message: every release must read it."""

    version: int
    session: Token | None
    release: str | None = None
    """The client's release. 0.12.0 and earlier send none."""


class Open(Request, tag=2):
    """Create an accumulator, or attach to the existing one that is named `shared_name`."""

    shared_name: Text
    spec: Spec | None
    """The expected spec, or None to attach to an accumulator with any spec."""
    create: bool
    """Whether to create the accumulator if it does not exist."""


class Close(Request, tag=3):
    """Close a handle. With `for_all`, close all handles of its accumulator."""

    handle: Size
    for_all: bool


class Release(Request, tag=4):
    """Release handles that the client has garbage-collected. There is no reply."""

    handles: Ids


class Allocate(Request, tag=5):
    """Ask for a buffer of shared memory to write a gradient to."""

    handle: Size
    num_bytes: Size
    timeout: Seconds
    spare: Ids
    """Buffers that the client no longer needs, and that the server may free."""
    local_step: Int64 | None
    worker: Text | None
    sequence: Size | None
    """The last three fields are as in `apply_grad`.

    They let the server recognize a stale or resent gradient early, so that the client need not wait for free memory.
    """


class Apply(Request, tag=6):
    """Submit a gradient that is stored in a buffer or `inline`. The fields after `parts` are as in `apply_grad`."""

    handle: Size
    buffer: Size | None
    inline: bytes | None
    parts: Parts
    local_step: Int64 | None
    worker: Text | None
    sequence: Size | None
    weight: float
    timeout: Seconds
    hold: tuple[Int64 | None, Size, Annotated[float, Meta(ge=0)]] | None
    """The quota's fields and the seconds of a `Hold`. The reply then waits until the worker may begin its next step."""
    position: Size | None = None
    metrics: dict[str, float] | None = None
    batch: Size | None = None


class Take(Request, tag=7):
    """Wait for a round. `num_required`, `timeout` and `exact` are as in `take_grad`."""

    handle: Size
    number: Size
    """A counter that identifies the take on this connection."""
    num_required: Int64 | LiveQuorum
    timeout: Seconds
    exact: bool
    announce: bool
    """Whether the server sends `Queued` when the take is queued, and `Detached` when it can no longer be canceled."""


class Cancel(Request, tag=8):
    """Cancel this connection's take if it is still waiting. The only reply is the reply to the take."""


class Acknowledge(Request, tag=9):
    """Confirm that the result has arrived, so that the server does not give the round to another take."""

    reply: bool
    """Whether to reply with a `Result`.

    If set, the round counts as delivered only once the client has read the reply. If the client dies first, the next
    take gets the round.
    """
    final: bool
    """Whether the client guarantees that no `Retract` will follow."""


class Retract(Request, tag=10):
    """Undo an `Acknowledge`, because the result never reached the caller. There is no reply."""

    number: Size
    """The `number` of the `Take`. A `Retract` for any take but the latest is ignored."""


class Control(Request, tag=11):
    """Run a short, non-blocking operation on an accumulator, such as reading its step. See `control.py`."""

    handle: Size
    name: Annotated[str, Meta(max_length=32)]
    arguments: Annotated[tuple[Int64 | bool | float | Text | Positions | BatchSet | None, ...], Meta(max_length=8)] = ()


class GetState(Request, tag=12):
    """Ask for an accumulator's state."""

    handle: Size


class WaitPublished(Request, tag=14):
    """Wait until the process that runs the optimizer announces that the parameters of a step are ready."""

    handle: Size
    step: Int64 | None
    """None waits for the worker's next batch."""
    timeout: Seconds
    worker: Text | None
    """If set, the wait also ends if the open round needs this worker again, and the result includes its position."""


class Join(Request, tag=15):
    """Register a worker with an accumulator, until the worker leaves or this session ends."""

    handle: Size
    worker: Text


class Leave(Request, tag=17):
    """Mark a worker as having left."""

    handle: Size
    worker: Text
    finish: Finish | None
    """None if the worker has died."""


class Goodbye(Request, tag=16):
    """Announce that the client process is exiting cleanly, which closes its handles. There is no reply."""


class LoadState(Request, tag=18):
    """Restore the accumulator from the state that the client wrote to a buffer, and free the buffer."""

    handle: Size
    buffer: Size
    table_bytes: Size
    """The length of the table of contents at the start of the buffer. See `state.py`."""


class GetOverviews(Request, tag=19):
    """Ask for monitoring snapshots of all accumulators."""


class Reply(_Message):
    """A message from the server."""


class Welcome(Reply, tag=32):
    """The reply to `Hello`. Never change this message: every release must read it."""

    release: str
    """The server's release."""
    session: Token | None
    """The token of the connection's session, or None if the releases differ. The server then disconnects."""


class Opened(Reply, tag=33):
    """The reply to `Open`, with the new handle."""

    handle: Size
    engine_name: Text
    """Which code does the arithmetic: "native" (C++) or "reference" (NumPy)."""
    spec: Spec | None
    num_workers: Size
    """The number of workers that have joined and not left."""


class Allocated(Reply, tag=34):
    """The reply to `Allocate`: a new buffer, whose descriptor follows. For the other fields, see `ApplyReply`."""

    buffer: Size
    num_bytes: Size
    freed: Ids
    reclaimed: Ids


class ApplyReply(Reply, tag=35):
    """The reply to `Apply`: the fields of the `ApplyReceipt`, and changes to the connection's buffers."""

    status: Annotated[int, Meta(ge=0, le=15)]
    """Whether the gradient was accepted, and if not, why. It is an index into `ApplyStatus`."""
    step: Int64
    lag: Annotated[int, Meta(ge=0)]
    """The number of steps by which the gradient is behind. It can exceed int64, but fits in msgpack's uint64."""
    num_accumulated: Size
    first_status: Annotated[int, Meta(ge=0, le=15)] | None
    """If the gradient was sent before, its status at that time, if still known."""
    freed: Ids
    """Buffers that this connection may write to again."""
    reclaimed: Ids
    """Buffers whose memory the server has released. The client must unmap them."""
    start: tuple[Int64, Size | None] | None = None
    """After a hold, what the worker may begin with, or None if the hold has ended early."""


class Taken(Reply, tag=36):
    """The result of a take, inline or in shared memory whose descriptor follows. The client must acknowledge it."""

    parts: Parts
    num_bytes: Size
    inline: bytearray | None
    num_gradients: Size
    step: Int64
    workers: tuple[Text, ...]
    left_out: Annotated[tuple[Size, ...], Meta(max_length=MAX_MEMBERS)]
    """The indices of the members that every gradient omitted."""
    weight: float | None = None
    metrics: dict[str, float] | None = None
    positions: Positions = ()
    batches: BatchSet | None = None


class Withdrawn(Reply, tag=37):
    """The take was canceled before a round was assigned to it."""


class Result(Reply, tag=38):
    """The result of a control operation, or the integer result of another request."""

    value: Any


class Heartbeat(Reply, tag=40):
    """A sign of life while the server is still working on the reply."""


class Bye(Reply, tag=41):
    """The server has shut down cleanly."""


class Detached(Reply, tag=42):
    """A round has been assigned to the take. The server is computing the result, which will follow."""


class Queued(Reply, tag=43):
    """The take is in the queue."""


class Failure(Reply, tag=44):
    """An error, for the caller to raise. It can answer `Hello`, so it must stay readable for every release."""

    error: Annotated[str, Meta(max_length=64)]
    message: Text
    numbers: dict[str, int | bool | None]
    """The error's numeric attributes, by name."""
    left: tuple[Text, ...] = ()
    """The error's `left` attribute: the workers that have left."""
    freed: Ids = ()
    """Buffers that this connection may write to again."""


class State(Reply, tag=46):
    """An accumulator's state, in shared memory whose descriptor follows."""

    num_bytes: Size
    table_bytes: Size


class Reclaimed(Reply, tag=47):
    """The request was ignored, because it named a buffer that the server had released. Retry with a new buffer."""

    reclaimed: Ids
    """Buffers whose memory the server has released. The client must unmap them."""


class AccumulatorOverview(_Message):
    """One accumulator's monitoring snapshot."""

    shared_name: Text
    overview: Overview
    """The overview's own `workers` and `missing` are empty. The next two fields hold their values, encoded as bytes."""
    workers: tuple[Text, ...]
    missing: tuple[Text, ...]
    """The live workers that have no gradient in the current round."""
    recording: Recording
    """The counters and timestamps from which statistics are computed."""
    num_failed_saves: Size
    save_error: bytes | None


class Overviews(Reply, tag=48):
    """Monitoring snapshots of all accumulators."""

    accumulators: tuple[AccumulatorOverview, ...]
    unavailable: dict[Text, bytes]
    """The accumulators that could not be restored from their checkpoints, with the reason."""


def check(condition: bool, words: str) -> None:
    """Reject a message with invalid fields. Only a broken or hostile client sends one."""
    if not condition:
        raise InvalidArgumentError(f"message: {words}")
