"""The messages between an accumulator's Ray actors and its clients, the processes that use it.

The *shards* are the actors that store the gradients' rows. The *coordinator* is the actor that tracks their metadata.

A gradient has one array for each table or dense parameter, called a *member*. A client first sends the rows to the
shards, as `Rows` under a `Key`. Once all rows have arrived, it sends an `Offer` with the metadata to the coordinator,
which accepts or rejects the gradient without seeing any values.

A *take* is one `take_grad` call. A *round* is the set of gradients that a take merges, by averaging or summing them.
The coordinator answers a take with a `Plan` for each member, which lists the gradients to merge. The client sends the
plans to the shards, joins their results in id order, and acknowledges the round. The round is then *delivered*. The
coordinator stores its new state on every shard, as a `RollbackPoint`, and the shards free the rows.

    message                      how many                                            bytes
    rows to a shard              1 for each gradient and shard that gets rows        rows / shards
    offer, and its receipt       1 for each gradient, or for each batch of them      about 500 a gradient
    take, acknowledgment         2 for each round                                    about 100 a plan entry
    plan to a shard              1 for each round and shard                          about 100 a plan entry
    the shard's result           1 for each round and shard                          merged rows / shards
    compaction, keys to free     1 each for each shard and compaction                about 50 a gradient
    rollback point to a shard    1 for each round, `publish` and `set_global_step`   about 200 a worker

A *compaction* sums gradients before the take, to save memory. `publish` tells workers that new parameters are ready.

When an actor dies, the accumulator returns to the rollback point, and workers must resend their undelivered gradients.
So each client tracks its gradients until their delivery is *final*: recorded on every shard, and impossible to undo.
Ctrl-C or a cancellation can undo a take until the client that made the take starts its next one.

An *incarnation* is the period between two rollbacks. A round's *serial* is its number within the incarnation. Workers
number their gradients, so that duplicates can be detected. `Marks` is a set of one worker's recent sequence numbers.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, NamedTuple

from gradquorum.core.rounds.dedup import Marks
from gradquorum.core.rounds.membership import Worker
from gradquorum.core.rounds.records import ApplyOptions
from gradquorum.core.system.clock import Deadline
from gradquorum.core.values.receipts import ApplyReceipt

Key = tuple[bytes, int]
"""A gradient's identifier: the random token of the sending process, and a number that is unique within that process."""
TakeKey = tuple[bytes, int]
"""A take's identifier: the random token of the calling process, and the number that this process gave to the take."""
Stamp = tuple[int, int]
"""A parameter update's identifier: its incarnation, and the number of updates sent in that incarnation."""


class Rows(NamedTuple):
    """One shard's rows of one member of a gradient."""

    indices: Any
    """The int64 ids, of shape `[n]`, or None for a dense member."""
    values: Any
    """The rows, of shape `[n, *row]`, or the whole array for a dense member."""


class Part(NamedTuple):
    """The serialized form of `Rows`."""

    num_rows: int | None
    """The number of rows, or None for a dense member."""
    shape: tuple[int, ...]
    """The shape of a row, or of the whole array for a dense member."""
    buffers: tuple[Any, ...]
    """The data, without empty arrays. A sparse member's ids and values are in one packed buffer or in two buffers."""


class PartMetadata(NamedTuple):
    """The coordinator's view of one member of a gradient: everything but the values."""

    shards: tuple[int, ...]
    """The shards that hold some of its rows."""
    num_bytes: int
    finite: bool
    late_error: str | None
    """The message of a shape error that the client found, and that the coordinator must raise."""
    row_shape: tuple[int, ...] | None


class Prepared(NamedTuple):
    """One gradient, ready to be sent."""

    number: int
    """The number in its `Key`."""
    metadata: tuple[PartMetadata, ...]
    options: ApplyOptions
    parts: Mapping[int, Mapping[int, Part]]
    """The serialized rows, by shard and member."""
    deadline: Deadline | None = None
    """The deadline for submitting the gradient, including all retries."""


class OfferedPart(NamedTuple):
    """One member of an offer. It mimics an in-process gradient, so the coordinator can reuse the in-process code."""

    content: OfferedContent
    borrowed: bool
    """Whether the values share the caller's memory. This is always False on the coordinator."""
    late_error: str | None
    row_shape: tuple[int, ...] | None


class OfferedContent(NamedTuple):
    """The location and size of one member of a gradient."""

    key: Key
    shards: tuple[int, ...]
    """The shards that hold some of its rows."""
    num_bytes: int
    finite: bool
    row_shape: tuple[int, ...] | None
    offered: tuple[tuple[Worker, int], ...]
    """``((worker, sequence_number),)``, or ``()`` if the gradient has no worker or no sequence number."""


