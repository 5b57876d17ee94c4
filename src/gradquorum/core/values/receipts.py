"""The receipt that an apply returns."""

import copy
import enum
from collections.abc import Callable

from msgspec import Struct


class ApplyStatus(enum.Enum):
    """The outcome of an apply."""

    ACCEPTED = "accepted"
    """It is in the round and counts once; with `Weighted`, by the weight of its lag."""
    STALE = "stale"
    """It was dropped: its `local_step` is further behind the round's step than the staleness policy allows."""
    DUPLICATE = "duplicate"
    """Nothing happened: its `(worker, sequence)` has already been judged."""
    SKIPPED = "skipped"
    """It was dropped: it contains a NaN or an infinity, and `on_nonfinite` is `"skip"`."""
    REFUSED = "refused"
    """It was dropped: its worker already has `max_per_worker` gradients in this round."""
    DEFERRED = "deferred"
    """It is late, and `Defer` keeps it for the next round, in which it counts once."""


STATUSES = tuple(ApplyStatus)
"""A status is saved and sent as its place in here, so new members go to the end."""


class ApplyReceipt(Struct, eq=False, gc=False):
    """Says what happened to one gradient. It is true exactly if the gradient was accepted.

    Attributes:
        status: what happened.
        step: the round's step when the gradient was judged.
        lag: how many steps late the gradient was, whatever happened to it; 0 if it was in time.
        num_accumulated: gradients in the round right after the judgement: including this one, if accepted, and before
            any take that it completed.
        first_status: for a duplicate, what happened to the first one, if that is still known.

    Example:
        >>> import gradquorum as gq
        >>> with gq.SparseConditionalAccumulator("float32", (5, 1)) as acc:
        ...     receipt = acc.apply_grad([3], [[1.0]])
        >>> receipt.status.name, bool(receipt), receipt.num_accumulated
        ('ACCEPTED', True, 1)
    """

    status: ApplyStatus
    step: int
    lag: int
    num_accumulated: int
    first_status: ApplyStatus | None = None
    _borrower: Callable[[], object] | None = None

    @property
    def lent(self) -> bool:
        """Whether the accumulator uses the caller's array instead of a copy. Only possible with ``copy=False``."""
        return self._borrower is not None

    @property
    def released(self) -> bool:
        """Whether the caller may write to its arrays again.

        Always True unless `lent`. A lent array is released when nothing reads it any more: after its gradient has been
        merged and delivered, compacted or discarded.
        """
        return self._borrower is None or self._borrower() is None

    __rich_repr__ = None  # type: ignore[assignment]  # else rich would show the fields

    def __bool__(self) -> bool:
        return self.status is ApplyStatus.ACCEPTED

    def __deepcopy__(self, memo: dict[int, object]) -> "ApplyReceipt":
        return copy.copy(self)  # unlike one in another process, it can watch the array

    def __reduce__(self) -> tuple[object, ...]:
        # A receipt in another process cannot watch the array: it says what was true when it left.
        state = (self.status, self.step, self.lag, self.num_accumulated, self.first_status, self.lent)
        return _rebuild, (*state, self.released)

    def __repr__(self) -> str:
        parts = [self.status.name, f"step={self.step}", f"num_accumulated={self.num_accumulated}"]
        if self.lag:
            parts.append(f"lag={self.lag}")
        if self.first_status is not None:
            parts.append(f"first_status={self.first_status.name}")
        if self.lent:
            parts.append(f"lent, released={self.released}")
        return f"ApplyReceipt({', '.join(parts)})"


def _rebuild(
    status: ApplyStatus,
    step: int,
    lag: int,
    num_accumulated: int,
    first_status: ApplyStatus | None,
    lent: bool,
    released: bool,
) -> ApplyReceipt:
    borrower = (_gone if released else _never_gone) if lent else None
    return ApplyReceipt(status, step, lag, num_accumulated, first_status, borrower)


def _gone() -> None:
    """Stand for a borrower that let go of the array."""


def _never_gone() -> bool:
    """Stand for a borrower of whose end nobody will hear."""
    return True
