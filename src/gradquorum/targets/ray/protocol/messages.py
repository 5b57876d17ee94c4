"""The messages between clients, the coordinator and the shards.

A gradient travels in two halves. Its rows go to the shards, as `Rows`, under a `Key`; once all of them are there, an
`Offer` goes to the coordinator, which judges it without ever seeing a value. A take is answered with a `Plan` for each
member, which the taker has the shards merge. The taker puts the parts in order and acknowledges. The coordinator then
records the delivery on every shard, and they free the rows.

    message                          how many                                            bytes
    rows to a shard                  1 for each gradient and shard with some of it       rows / shards
    offer, and its receipt           1 for each call; a pipeline batches gradients       about 500 a gradient
    take, acknowledgement            2 for each round                                    about 100 a block
    plan to a shard                  1 for each round and shard                          about 100 a block
    its result                       the same                                            merged rows / shards
    compaction, and what to free     1 each for each shard and compaction                about 50 a gradient
    record to a shard                1 for each round, `publish` and `set_global_step`   about 200 a worker

Until every shard has the record, each process remembers what its workers would have to send again after a rollback.
Where a take can still be undone, as in the main thread or a coroutine, that lasts until the next take.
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
"""The sender's session, and a number that is unique within it."""
TakeKey = tuple[bytes, int]
"""A session, and the number that it gave to one of its takes."""
Stamp = tuple[int, int]
"""An incarnation, and the number of updates of `Parameters` that it has sent to the shards."""


class Rows(NamedTuple):
    """One shard's rows of one member of a gradient."""

    indices: Any
    """int64 `[n]`; None for a dense member."""
    values: Any
    """`[n, *row]`; dense: the whole array."""


class Part(NamedTuple):
    """The serialized form of `Rows`."""

    num_rows: int | None
    """None for a dense member."""
    shape: tuple[int, ...]
    """The shape of a row; dense: of the array."""
    buffers: tuple[Any, ...]
    """Sparse: `PackedRows.memory`, or the ids and the values. Dense: the values. Empty arrays are left out."""


class PartMetadata(NamedTuple):
    """The coordinator's view of one member of a gradient: everything but the values."""

    shards: tuple[int, ...]
    """The shards that hold some of its rows."""
    num_bytes: int
    finite: bool
    late_error: str | None
    row_shape: tuple[int, ...] | None


class Prepared(NamedTuple):
    """One gradient, ready to be sent."""

    number: int
    """The number in its `Key`."""
    metadata: tuple[PartMetadata, ...]
    options: ApplyOptions
    parts: Mapping[int, Mapping[int, Part]]
    """By shard and member."""
    deadline: Deadline | None = None
    """The end of its timeout, across retries."""


class OfferedPart(NamedTuple):
    """One member of a gradient, as `RoundHost` reads it."""

    content: OfferedContent
    borrowed: bool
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
    """Worker and sequence of the gradient, if it has them."""


class Offer(NamedTuple):
    """One gradient whose rows are on the shards."""

    key: Key
    shards: tuple[int, ...]
    """The shards that hold rows of any member."""
    parts: tuple[OfferedPart, ...]
    options: ApplyOptions


class Entry(NamedTuple):
    """One block of a plan."""

    key: Key
    weight: float
    shards: tuple[int, ...] | None
    """The shards that hold some of its rows; None for all, as after a compaction."""


class Plan(NamedTuple):
    """The blocks to merge for one member, in order."""

    member: int
    entries: tuple[Entry, ...]
    shape: tuple[int, ...]
    num_gradients: int


class Detached(NamedTuple):
    """A round that was detached for a take."""

    plans: tuple[Plan, ...]
    num_gradients: int
    step: int
    workers: tuple[Worker, ...]
    left_out: tuple[int, ...]
    """As in `Merged`."""


class Opened(NamedTuple):
    """The reply to opening a handle."""

    engine_name: str
    spec: Any
    incarnation: int
    shards: tuple[Any, ...]
    """Handles of the shard actors."""
    bounds: tuple[int, ...] | None
    """As for `parts_of`."""
    num_workers: int
    """The number of workers that were live already."""


class Abandoned(NamedTuple):
    """The reply to giving up opening a handle."""

    is_ending: bool
    """Whether the round's actors are about to end."""
    unanswered: tuple[int, ...]
    """The shards that the round is waiting for."""
    resources: Mapping[str, Any]
    """What each shard requires of its node."""


class Judged(NamedTuple):
    """The answer to one offer."""

    receipt: ApplyReceipt
    serial: int
    """The serial of the round for which the gradient was judged."""
    watermark: int
    """The serial of the oldest round whose delivery or discard is not final yet."""
    marks: Marks | None
    """The marks of its worker's gradients whose delivery or discard is final."""


class WorkerProgress(NamedTuple):
    """A worker's progress, for a process that takes over as that worker."""

    sequence: int
    """The highest sequence that was judged, or -1."""
    undelivered: Mapping[int, int]
    """The accepted gradients whose delivery is not final: the serial of the round, by sequence."""
    incarnation: int


class RollbackPoint(NamedTuple):
    """The state to which a void round returns. Every shard has a copy, so that it outlives the coordinator."""

    incarnation: int
    version: int
    step: int
    published_step: int
    marks: Mapping[Worker, Marks]
    """The marks of the gradients that were delivered or discarded."""
    members: Mapping[Worker, bool]
    delivered: tuple[TakeKey, ...]
    """The last takes that were delivered."""
    watermark: Mapping[int, int]
    """By incarnation the serial of its oldest round that was neither delivered nor discarded."""


class Resumed(NamedTuple):
    """The reply to a client that resumes after a rollback."""

    incarnation: int
    reason: str
    marks: Mapping[Worker, Marks]
    """For the workers asked about, the marks of the gradients that were delivered or discarded."""
    watermark: int | None
    """The serial of the oldest round that was lost with the client's last incarnation; None if unknown."""
    is_durable: bool
    """Whether the round has a checkpoint file, so that nothing was lost."""
    has_parameters: bool = False


class Published(NamedTuple):
    """The published step, with the stamp that lookups of it must wait for."""

    step: int
    stamp: Stamp


class Failure(NamedTuple):
    """An error returned as a value: Ray would log and wrap one that is raised."""

    error: BaseException


class Void(NamedTuple):
    """The reply to a call whose incarnation has ended."""

    reason: str
    began: bool = False
    """Whether it is the answer to a take that had been waiting."""
