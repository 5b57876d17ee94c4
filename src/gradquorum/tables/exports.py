"""Incremental exports of a keyed table that may have been loaded in the meantime.

A load replaces the rows and the clock. A `since` from before the load then says nothing about which rows its holder
lacks, so the holder gets all rows.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from gradquorum.tables.keyed import KeyedRows


class ExportLog:
    """Remembers which clock values the exports of one table have returned since its last load."""

    def __init__(self) -> None:
        self._num_loads = 0
        self._lowest = 0
        """The lowest clock value that was returned only after the last load."""
        self._highest = -1

    def export(self, read: Callable[[int | None], KeyedRows], since: int | None, num_loads: int) -> KeyedRows:
        """Return ``read(since)``, or all rows if `since` may predate the last of the table's `num_loads` loads."""
        is_first = num_loads != self._num_loads
        if since is not None and num_loads and (is_first or not self._lowest <= since <= self._highest):
            since = None
        found = read(since)
        if since is not None and since > found.clock:  # This `since` is from another run.
            found = read(None)
        if is_first:
            self._lowest = max(found.clock, self._highest + 1)
        self._highest = max(self._highest, found.clock)
        self._num_loads = num_loads
        return found
