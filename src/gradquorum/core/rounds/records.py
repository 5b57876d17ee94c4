"""The arguments and results of `AccumulatorState`, the accumulator's state machine."""

from __future__ import annotations

import math
from collections.abc import Collection, Mapping, Sequence
from typing import TYPE_CHECKING, Any, NamedTuple

from msgspec import Struct
from msgspec.structs import replace

from gradquorum.core.rounds.batch_set import NO_BATCHES, BatchSet
from gradquorum.core.system.clock import Deadline

if TYPE_CHECKING:
    from gradquorum.core.rounds.dedup import Marks
    from gradquorum.core.values.norms import Norm

RowShapes = tuple[tuple[int, ...] | None, ...]
"""The shape of a row for each member, or None if it is unknown. For a dense member, it is the array's shape."""


def merged_row_shapes(first: RowShapes, second: RowShapes) -> RowShapes:
    """Return each member's known row shape from either argument. Where both know the shape, they must agree."""
    return tuple(b if a is None else a for a, b in zip(first, second, strict=True))


class RowShapeConflict(Exception):
    """A gradient's row shape differs from the row shape of the round. This exception never reaches the user."""

    def __init__(self, member: int, expected: tuple[int, ...]) -> None:
        super().__init__(member, expected)
        self.member = member
        self.expected = expected


def conflict(row_shapes: RowShapes, offered: RowShapes) -> int | None:
    """Return the index of the first member whose two row shapes are known and differ, or None."""
    for member, (a, b) in enumerate(zip(row_shapes, offered, strict=True)):
        if a is not None and b is not None and a != b:
            return member
    return None


def check_row_shapes(row_shapes: RowShapes, offered: RowShapes) -> None:
    """Check the row shapes of a gradient against the row shapes of a round.

    Raises:
        RowShapeConflict: a row shape differs.
    """
    member = conflict(row_shapes, offered)
    if member is not None:
        expected = row_shapes[member]
        assert expected is not None
        raise RowShapeConflict(member, expected)


class LagConflict(Exception):
    """The accumulator's step changed after a gradient was scaled, so the scale factor is wrong.

    With ``staleness=gq.Weighted(...)``, a gradient is scaled down by a factor that depends on `lag`, the number of
    steps that it is late. The caller must scale the original gradient for the new `lag`, and retry.
    """

    def __init__(self, lag: int) -> None:
        super().__init__(lag)
        self.lag = lag


class NotFinite(Exception):
    """A gradient has a NaN or an infinity under ``on_nonfinite="raise"``. The caller converts this to a user error."""


CONTRIBUTION_BYTES = 1 << 10
"""The approximate memory that a log entry needs for Python and C++ objects, in addition to its rows."""


Start = tuple[int, int | None]
"""What a worker begins with: the published step, and its batch or else its position if the program may read that."""
Span = tuple[int, int]
"""The position of a worker's first gradient in a list, and its position after the last one."""


class Progress(NamedTuple):
    """How far in the data the gradients of some tables have come."""

    positions: Mapping[int | str, int]
    batches: BatchSet
    other_job: str | None = None
    """The folder of another job's checkpoint that the tables come from. Their place in the data is then unknown."""


class Finish(NamedTuple):
    """How a worker's handle has finished."""

    position: int = 0
    """The position that the handle has last seen, or 0 if it has seen none."""
    is_idle: bool = False
    """Whether the handle has seen its position, but has applied nothing."""


class Tally(Struct, frozen=True, gc=False):
    """What a gradient, or a sum of gradients, carries beside its rows. `tally.py` adds these up."""

    weight: float
    sums: Mapping[str, tuple[float, float]] = {}
    """For each metric, its weighted sum and the weight of the gradients that have it."""
    spans: Mapping[int | str, Span] = {}
    """The positions of the gradients in a sum, by worker."""
    batches: tuple[int, ...] = ()
    """The queue's batches of the gradients in a sum."""


class Quota(Struct, frozen=True, gc=False):
    """How many gradients of a worker were accepted in its latest step."""

    step: int = 0
    used: int = 0


