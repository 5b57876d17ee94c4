"""Snapshots of an accumulator for monitoring.

`AccumulatorState.view` only copies under the state lock. Everything else is computed from that copy, outside the lock.
"""

from __future__ import annotations

from typing import NamedTuple

from gradquorum.core.rounds.activity import Activity, Recording
from gradquorum.core.rounds.membership import Sample, Worker, sort_workers
from gradquorum.core.rounds.records import Overview, WaitStats
from gradquorum.core.rounds.waiters import QueuedTake
from gradquorum.core.values.receipts import ApplyStatus


class View(NamedTuple):
    """A consistent copy of the counters and workers of an `AccumulatorState`. `Overview` describes the other fields."""

    step: int
    published_step: int
    num_gradients: int
    num_stale: int
    num_stale_ever: int
    num_taken_ever: int
    num_undelivered: int
    num_bytes: int
    takes: list[QueuedTake]
    """The waiting takes, oldest first."""
    contributors: set[Worker]
    """The workers that have a gradient in the open round."""
    workers: dict[Worker, bool]
    """Each worker that ever joined, and whether it is live."""

    @property
    def missing(self) -> list[Worker]:
        """The live workers that have no gradient in the open round."""
        return [worker for worker, is_live in self.workers.items() if is_live and worker not in self.contributors]


class Stall(NamedTuple):
    """What is known about a round that has not reached its quorum."""

    stats: WaitStats
    is_unpublished: bool
    """Whether the published step is behind the global step, or predates its lowering."""
    is_publication_read: bool
    """Whether anyone has asked for the published step."""
    num_waiting: int
    """The number of calls that wait for a step to be published."""
    num_deferred: int
    num_rejected: dict[ApplyStatus, int]
    """The number of gradients with each other status than ACCEPTED, since the open round began."""
    num_stale_from_zero: int
    """The number of those that were stale and had ``local_step=0``, the default."""
    takes: list[QueuedTake]
    """The waiting takes, oldest first."""
    has_contributors: bool
    """Whether a named worker has a gradient in the open round."""
    is_edited: bool
    """Whether a worker has not begun its step again since the parameters were edited."""
    missing: Sample
    """The live workers that have no gradient in the open round."""
    left: Sample
    """The workers that have left."""


def recording(view: View, activity: Activity) -> Recording:
    """Return a copy of the counters and timestamps from which statistics are computed."""
    return activity.copy(view.workers, bool(view.takes))


def overview(view: View) -> Overview:
    """Return the snapshot for `gradquorum top` and the metrics."""
    return Overview(
        step=view.step,
        published_step=view.published_step,
        num_gradients=view.num_gradients,
        num_required=view.takes[0].needed if view.takes else None,
        num_stale=view.num_stale,
        num_stale_ever=view.num_stale_ever,
        num_taken_ever=view.num_taken_ever,
        num_undelivered=view.num_undelivered,
        num_bytes=view.num_bytes,
        workers=sort_workers([worker for worker, is_live in view.workers.items() if is_live]),
        missing=sort_workers(view.missing),
    )