class Offer(NamedTuple):
    """The metadata of one gradient whose rows are already on the shards, for the coordinator to accept or reject."""

    key: Key
    shards: tuple[int, ...]
    """The shards that hold rows of any member."""
    parts: tuple[OfferedPart, ...]
    options: ApplyOptions


class Entry(NamedTuple):
    """One gradient in a plan, or the sum of several after a compaction."""

    key: Key
    weight: float
    shards: tuple[int, ...] | None
    """The shards that hold some of its rows, or None for all shards, as after a compaction."""


class Plan(NamedTuple):
    """The gradients to merge for one member, in order."""

    member: int
    entries: tuple[Entry, ...]
    shape: tuple[int, ...]
    num_gradients: int


class Detached(NamedTuple):
    """The reply to a take: a complete round, which accepts no more gradients and is ready to be merged."""

    plans: tuple[Plan, ...]
    num_gradients: int
    step: int
    workers: tuple[Worker, ...]
    left_out: tuple[int, ...]
    """The indices of the members that every gradient omitted."""


class Opened(NamedTuple):
    """The reply to a client that opens the accumulator, as each accumulator object does when it is created."""

    engine_name: str
    """Which code does the arithmetic: "native" (C++) or "reference" (NumPy)."""
    spec: Any
    """The accumulator's `RoundSpec`: its members' dtypes and shapes, and its options."""
    incarnation: int
    shards: tuple[Any, ...]
    """The handles of the shard actors."""
    bounds: tuple[int, ...] | None
    """The id boundaries between shards, or None for hash partitioning. See `parts_of`."""
    num_workers: int
    """The number of workers that had already joined, and had not left."""


class Abandoned(NamedTuple):
    """The reply to a client that abandons its attempt to open the accumulator."""

    is_ending: bool
    """Whether the accumulator's actors are about to exit."""
    unanswered: tuple[int, ...]
    """The shards that the coordinator is still waiting for."""
    resources: Mapping[str, Any]
    """The resources that each shard requires."""


class ApplyReply(NamedTuple):
    """The coordinator's reply to one offer: the receipt, and which earlier gradients the client can stop tracking."""

    receipt: ApplyReceipt
    """Whether the gradient was accepted, and if not, why."""
    serial: int
    """The serial of the round that was open when the gradient arrived."""
    watermark: int
    """The serial of the oldest round that is not final. A round becomes final after it is delivered or discarded."""
    marks: Marks | None
    """The sequence numbers of the worker's gradients that were delivered or discarded, and are final."""


class WorkerProgress(NamedTuple):
    """A worker's progress, for a process that takes over as that worker."""

    sequence: int
    """The highest sequence number that the accumulator has seen, or -1."""
    undelivered: Mapping[int, int]
    """The accepted gradients whose delivery is not final, as a map from sequence number to round serial."""
    incarnation: int


class RollbackPoint(NamedTuple):
    """The state that a rollback returns to. Every shard has a copy, so that it outlives the coordinator."""

    incarnation: int
    version: int
    """A counter that increases with each rollback point, so that a shard can keep the newest one."""
    step: int
    published_step: int
    marks: Mapping[Worker, Marks]
    """Each worker's sequence numbers whose gradients were delivered or discarded."""
    members: Mapping[Worker, bool]
    """Each worker that has ever joined, and whether it is still there. Here, "member" does not mean a table."""
    delivered: tuple[TakeKey, ...]
    """The most recently delivered takes."""
    watermark: Mapping[int, int]
    """The serial of the oldest round that was neither delivered nor discarded, by incarnation."""


class Resumed(NamedTuple):
    """The reply to a client that resumes after a rollback."""

    incarnation: int
    reason: str
    marks: Mapping[Worker, Marks]
    """The sequence numbers of the delivered or discarded gradients, for each worker that the client asked about."""
    watermark: int | None
    """The serial of the oldest round that was lost when the client's last incarnation ended, or None if unknown."""
    is_durable: bool
    """Whether the accumulator has a checkpoint file, so that nothing was lost."""
    has_parameters: bool = False
    """Whether the shards also store the model's parameters."""


class Published(NamedTuple):
    """The step whose parameters are ready. A lookup must wait until its shard has applied the update `stamp`."""

    step: int
    stamp: Stamp


class Failure(NamedTuple):
    """An error that is returned as a value, because Ray would log and wrap a raised exception."""

    error: BaseException


class Aborted(NamedTuple):
    """The reply to a call that was aborted because its incarnation has ended."""

    reason: str
    began: bool = False
    """Whether this answers a take that had already begun to wait or to merge."""