class Hold(Struct, eq=False, gc=False):
    """A request to hold the reply to an apply until the worker may begin its next step, for ``wait=True``.

    A target may ignore the request, or end the hold early. The worker then waits with a call of its own.
    """

    quota: Quota | None
    """None if the worker waits for a batch of the queue."""
    deadline: Deadline
    """When the hold ends at the latest."""
    start: Start | None = None
    """What the worker may begin with. The target sets this if the hold has lasted until then."""


class ApplyOptions(Struct, frozen=True, eq=False, gc=False):
    """The validated options of one `apply_grad` call. `zero_copy` means ``copy=False``."""

    local_step: int | None
    worker: int | str | None = None
    sequence: int | None = None
    weight: float = 1.0
    zero_copy: bool = False
    timeout: float | None = None
    hold: Hold | None = None
    position: int | None = None
    """The position for which the worker has computed the gradient, if the program has asked for it."""
    metrics: dict[str, float] | None = None
    batch: int | None = None
    """The queue's batch for which the worker has computed the gradient."""


class Contribution(Struct, eq=False, weakref=True):
    """An entry of a log: one accepted gradient, or the sum of several.

    With ``copy=False``, a block may borrow the caller's array. The result of `apply_grad` then holds a weak reference
    to the contribution. That reference tells the caller when the array is no longer in use.

    Attributes:
        blocks: the block of each member.
        row_shapes: the row shape of each member's block.
        num_bytes: the memory that the blocks keep alive.
        finite: False if the gradient was checked and contains a NaN or an infinity.
        is_zero_copy: whether a block borrows one of the caller's arrays.
        num_gradients: 1, or the number of gradients in the sum.
        worker: the name of the worker that submitted the gradient, or None if it gave no name.
        sequence: the worker's own number for the gradient, or None. It is used to detect duplicates.
        lag: how many steps late the gradient was. It is 0 unless late gradients are scaled down (`gq.Weighted`).
        vanishes: whether the scale factor of a late gradient has underflowed to 0. Such a gradient is dropped as stale.
        position: the worker's position before this gradient. If it is set when the gradient is offered, and the worker
            has another position by then, the gradient is for the wrong batch and is dropped as stale.
        batch: the queue's batch, or None without the queue. A gradient has a batch or a position, but not both.
        tally: None if each gradient has the weight 1 and no metrics.
    """

    blocks: tuple[Any, ...]
    row_shapes: RowShapes
    num_bytes: int
    worker: int | str | None = None
    sequence: int | None = None
    position: int | None = None
    batch: int | None = None
    finite: bool = True
    is_zero_copy: bool = False
    num_gradients: int = 1
    lag: int = 0
    vanishes: bool = False
    tally: Tally | None = None


class DetachedRound(Struct, eq=False):
    """A detached round: the gradients for one `take_grad` call. It is immutable, except for `kept`.

    Attributes:
        contributions: the gradients, in order of acceptance.
        row_shapes: the row shape of each member.
        num_gradients: the number of gradients.
        num_bytes: the memory that the round keeps alive.
        step: the global step before the round was detached.
        serial: a number that increases from round to round. Lower numbers are delivered first.
        workers: the named workers that contributed, each listed once.
        batches: the queue's batches that have counted, up to and including this round.
        kept: the results merged so far, by member index. It is used only if merges are set to save memory by freeing
            the gradients as they sum them. If such a merge fails, the retry continues from these results.
    """

    contributions: list[Contribution]
    row_shapes: RowShapes
    num_gradients: int
    num_bytes: int
    step: int
    serial: int
    workers: Collection[int | str]
    batches: BatchSet = NO_BATCHES
    kept: dict[int, list[Any]] | None = None

    def with_serial(self, serial: int) -> DetachedRound:
        """Return a copy with a different position in the order of delivery."""
        return replace(self, serial=serial)


class Summary(NamedTuple):
    """A round without its arrays, and what an update has made of it. `Merged` describes the first fields."""

    step: int
    num_gradients: int
    workers: tuple[int | str, ...]
    metrics: dict[str, float] | None = None
    positions: Mapping[int | str, int] | None = None
    batches: BatchSet | None = None
    norm: float | None = None
    """The norm before clipping, or None if the update does not clip."""
    is_skipped: bool = False
    """Whether the update wrote nothing, because the gradient had no finite norm to clip."""

    def clipped(self, norm: Norm, factor: float | None) -> Summary:
        """Return the summary of an update that clips its gradient. `factor` is the result of `norm.factor`."""
        return self._replace(norm=float(norm), is_skipped=factor is not None and math.isnan(factor))


