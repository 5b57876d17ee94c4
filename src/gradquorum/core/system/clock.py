"""The monotonic clock and deadlines on it."""

from __future__ import annotations

import functools
import threading
import time

monotonic = functools.partial(time.monotonic)
"""`time.monotonic`, but not under that name: `freezegun` looks for it in all modules and stops it, and then no deadline
would ever pass."""


class Deadline:
    """A moment on the monotonic clock, or never."""

    __slots__ = ("at", "timeout")

    def __init__(self, timeout: float | None) -> None:
        self.timeout = timeout
        self.at = float("inf") if timeout is None else monotonic() + timeout

    @property
    def passed(self) -> bool:
        """Whether it lies behind us."""
        return monotonic() >= self.at

    def check(self) -> None:
        """Raise if the caller has given up meanwhile; only those of a server's clients can."""

    def left(self, at_most: float = threading.TIMEOUT_MAX) -> float:
        """Return the seconds left, not below 0 and not above `at_most`."""
        return min(max(self.at - monotonic(), 0.0), at_most)
