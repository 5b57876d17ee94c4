"""Incremental exports of a keyed table that may have been loaded in the meantime.

A load replaces the rows and the clock. A `since` from before the load then says nothing about which rows its holder
lacks, so the holder gets all rows.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable
from typing import Protocol, TypeVar


class _Export(Protocol):
    @property
    def clock(self) -> int: ...


E = TypeVar("E", bound=_Export)


class ExportLog:
    """Remembers the clock values that the exports of one table have returned."""

    def __init__(self) -> None:
        self._num_loads = 0
        self._current = range(0)
        """The clock values from the first to the latest export after the last load."""
        self._held = Counter[int]()
        """The clock values that were returned, and have not come back as `since` yet."""
        self._outdated: set[int] = set()
        """The values that were held during a load. The clock may reach them again."""

    def export(self, read: Callable[[int | None], E], since: int | None, num_loads: int) -> E:
        """Return ``read(since)``, or all rows if `since` may predate the last of the table's `num_loads` loads."""
        if num_loads != self._num_loads:
            self._outdated.update(self._held)
            self._num_loads, self._current, self._held = num_loads, range(0), Counter()
        if since is not None and num_loads and (since not in self._current or since in self._outdated):
            since = None
        found = read(since)
        if since is not None and since > found.clock:  # This `since` is from another run.
            found = read(None)
        self._current = range(self._current.start if self._current else found.clock, found.clock + 1)
        self._held[found.clock] += 1
        if since is not None and (count := self._held.pop(since, 0)) > 1:
            self._held[since] = count - 1
        return found
