"""Compaction: summing an accumulator's gradients before the quorum is reached, to save memory.

The accumulator's state machine, `Round`, collects the gradients of a step in a list, the *log*. The log's *distinct
size* is the size that it would have with only one row per id. If many gradients touch the same rows, the log grows far
beyond that size. A `Compactor` then compacts, or *merges*, the log: it replaces the entries so far by their sum.

Each entry is a `Contribution`. It has one *block* of data for each parameter of the accumulator.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

from gradquorum.core.engine import trim_memory
from gradquorum.core.inputs.specs import DenseSpec, RoundSpec
from gradquorum.core.rounds.records import CONTRIBUTION_BYTES, Contribution, Prefix
from gradquorum.core.rounds.round import Round

_FROM_BYTES = 1 << 20
"""The log size above which compaction is considered."""
_GROWTH = 2.5
"""A log is merged when it is this many times as large as its distinct size."""
_WORTHWHILE_GROWTH = 1.25
"""The lower ratio that `make_room` uses instead of `_GROWTH`."""
_RECHECK_GROWTH = 1.1
"""Checking a log costs time, so a log that was not worth merging must grow by this factor before the next check."""
_LARGE_BYTES = 1 << 22
"""The smallest buffer that `trim_large` releases."""


def trim_large() -> None:
    """Release large cached buffers to the system. With huge pages, they are cheap to allocate again."""
    trim_memory(_LARGE_BYTES)


class Compactor:
    """The object that decides when to compact a log, and compacts it while other threads keep appending.

    Any thread may call the methods. After `__init__`, only `low_memory` changes any attribute.
    """

    def __init__(self, spec: RoundSpec, reducers: Sequence[Any], *, merges_late: bool = False) -> None:
        """Create a compactor.

        Args:
            spec: the accumulator's configuration.
            reducers: for each parameter in `spec.members`, the object that sums its blocks.
            merges_late: whether to let a log grow by an extra `self.from_bytes` before it is merged. Logs of a few MiB
                are then merged less often.
        """
        only_dense = all(isinstance(member, DenseSpec) for member in spec.members.values())
        self.is_on = spec.options.compacts
        self.from_bytes = 0 if only_dense else _FROM_BYTES
        """The size that a log must exceed before it is first checked for compaction."""
        self.is_low_memory = False
        """Whether saving memory has priority over speed."""
        self._reducers = reducers
        self._spare_bytes = self.from_bytes if merges_late else 0
        self._growth = 1.0 if only_dense else _GROWTH  # Dense gradients are kept as a single running sum.

    def low_memory(self, growth: float) -> None:
        """Merge a log once it is `growth` times as large as its distinct size, and stop caching large buffers."""
        self._growth, self.is_low_memory = growth, True

    def look(self, round_: Round) -> None:
        """Compact the log if it is large. Call this after appending to the log."""
        if self.is_on and round_.log_bytes > round_.compact_above_bytes:
            self.compact_large(round_)

    def compact_large(self, round_: Round) -> None:
        """Compact a log that has exceeded its size threshold."""
        self.compact(round_)

    def make_room(self, round_: Round) -> None:
        """Compact the log if that frees a large part of its memory."""
        self.compact(round_, _WORTHWHILE_GROWTH, _FROM_BYTES)

    def compact(self, round_: Round, growth: float | None = None, above_bytes: int | None = None) -> bool:
        """Merge the log repeatedly, until it is no longer too large. Return whether anything was merged.

        Args:
            round_: the `Round` whose log is compacted.
            growth: the log is too large if it exceeds this multiple of its distinct size. None means the default.
            above_bytes: a smaller log is not compacted. None means `Round.compact_above_bytes`.
        """
        if not self.is_on:
            return False
        freed = False
        while True:
            above = round_.compact_above_bytes if above_bytes is None else above_bytes
            prefix = round_.begin_compaction(above_bytes=above)
            if prefix is None:
                return freed
            if self.is_low_memory:
                trim_large()  # This releases, for example, the buffer of the last result.
            merged, threshold = None, 0.0
            try:
                merged, threshold = self._merged_prefix(prefix, growth)
            except MemoryError:
                threshold = 2.0 * round_.log_bytes  # The log is intact, so try again later.
            finally:
                round_.end_compaction(prefix, merged, int(threshold))
            if merged is None:
                return freed
            freed = True
            if self.is_low_memory:
                del prefix, merged
                trim_large()

    def _merged_prefix(self, prefix: Prefix, growth: float | None) -> tuple[Contribution | None, float]:
        """Sum `prefix`, the log's entries so far. Return the sum, and the log size at which to check again.

        The sum is None if merging is not worthwhile. A `growth` other than None means that the caller needs to free
        memory. In that case, the sum is also None unless it is smaller than `prefix`. A sum can be larger, because it
        stores the number of gradients for each row and may have a wider dtype.
        """
        contributions, members = prefix.contributions, range(len(self._reducers))
        logs = [[contribution.blocks[i] for contribution in contributions] for i in members]
        num_bytes = prefix.num_bytes + CONTRIBUTION_BYTES * (len(contributions) - 1)  # This matches `Round.log_bytes`.
        spare = self._spare_bytes if growth is None else 0
        blocks, distinct = self._merged_logs(logs, num_bytes - spare, self._growth if growth is None else growth)
        threshold = self._growth * distinct + spare
        if blocks is None:
            return None, max(threshold, _RECHECK_GROWTH * (num_bytes - spare) + spare)
        merged = Contribution(
            blocks,
            tuple(next((c.row_shapes[i] for c in contributions if c.row_shapes[i] is not None), None) for i in members),
            sum(block.num_bytes for block in blocks),
            num_gradients=sum(contribution.num_gradients for contribution in contributions),
        )
        return merged if growth is None or merged.num_bytes < prefix.num_bytes else None, threshold

    def _merged_logs(
        self, logs: Sequence[list[Any]], num_bytes: int, growth: float
    ) -> tuple[tuple[Any, ...] | None, int]:
        """Sum each parameter's blocks in `logs`. Return the sums, and the total distinct size in bytes.

        The sums are None unless `num_bytes`, the size of all logs, exceeds `growth` times the distinct size.
        """
        distinct = 0
        for i, log in enumerate(logs):
            distinct += self._reducers[i].distinct_bytes(log)
        if num_bytes <= growth * distinct:
            return None, distinct
        return tuple(reducer.compact(log) for reducer, log in zip(self._reducers, logs, strict=True)), distinct
