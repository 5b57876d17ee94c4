"""Deduplication, which makes it safe to send a gradient again.

A worker may give each gradient a sequence number. The accumulator keeps one `Marks` record for each such worker, with
the numbers that it has recently seen. A gradient that repeats a number is a duplicate, and does not count again.
"""

from __future__ import annotations

from msgspec import Struct

from gradquorum.core.errors import InvalidArgumentError
from gradquorum.core.values.receipts import STATUSES, ApplyStatus

WINDOW = 64
"""How far a sequence number may be below its worker's highest number and still be processed."""

_CODES = [bytes([1 + i]) for i in range(len(STATUSES))]


class Marks(Struct, frozen=True, gc=False):
    """A worker's highest sequence number, and the statuses of that number and of the `WINDOW` numbers below it."""

    highest: int
    window: bytes
    """Byte `i` describes sequence `highest - i`: 0 if it is unseen, else 1 + its status's index in `STATUSES`."""

    def status_of(self, sequence: int) -> ApplyStatus | None:
        """Return the status of a sequence number, or None if it has not been seen.

        Raises:
            InvalidArgumentError: the number is below the window, so its status is unknown.
        """
        behind = self.highest - sequence
        if behind < 0:
            return None
        if behind > WINDOW:
            raise InvalidArgumentError(
                f"sequence: expected at least {self.highest - WINDOW} ({WINDOW} below this worker's highest, "
                f"{self.highest}), got {sequence}; continue from last_sequence(worker) + 1"
            )
        code = self.window[behind]
        return STATUSES[code - 1] if code else None

    def with_outcome(self, sequence: int, status: ApplyStatus) -> Marks:
        """Return a copy that also records `status` for `sequence`."""
        code = _CODES[STATUSES.index(status)]
        behind = self.highest - sequence
        if behind == -1:  # This is the common case: the next number in order.
            return Marks(sequence, code + self.window[:WINDOW])
        if behind >= 0:
            return Marks(self.highest, self.window[:behind] + code + self.window[behind + 1 :])
        skipped = bytes(min(-behind - 1, WINDOW))
        return Marks(sequence, (code + skipped + self.window)[: WINDOW + 1])


NO_MARKS = Marks(-1, bytes(WINDOW + 1))
"""The record of a worker that has never used a sequence number."""


def check_marks(marks: Marks) -> Marks:
    """Validate and return a record that was read from a checkpoint.

    Raises:
        InvalidArgumentError: the record is inconsistent.
    """
    window = marks.window
    if len(window) != WINDOW + 1 or not window[0] or max(window) > len(STATUSES) or any(window[marks.highest + 1 :]):
        raise InvalidArgumentError(f"state: marks: expected a window of {WINDOW + 1} statuses, got {window!r}")
    return marks
