"""The number of gradients that a take waits for."""

from __future__ import annotations

from typing import NamedTuple


class LiveQuorum(NamedTuple):
    """A quorum of `SyncReplicas`, which depends on the live workers. It needs `expected_workers` and `max_per_worker`.

    A round of only empty gradients does not reach it while a live worker has no gradient in the round. Otherwise idle
    workers could complete every round, and starve a busy one.
    """

    spare: int = 0
    """The b of ``"all-b"``: this many fewer gradients than the round can still collect, but at least one.

    An expected worker that has not joined yet can still contribute.
    """
    fixed: int | None = None
    """The number of gradients, or None for ``"all-b"``."""
    drains: bool = False
    """Whether the take is part of an epoch. `fixed` then shrinks as workers finish, so that no gradient is left.

    Once no round can be completed, the take raises, and `AccumulatorState.end_epoch` decides what that means.
    """
    is_auto: bool = False
    """Whether this is ``"auto"``, which is ``"all"`` without the workers that are late; see `auto_quorum.py`."""
    batches: int | None = None
    """The number of the queue's batches to train in all, or None without the queue.

    The quorum then shrinks to the live workers and the remaining batches. Once none remains, the take raises an
    `UnavailableError` whose `needed` is 0.
    """

    def __str__(self) -> str:
        if self.is_auto:
            return "auto"
        if self.fixed is not None:
            return str(self.fixed)
        return f"all-{self.spare}" if self.spare else "all"


Quorum = int | LiveQuorum
