"""The state that an accumulator on Ray rolls back to when one of its actors dies.

A rollback loses the undelivered gradients, and workers resend them. A gradient that was already delivered, or was
discarded on purpose, must not count again. So this module keeps the recent sequence numbers of such gradients for each
worker. These numbers are the worker's *marks*.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Iterable
from typing import Any

from gradquorum.core.accumulator.core import AccumulatorCore
from gradquorum.core.rounds.batch_set import NO_BATCHES
from gradquorum.core.rounds.dedup import NO_MARKS, WINDOW, Marks
from gradquorum.core.rounds.membership import Worker
from gradquorum.core.rounds.positions import positions_before
from gradquorum.core.rounds.records import Contribution, Snapshot
from gradquorum.core.rounds.tally import batches_of
from gradquorum.core.rounds.waiters import Handle
from gradquorum.core.values.receipts import ApplyStatus
from gradquorum.targets.ray.protocol.messages import RollbackPoint, TakeKey

_MAX_DELIVERED = 64
"""How many delivered takes are remembered, to recognize a caller that retries its acknowledgment of a result."""
_MAX_REVERTIBLE = 64
"""Only this many of the latest deliveries can be reverted."""
_MAX_WATERMARKS = 64
"""How many incarnations keep their entry in `CommittedState.watermark`."""


class _Delivery:
    """The gradients of one round that was delivered or discarded."""

    __slots__ = ("is_final", "is_recorded", "marks_before", "sequences", "serial")

    def __init__(self, serial: int, *, is_final: bool) -> None:
        self.serial = serial
        """The serial of the round."""
        self.sequences: list[tuple[Worker, int]] = []
        """The worker and the sequence number of each gradient."""
        self.marks_before: dict[Worker, Marks] = {}
        """The marks of these workers before this delivery, which `revert` restores."""
        self.is_final = is_final
        """Whether `revert` can no longer undo the delivery. A rollback still can, unless `is_recorded` is True."""
        self.is_recorded = False
        """Whether the delivery is stored outside the coordinator: on the other actors or in the checkpoint file."""


class CommittedState:
    """The sequence numbers of all delivered or discarded gradients, and the step that training has reached.

    A delivery can be undone in two ways. It is reverted if its take is interrupted. It is lost in a rollback if only
    the coordinator has stored it. While either can happen, the delivery is *provisional*.

    A client tracks each gradient's sequence number until a reply reports the gradient as delivered. If that delivery
    were then undone, a rollback could lose the gradient unnoticed. So replies use `final_marks`, which omits
    provisional deliveries. `marks` includes them.

    Only the coordinator's event loop calls this class.
    """

    def __init__(self, recorded: RollbackPoint | None) -> None:
        self.incarnation = 0 if recorded is None else recorded.incarnation
        self._version = 0 if recorded is None else recorded.version
        self._step = 0 if recorded is None else recorded.step
        self._published = 0 if recorded is None else recorded.published_step
        self.marks: dict[Worker, Marks] = {} if recorded is None else dict(recorded.marks)
        """Each worker's sequence numbers whose gradients were delivered or discarded."""
        self._is_live: dict[Worker, bool] = {} if recorded is None else dict(recorded.workers)
        """Each worker that has ever joined, and whether it is still active."""
        self._positions: dict[Worker, int] = {} if recorded is None else dict(recorded.positions)
        self._finishes: dict[Worker, int] = {} if recorded is None else dict(recorded.finishes)
        self._batches = NO_BATCHES if recorded is None else recorded.batches
        self._delivered = deque(() if recorded is None else recorded.delivered, _MAX_DELIVERED)
        self.watermark: dict[int, int] = {} if recorded is None else dict(recorded.watermark)
        """For each incarnation, the serial of the oldest round that was neither delivered nor discarded."""
        self._deliveries: dict[Any, _Delivery] = {}
        """The oldest provisional delivery and all later deliveries, in order. The key is the delivery's take."""

    # Deliveries

    def commit(
        self, contributions: Iterable[Contribution], serial: int, take: TakeKey | None, *, is_final: bool
    ) -> None:
        """Update the marks for the gradients that `take` has delivered. If `take` is None, they were discarded."""
        delivery = _Delivery(serial, is_final=is_final)
        delivery.sequences.extend(sequences_in(contributions))
        self._deliveries[object() if take is None else take] = delivery
        self._mark(delivery)
        if take is not None:
            self._delivered.append(take)
        self._trim()

    def _mark(self, delivery: _Delivery) -> None:
        """Add a delivery's sequence numbers to the marks, and save the previous marks in the delivery."""
        delivery.marks_before = {worker: self.marks.get(worker, NO_MARKS) for worker, _ in delivery.sequences}
        for worker, sequence in delivery.sequences:
            marks = self.marks.get(worker, NO_MARKS)
            if marks.highest - sequence <= WINDOW:  # Marks reach only `WINDOW` numbers below the highest.
                self.marks[worker] = marks.with_outcome(sequence, ApplyStatus.ACCEPTED)

    def revert(self, take: TakeKey) -> bool:
        """Undo the delivery of a take, but keep later deliveries. Return False if it is too late to revert."""
        reverted = self._deliveries.get(take)
        if reverted is None or reverted.is_final:
            return False
        keys = list(self._deliveries)
        later = [self._deliveries[key] for key in keys[keys.index(take) + 1 :]]
        for delivery in [*reversed(later), reverted]:
            self.marks.update(delivery.marks_before)
        del self._deliveries[take]
        for delivery in later:
            self._mark(delivery)
        if take in self._delivered:
            self._delivered.remove(take)
        self._trim()
        return True

    def finalize(self, take: TakeKey) -> None:
        """Make the delivery of a take impossible to revert."""
        if take in self._deliveries:
            self._deliveries[take].is_final = True
            self._trim()

    def _trim(self) -> None:
        """Make old deliveries impossible to revert, and drop those that precede the oldest provisional delivery."""
        for i, delivery in enumerate(reversed(self._deliveries.values())):
            delivery.is_final = delivery.is_final or i >= _MAX_REVERTIBLE
        for key, delivery in list(self._deliveries.items()):
            if not (delivery.is_final and delivery.is_recorded):
                return
            del self._deliveries[key]

    def load_delivered(self, takes: Iterable[TakeKey]) -> None:
        """Replace the list of delivered takes with the list from a checkpoint."""
        self._delivered = deque(takes, _MAX_DELIVERED)

    @property
    def delivered(self) -> tuple[TakeKey, ...]:
        """The most recently delivered takes."""
        return tuple(self._delivered)

    def was_delivered(self, take: TakeKey) -> bool:
        """Return whether a take is among the most recently delivered takes."""
        return take in self._delivered

    # Replies to workers

    def final_marks(self, worker: Worker) -> Marks | None:
        """Return a worker's marks as they were before the oldest provisional delivery."""
        for delivery in self._deliveries.values():
            if worker in delivery.marks_before:
                return delivery.marks_before[worker]
        return self.marks.get(worker)

    def final_watermark(self, serial: int) -> int:
        """Return the serial of the oldest round whose gradients may still need resending.

        `serial` is that of the oldest undelivered round. The result is lower if an older delivery is provisional.
        """
        return min([serial, *[delivery.serial for delivery in self._deliveries.values()]])

    def provisional_of(self, worker: Worker) -> dict[int, int]:
        """Return the worker's gradients that `final_marks` omits, as a map from sequence number to round serial."""
        return {
            sequence: delivery.serial
            for delivery in self._deliveries.values()
            for sender, sequence in delivery.sequences
            if sender == worker
        }

    # Rollback points

    def capture(self, core: AccumulatorCore, own_handle: Handle) -> None:
        """Update this state with the accumulator's current workers, step and published step.

        A rollback loses the undelivered rounds, so the step to return to is the step of the oldest such round.
        """
        snapshot = core.state.snapshot(own_handle)
        self._step = min((taken.step for taken in snapshot.undelivered), default=snapshot.step)
        self._published, self._is_live = snapshot.published_step, snapshot.workers
        detached = [one for taken in snapshot.undelivered for one in taken.contributions]
        held = [*detached, *snapshot.log, *snapshot.deferred]
        undone = positions_before(held)
        self._batches = snapshot.batches.minus(batches_of(held)) if snapshot.batches else NO_BATCHES
        self._positions, self._finishes = snapshot.positions | undone, snapshot.finishes
        for worker in undone:
            if not self._is_live.get(worker):  # It cannot repeat its lost batches, so it will count as dead.
                self._finishes.pop(worker, None)
        self.watermark.pop(self.incarnation, None)
        self.watermark[self.incarnation] = core.state.oldest_serial
        while len(self.watermark) > _MAX_WATERMARKS:
            del self.watermark[next(iter(self.watermark))]

    def record(self) -> tuple[RollbackPoint, list[Any]]:
        """Return a copy of this state to roll back to, and the deliveries that are not yet recorded.

        Store the copy outside the coordinator, then pass the deliveries to `mark_recorded`. The copy is complete rather
        than a delta, because the other actors may receive copies out of order.
        """
        self._version += 1
        recorded = RollbackPoint(
            self.incarnation,
            self._version,
            self._step,
            self._published,
            dict(self.marks),
            dict(self._is_live),
            tuple(self._delivered),
            dict(self.watermark),
            self._positions,
            self._finishes,
            self._batches,
        )
        return recorded, [delivery for delivery in self._deliveries.values() if not delivery.is_recorded]

    def mark_recorded(self, deliveries: Iterable[Any]) -> None:
        """Mark deliveries as stored outside the coordinator."""
        for delivery in deliveries:
            delivery.is_recorded = True
        self._trim()

    def begin(self) -> None:
        """Make all deliveries permanent. Call this when a new incarnation has started from this state."""
        self._deliveries.clear()

    def snapshot(self, num_members: int) -> Snapshot:
        """Return the state from which a new incarnation starts. It holds no gradients.

        `num_members` is the number of parameters for which the accumulator collects gradients.
        """
        nothing: Any = (None,) * num_members
        by_worker = dict(self.marks), dict(self._is_live), self._positions, self._finishes
        return Snapshot(self._step, self._published, 0, [], 0, nothing, {}, (), [], *by_worker, self._batches)

    def adopt(self, snapshot: Snapshot) -> None:
        """Replace the marks with those of a snapshot that the user has loaded.

        A snapshot's marks also cover the undelivered gradients in it. If a rollback loses those gradients, no worker
        resends them. The user can recover them by loading the snapshot again.
        """
        self.marks = dict(snapshot.marks)


def sequences_in(contributions: Iterable[Contribution]) -> Iterable[tuple[Worker, int]]:
    """Yield the worker and the sequence number of each gradient that has both."""
    for contribution in contributions:
        if contribution.worker is not None and contribution.sequence is not None:
            yield contribution.worker, contribution.sequence
        elif contribution.worker is None:
            # Several gradients may have been summed into this entry to save memory. `offered` has their workers and
            # sequence numbers.
            yield from contribution.blocks[0].offered