class Merged(Struct, frozen=True, eq=False):
    """The result of merging a round.

    Attributes:
        members: each member's result: an array if dense, or `(indices, values, counts)` if sparse. `counts` is the
            number of gradients that touched each row.
        num_gradients: the number of gradients in the round.
        step: the global step before the round was detached.
        workers: the named workers that contributed, sorted.
        left_out: the indices of the members that every gradient omitted. Their results are empty or all zeros.
        weight: the total weight of the gradients, or None if that is their number.
        metrics: the mean of each metric, or None.
        positions: the position of each of those workers after this round. It may be None without `Parameters`.
        batches: the queue's batches that have counted after this round. It may be None without `Parameters`.
    """

    members: Sequence[Any]
    num_gradients: int
    step: int
    workers: tuple[int | str, ...]
    left_out: tuple[int, ...] = ()
    weight: float | None = None
    metrics: dict[str, float] | None = None
    positions: Mapping[int | str, int] | None = None
    batches: BatchSet | None = None

    def summary(self) -> Summary:
        """Return the round without its arrays."""
        return Summary(self.step, self.num_gradients, self.workers, self.metrics, self.positions, self.batches)


class Prefix(Struct, eq=False, weakref=True):
    """The oldest entries of a log, which a thread is compacting.

    Only one compaction runs at a time. `AccumulatorState` holds only a weak reference to this object. If an exception
    interrupts the thread, the object is thus freed, and another compaction can start.
    """

    contributions: list[Contribution]
    num_bytes: int
    serial: int
    """The serial number of the round that the entries belong to."""
    thread: int


class WaitStats(NamedTuple):
    """The values for the progress message that `take_grad` logs in a long wait."""

    have: int
    """The number of gradients collected so far."""
    step: int
    num_stale: int


class Overview(NamedTuple):
    """A snapshot of an accumulator for monitoring, used by `gradquorum top` and the Prometheus metrics."""

    step: int
    published_step: int
    """The step whose model parameters have been announced to the workers as ready to read."""
    num_gradients: int
    """The number of gradients in the open round."""
    num_required: int | None
    """The quorum of the oldest waiting `take_grad` call, or None if no call is waiting."""
    num_stale: int
    """The number of gradients dropped as stale since the open round began."""
    num_stale_ever: int
    num_taken_ever: int
    """The total number of gradients in all taken rounds."""
    num_undelivered: int
    """The number of detached rounds that wait for the next `take_grad` call. Rounds being merged do not count.

    Such a round is left by a call that failed or was interrupted, or is restored from a checkpoint.
    """
    num_bytes: int
    """The memory of all gradients that the accumulator holds, including those of the open round."""
    workers: tuple[int | str, ...]
    """The live workers."""
    missing: tuple[int | str, ...]
    """The live workers that have no gradient in the open round."""


class Snapshot(NamedTuple):
    """The complete state of an `AccumulatorState` at one moment, except for its blocked calls."""

    step: int
    published_step: int
    num_stale: int
    log: list[Contribution]
    num_gradients: int
    row_shapes: RowShapes
    accepted: dict[int | str, int]
    """The number of gradients in `log` from each named worker."""
    deferred: tuple[Contribution, ...]
    """The stale gradients that ``staleness=gq.Defer()`` keeps for the next round instead of dropping them."""
    undelivered: list[DetachedRound]
    """The rounds that are detached but not delivered, oldest first."""
    marks: dict[int | str, Marks]
    """The sequence numbers recently seen from each worker, which identify duplicate gradients."""
    workers: dict[int | str, bool]
    """Each worker that ever joined, and whether it is live."""
    positions: dict[int | str, int]
    finishes: dict[int | str, int]
    """How often each worker has finished since the last epoch ended. A worker that left and is not here has died."""
    batches: BatchSet = NO_BATCHES
    """The queue's batches that were used or skipped, or that the snapshot has gradients for."""
