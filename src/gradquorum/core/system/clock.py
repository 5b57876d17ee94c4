"""The monotonic clock and deadlines on it."""

from __future__ import annotations

import functools
import threading
import time

from gradquorum.core.system.support import is_windows

monotonic = functools.partial(time.perf_counter if is_windows() else time.monotonic)
"""`time.monotonic`, but not under that name: `freezegun` looks for it in all modules and stops it, and then no deadline
would ever pass. Windows gets `perf_counter`, because its `time.monotonic` ticks only every 16 ms before Python 3.13.
That is too coarse to order the events of a round."""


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


class RunningClock:
    """A clock that stands still while this process is stopped, as by Ctrl-Z or a debugger.

    Its owner reads it often. So a gap of more than `max_gap` seconds between two readings is a stop, and is left out.
    """

    def __init__(self, max_gap: float) -> None:
        self._max_gap = max_gap
        self._read_at = monotonic()
        self._left_out = 0.0

    def __call__(self) -> float:
        """Return the time in seconds."""
        now = monotonic()
        if now - self._read_at > self._max_gap:
            self._left_out += now - self._read_at
        self._read_at = now
        return now - self._left_out
