"""The receipt that `apply_grad` returns, which tells a worker what happened to its gradient."""

import copy
import enum
from collections.abc import Callable

from msgspec import Struct


class ApplyStatus(enum.Enum):
    """The outcome of an `apply_grad` call."""

    ACCEPTED = "accepted"
    """The gradient was added to the round. Under the `Weighted` policy, a late gradient has less weight."""
    STALE = "stale"
    """The gradient was dropped: it is older than the staleness policy allows."""
    DUPLICATE = "duplicate"
    """The call was a no-op: this worker has already sent a gradient with the same `sequence` number."""
    SKIPPED = "skipped"
    """The gradient was dropped: it contains a NaN or an infinity, and the accumulator has ``on_nonfinite="skip"``."""
    REFUSED = "refused"
    """The gradient was dropped: its worker has reached the accumulator's `max_per_worker` limit for this round."""
    DEFERRED = "deferred"
    """The gradient is late, and the `Defer` policy keeps it for the next round."""


STATUSES = tuple(ApplyStatus)
"""A status is serialized as its index in this tuple, so new statuses must go at the end."""


class ApplyReceipt(Struct, eq=False, gc=False):
    """The result of applying one gradient. It is truthy if and only if the gradient was accepted.

    Attributes:
        status: what happened to the gradient.
        step: the global step at the time when the gradient was accepted or rejected.
        lag: how many steps late the gradient was, whatever its status; 0 if it was on time.
        num_accumulated: the number of gradients in the round, including this gradient if it was accepted. If the
            gradient completes the quorum, the number is recorded before `take_grad` empties the round.
        first_status: for a duplicate, the status of the original gradient, if that is still known.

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
    """A weak reference to the stored gradient that borrows the caller's array, or None if nothing was borrowed."""
    _serial: int = 0
    """The serial of the round that was open when the gradient arrived. It is valid only where the state lives."""

    @property
    def lent(self) -> bool:
        """Whether the accumulator borrows the caller's array instead of copying it.

        This can only be True after ``apply_grad(..., copy=False)``.
        """
        return self._borrower is not None

    @property
    def released(self) -> bool:
        """Whether the caller may write to its arrays again.

        This is always True unless `lent` is True. A borrowed array is released once the accumulator has summed or
        discarded the gradient, at the latest when `take_grad` has returned the round's mean.
        """
        return self._borrower is None or self._borrower() is None

    __rich_repr__ = None  # type: ignore[assignment]  # Otherwise rich would print the fields.

    def __bool__(self) -> bool:
        return self.status is ApplyStatus.ACCEPTED

    def __deepcopy__(self, memo: dict[int, object]) -> "ApplyReceipt":
        return copy.copy(self)  # The copy stays in this process, so it can still track the borrowed array.

    def __reduce__(self) -> tuple[object, ...]:
        # Another process cannot track the borrowed array, so `released` is frozen at the time of pickling.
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
    """Act as a dead weak reference: the array has been released."""


def _never_gone() -> bool:
    """Act as a weak reference that never dies: an unpickled receipt cannot learn of the release."""
    return True
