"""The monotonic clock and deadlines on it."""

from __future__ import annotations

import functools
import math
import threading
import time

from gradquorum.core.system.support import is_windows

monotonic = functools.partial(time.perf_counter if is_windows() else time.monotonic)
"""The monotonic clock.

The `partial` keeps the test library `freezegun` from freezing this clock. On a frozen clock, no deadline would pass.

On Windows we use `perf_counter`, because `time.monotonic` ticks only every 16 ms there before Python 3.13. That is too
coarse to order the events of a training step.
"""


class Deadline:
    """A point in time on the monotonic clock. A timeout of None gives a deadline that never passes."""

    __slots__ = ("at", "timeout")

    def __init__(self, timeout: float | None) -> None:
        self.timeout = timeout
        self.at = math.inf if timeout is None else monotonic() + timeout

    @property
    def passed(self) -> bool:
        """Whether the deadline has passed."""
        return monotonic() >= self.at

    def check(self) -> None:
        """Do nothing. A subclass can raise here to end a wait early, for example if a client has disconnected."""

    def left(self, at_most: float = threading.TIMEOUT_MAX) -> float:
        """Return the remaining seconds, clamped to `[0, at_most]`."""
        return min(max(self.at - monotonic(), 0.0), at_most)


class RunningClock:
    """A clock that pauses while this process is suspended, for example by Ctrl-Z or a debugger.

    The owner must read the clock often. A gap of more than `max_gap` seconds between two readings counts as a
    suspension, and is skipped.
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
