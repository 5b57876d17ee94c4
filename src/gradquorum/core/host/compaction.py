"""Compaction: merging the log of an open round, so that it takes little more than its distinct rows."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

from gradquorum.core.engine import trim_memory
from gradquorum.core.inputs.specs import DenseSpec, RoundSpec
from gradquorum.core.rounds.records import CONTRIBUTION_BYTES, Contribution, Prefix
from gradquorum.core.rounds.round import Round

_FROM_BYTES = 1 << 20
"""Size of a log from which compacting it is worth a look."""
_GROWTH = 2.5
"""A log is merged when it is that many times as large as its distinct rows."""
_WORTHWHILE_GROWTH = 1.25
"""The same, where it is merged to make room."""
_NEXT_LOOK = 1.1
"""A log that was not worth merging is looked at again when it has grown that many times: a look is not free."""
_LARGE_BYTES = 1 << 22


def trim_large() -> None:
    """Give large pieces of free memory back to the system: as huge pages they are cheap to get again."""
    trim_memory(_LARGE_BYTES)


class Compactor:
    """Merges what a round's log holds into one contribution, while others append to it.

    Any thread may call; nothing changes after `__init__`, but by `low_memory`.
    """

    def __init__(self, spec: RoundSpec, reducers: Sequence[Any], *, merges_late: bool = False) -> None:
        """Make one for rounds of a spec.

        Args:
            spec: of the round.
            reducers: that merge the log of each member.
            merges_late: let the log take `from_bytes` on top of its growth, where else the larger of the two counts.
                Sums of a few MiB are then merged less often, within the same promise of memory.
        """
        only_dense = all(isinstance(member, DenseSpec) for member in spec.members.values())
        self.is_on = spec.options.compacts
        self.from_bytes = 0 if only_dense else _FROM_BYTES
        """Size of a new log from which a compaction is worth a look."""
        self.is_low_memory = False
        """Whether memory counts more than time."""
        self._reducers = reducers
        self._spare_bytes = self.from_bytes if merges_late else 0
        self._growth = 1.0 if only_dense else _GROWTH  # dense members keep one running sum

    def low_memory(self, growth: float) -> None:
        """Merge a log when it is so many times as large as its distinct rows, and keep no large free memory."""
        self._growth, self.is_low_memory = growth, True

    def look(self, round_: Round) -> None:
        """Compact the log if it is large. To be called after adding to it."""
        if self.is_on and round_.log_bytes > round_.compact_above_bytes:
            self.compact_large(round_)

    def compact_large(self, round_: Round) -> None:
        """Compact a log that is so large that it is worth a look."""
        self.compact(round_)

    def make_room(self, round_: Round) -> None:
        """Compact the log if that frees much of it."""
        self.compact(round_, _WORTHWHILE_GROWTH, _FROM_BYTES)

    def compact(self, round_: Round, growth: float | None = None, above_bytes: int | None = None) -> bool:
        """Merge the log's prefix while it is too large for its distinct rows; True if that freed memory.

        Args:
            round_: whose log it is.
            growth: what is too large: so many times the size of its distinct rows. None for the usual number.
            above_bytes: a smaller log is left alone; None for the size that the round says.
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
                trim_large()  # such as the last result
            merged, line = None, 0.0
            try:
                merged, line = self._merged_prefix(prefix, growth)
            except MemoryError:
                line = 2.0 * round_.log_bytes  # the log still holds everything; try again later
            finally:
                round_.end_compaction(prefix, merged, int(line))
            if merged is None:
                return freed
            freed = True
            if self.is_low_memory:
                del prefix, merged
                trim_large()

    def _merged_prefix(self, prefix: Prefix, growth: float | None) -> tuple[Contribution | None, float]:
        """Return the merged prefix, if merging is worth it, and the size of the log at which to look again.

        With a growth of its own it has to make room, but sums can take more than what was added up.
        """
        contributions, members = prefix.contributions, range(len(self._reducers))
        logs = [[contribution.blocks[i] for contribution in contributions] for i in members]
        num_bytes = prefix.num_bytes + CONTRIBUTION_BYTES * (len(contributions) - 1)  # as `Round.log_bytes`
        spare = self._spare_bytes if growth is None else 0
        blocks, distinct = self._merged_logs(logs, num_bytes - spare, self._growth if growth is None else growth)
        line = self._growth * distinct + spare
        if blocks is None:
            return None, max(line, _NEXT_LOOK * (num_bytes - spare) + spare)
        merged = Contribution(
            blocks,
            tuple(next((c.row_shapes[i] for c in contributions if c.row_shapes[i] is not None), None) for i in members),
            sum(block.num_bytes for block in blocks),
            num_gradients=sum(contribution.num_gradients for contribution in contributions),
        )
        return merged if growth is None or merged.num_bytes < prefix.num_bytes else None, line

    def _merged_logs(
        self, logs: Sequence[list[Any]], num_bytes: int, growth: float
    ) -> tuple[tuple[Any, ...] | None, int]:
        """Return for each member a block that can stand in the place of its log, and the bytes of all distinct rows.

        No blocks if the logs, of so many bytes together, are not so many times as large as those.
        """
        distinct = 0
        for i, log in enumerate(logs):
            distinct += self._reducers[i].distinct_bytes(log)
        if num_bytes <= growth * distinct:
            return None, distinct
        return tuple(reducer.compact(log) for reducer, log in zip(self._reducers, logs, strict=True)), distinct
