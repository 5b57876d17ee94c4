"""Compaction: summing an accumulator's gradients before the quorum is reached, to save memory.

The log's *distinct size* is the size that it would have with only one row per id. If many gradients touch the same
rows, the log grows far beyond that size. A `Compactor` then compacts, or *merges*, the log: it replaces the entries so
far by their sum.
"""

from __future__ import annotations

from collections.abc import Sequence

from gradquorum.core.engine import trim_memory
from gradquorum.core.engine.interface import Block, Reducer
from gradquorum.core.inputs.specs import AccumulatorSpec, DenseSpec
from gradquorum.core.rounds.records import CONTRIBUTION_BYTES, Contribution, Prefix
from gradquorum.core.rounds.state import AccumulatorState
from gradquorum.core.rounds.tally import tally_of_sum

_MIN_BYTES = 1 << 20
"""The log size above which compaction is considered."""
_GROWTH = 2.5
"""A log is merged when it is this many times as large as its distinct size."""
_WORTHWHILE_GROWTH = 1.25
"""Replaces `_GROWTH` in `make_room`. This ratio is lower, because `make_room` is called to free memory."""
_RECHECK_GROWTH = 1.1
"""Checking a log costs time, so a log that was not worth merging must grow by this factor before the next check."""
_LARGE_BYTES = 1 << 22
"""The smallest buffer that `trim_large` releases."""


def trim_large() -> None:
    """Release our allocator's large unused buffers to the system. Huge pages make them cheap to allocate again."""
    trim_memory(_LARGE_BYTES)


class Compactor:
    """The object that decides when to compact a log, and compacts it while other threads keep appending.

    Any thread may call the methods. After `__init__`, only `low_memory` changes any attribute.
    """

    def __init__(self, spec: AccumulatorSpec, reducers: Sequence[Reducer], *, merges_late: bool = False) -> None:
        """Create a compactor.

        Args:
            spec: the accumulator's configuration.
            reducers: for each parameter in `spec.members`, the object that sums its blocks.
            merges_late: whether to let a log grow by an extra `self.min_bytes` before it is merged. Logs of a few MiB
                are then merged less often.
        """
        only_dense = all(isinstance(member, DenseSpec) for member in spec.members.values())
        self.is_on = spec.options.compacts
        self.min_bytes = 0 if only_dense else _MIN_BYTES
        """The size that a log must exceed before it is first checked for compaction."""
        self.is_low_memory = False
        """Whether saving memory has priority over speed."""
        self._reducers = reducers
        self._spare_bytes = self.min_bytes if merges_late else 0
        self._growth = 1.0 if only_dense else _GROWTH  # With 1.0, each new gradient is added to a running sum.

    def low_memory(self, growth: float) -> None:
        """Merge a log once it is `growth` times as large as its distinct size, and stop caching large buffers."""
        self._growth, self.is_low_memory = growth, True

    def compact_if_large(self, state: AccumulatorState) -> None:
        """Compact the log if it is large. Call this after appending to the log."""
        if self.is_on and state.is_log_large():
            self.compact_large(state)

    def compact_large(self, state: AccumulatorState) -> None:
        """Compact a log that has exceeded its size threshold."""
        self.compact(state)

    def make_room(self, state: AccumulatorState) -> None:
        """Compact the log if that frees a large part of its memory."""
        self.compact(state, _WORTHWHILE_GROWTH, _MIN_BYTES)

    def compact(self, state: AccumulatorState, growth: float | None = None, above_bytes: int | None = None) -> bool:
        """Merge the log repeatedly, until it is no longer too large. Return whether anything was merged.

        Args:
            state: the `AccumulatorState` whose log is compacted.
            growth: the log is too large if it exceeds this multiple of its distinct size. None means the default.
            above_bytes: a smaller log is not compacted. None means `AccumulatorState.compact_above_bytes`.
        """
        if not self.is_on:
            return False
        freed = False
        while True:
            above = state.compact_above_bytes if above_bytes is None else above_bytes
            prefix = state.begin_compaction(above_bytes=above)
            if prefix is None:
                return freed
            if self.is_low_memory:
                trim_large()  # This releases, for example, the buffer of the previous step's result.
            merged, threshold = None, 0.0
            try:
                merged, threshold = self._merged_prefix(prefix, growth)
            except MemoryError:
                threshold = 2.0 * state.log_bytes  # The log is intact, so try again later.
            finally:
                state.end_compaction(prefix, merged, int(threshold))
            if merged is None:
                return freed
            freed = True
            if self.is_low_memory:
                del prefix, merged
                trim_large()

    def _merged_prefix(self, prefix: Prefix, growth: float | None) -> tuple[Contribution | None, float]:
        """Sum `prefix`, the log's entries so far. Return the sum, and the log size at which to check again.

        Return None instead of the sum if merging is not worthwhile.

        A sum can be larger than `prefix`, because it stores a gradient count for each row and may have a wider dtype.
        Callers pass `growth` only to free memory. So if `growth` is given, the sum must be smaller than `prefix` to be
        worthwhile.
        """
        contributions, members = prefix.contributions, range(len(self._reducers))
        logs = [[contribution.blocks[i] for contribution in contributions] for i in members]
        # This matches `AccumulatorState.log_bytes`.
        num_bytes = prefix.num_bytes + CONTRIBUTION_BYTES * (len(contributions) - 1)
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
            tally=tally_of_sum(contributions),
        )
        return merged if growth is None or merged.num_bytes < prefix.num_bytes else None, threshold

    def _merged_logs(
        self, logs: Sequence[list[Block]], num_bytes: int, growth: float
    ) -> tuple[tuple[Block, ...] | None, int]:
        """Sum each parameter's blocks in `logs`. Return the sums, and the total distinct size in bytes.

        The sums are None unless `num_bytes`, the size of all logs, exceeds `growth` times the distinct size.
        """
        distinct = 0
        for i, log in enumerate(logs):
            distinct += self._reducers[i].distinct_bytes(log)
        if num_bytes <= growth * distinct:
            return None, distinct
        sums = [reducer.compact(log) for reducer, log in zip(self._reducers, logs, strict=True)]
        return tuple([reducer.resolve(one) for reducer, one in zip(self._reducers, sums, strict=True)]), distinct
