"""The records that enter and leave a round. Their blocks are opaque to it."""

from __future__ import annotations

from collections.abc import Collection, Sequence
from typing import TYPE_CHECKING, Any, NamedTuple

from msgspec import Struct
from msgspec.structs import replace

if TYPE_CHECKING:
    from gradquorum.core.rounds.dedup import Marks

RowShapes = tuple[tuple[int, ...] | None, ...]
"""For each member the shape of a row (dense: of the array), None where it is not known."""


def merged_row_shapes(first: RowShapes, second: RowShapes) -> RowShapes:
    """Return for each member the shape that one of them knows; where both do, they agree."""
    return tuple(b if a is None else a for a, b in zip(first, second, strict=True))


class RowShapeConflict(Exception):
    """A gradient's row shape differs from that of the gradients in the round. Never leaves the package."""

    def __init__(self, member: int, expected: tuple[int, ...]) -> None:
        super().__init__(member, expected)
        self.member = member
        self.expected = expected


def conflict(row_shapes: RowShapes, offered: RowShapes) -> int | None:
    """Return the first member whose shapes are known and differ."""
    for member, (a, b) in enumerate(zip(row_shapes, offered, strict=True)):
        if a is not None and b is not None and a != b:
            return member
    return None


def check_row_shapes(row_shapes: RowShapes, offered: RowShapes) -> None:
    """Check the row shapes of a gradient against those of a round.

    Raises:
        RowShapeConflict: one differs.
    """
    member = conflict(row_shapes, offered)
    if member is not None:
        expected = row_shapes[member]
        assert expected is not None
        raise RowShapeConflict(member, expected)


class LagConflict(Exception):
    """A gradient was weighed for another lag than it has by now. Never leaves the package."""

    def __init__(self, lag: int) -> None:
        super().__init__(lag)
        self.lag = lag


class NotFinite(Exception):
    """A gradient that would count has a NaN or an infinity, which is an error here. Never leaves the package."""


CONTRIBUTION_BYTES = 1 << 10
"""About what a contribution takes besides the rows of its blocks: objects of Python's and of the engine."""


class ApplyOptions(Struct, frozen=True, eq=False, gc=False):
    """The validated options of one apply."""

    local_step: int | None
    worker: int | str | None = None
    sequence: int | None = None
    weight: float = 1.0
    lend: bool = False
    timeout: float | None = None


class Contribution(Struct, eq=False, weakref=True):
    """One accepted gradient, or the merged prefix of a log: one block for each member.

    Receipts watch it by weak reference: once it is gone, nothing reads a lent array any more.

    Attributes:
        blocks: one for each member of the round.
        row_shapes: the row shape of each member's block.
        num_bytes: memory that the blocks keep alive.
        finite: False if it was checked for NaN and infinity and has one.
        lent: whether a block reads an array of the caller's.
        num_gradients: 1, or the length of the prefix.
        worker: who offered it; None if it gave no name.
        sequence: the worker's number for it, or None.
        lag: how late it is, if its weights depend on that; else 0.
        vanishes: whether such a weight has rounded to 0.
    """

    blocks: tuple[Any, ...]
    row_shapes: RowShapes
    num_bytes: int
    worker: int | str | None = None
    sequence: int | None = None
    finite: bool = True
    lent: bool = False
    num_gradients: int = 1
    lag: int = 0
    vanishes: bool = False


class Batch(Struct, eq=False):
    """A detached round: what one take delivers. Immutable, but for `kept`.

    Attributes:
        contributions: in order of acceptance.
        row_shapes: the row shape of each member.
        num_gradients: in it.
        num_bytes: memory that it keeps alive.
        step: the round's step before it was detached.
        serial: counts the rounds detached: older ones are delivered first.
        workers: the named workers whose gradients are in it, each once.
        kept: what took the place of the blocks of members that were consumed: see `AbstractSparseReducer.consume`.
    """

    contributions: list[Contribution]
    row_shapes: RowShapes
    num_gradients: int
    num_bytes: int
    step: int
    serial: int
    workers: Collection[int | str]
    kept: dict[int, list[Any]] | None = None

    def with_serial(self, serial: int) -> Batch:
        """Return the same round as one that was detached at another time."""
        return replace(self, serial=serial)


class Merged(Struct, frozen=True, eq=False):
    """A round, merged: for each member what its reducer returns.

    Attributes:
        members: sparse: `(indices [r], values [r, *row], counts [r])`; dense: an array.
        num_gradients: in the round.
        step: the round's step before it was detached.
        workers: the named workers whose gradients are in it, sorted.
        left_out: the numbers of members that all gradients left out; these have no rows, or are zeros.
    """

    members: Sequence[Any]
    num_gradients: int
    step: int
    workers: tuple[int | str, ...]
    left_out: tuple[int, ...] = ()


class Prefix(Struct, eq=False, weakref=True):
    """The part of a log that one thread is compacting. The work is given up when this object dies."""

    contributions: list[Contribution]
    num_bytes: int
    serial: int
    thread: int


class WaitStats(NamedTuple):
    """The figures that the log line of a long wait gives."""

    have: int
    step: int
    num_stale: int


class Overview(NamedTuple):
    """Monitoring snapshot of a round, for `top` and Prometheus."""

    step: int
    published_step: int
    num_gradients: int
    """In the open round."""
    num_required: int | None
    """Of the oldest take that waits, None if there is none."""
    num_stale: int
    """Gradients dropped as stale since the open round began."""
    num_stale_ever: int
    num_taken_ever: int
    """Gradients in all rounds that were taken."""
    num_undelivered: int
    """Rounds that wait for the next take to deliver them."""
    num_bytes: int
    """Memory of all gradients that have not been delivered."""
    workers: tuple[int | str, ...]
    """Those that are live."""
    missing: tuple[int | str, ...]
    """Those among them without a gradient in the open round."""


class Snapshot(NamedTuple):
    """The whole state of a round at one moment, except waiting calls."""

    step: int
    published_step: int
    num_stale: int
    log: list[Contribution]
    num_gradients: int
    """In the log."""
    row_shapes: RowShapes
    accepted: dict[int | str, int]
    """Gradients of each named worker in the log."""
    deferred: tuple[Contribution, ...]
    undelivered: list[Batch]
    """Rounds that are detached and not delivered, oldest first."""
    marks: dict[int | str, Marks]
    members: dict[int | str, bool]
    """Each worker that ever joined, and whether it is live."""
