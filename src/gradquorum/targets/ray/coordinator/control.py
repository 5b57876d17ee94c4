"""Handles `load_state` and control operations, such as reading the step or discarding gradients, on Ray.

This code runs in the *coordinator*, the actor that tracks an accumulator's gradients. If any of the accumulator's
actors dies, the accumulator rolls back to its last stored state. So an operation that changes the accumulator stores
the new state before it replies. A call that a rollback has aborted gets the reply `Aborted`.

An *incarnation* is the period between two rollbacks. A *round* is the set of gradients for one step.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from gradquorum.core.errors import GradQuorumError
from gradquorum.core.host.control import Discard, LastSequence, Operation, PublishedStep
from gradquorum.core.rounds.membership import Worker
from gradquorum.core.rounds.waiters import Handle
from gradquorum.core.system.clock import Deadline
from gradquorum.targets.ray.coordinator.committed import sequences_in
from gradquorum.targets.ray.coordinator.recovery import Recovery
from gradquorum.targets.ray.protocol.messages import Aborted, Published, WorkerProgress


class ControlHandler:
    """The handler for control operations. Only the coordinator's event loop calls it."""

    def __init__(self, recovery: Recovery) -> None:
        self._recovery = recovery

    async def run(self, handle: Handle, operation: Operation[Any]) -> Any:
        """Run a control operation, and return its result. `handle` identifies the caller's accumulator object."""
        if isinstance(operation, LastSequence):
            return await self._progress(handle, operation.worker)
        round_ = self._recovery.host.round
        if isinstance(operation, PublishedStep):
            return Published(round_.publication.step, self._recovery.binding.stamp)
        if isinstance(operation, Discard):
            snapshot, serial = round_.snapshot(handle), round_.serial
            result = operation.run(round_, handle)
            # Record that these gradients were discarded, so that no worker resends them after a rollback.
            self._recovery.committed.commit([*snapshot.log, *snapshot.deferred], serial, None, is_final=True)
        else:
            result = operation.run(round_, handle)
        return result if not operation.mutates or await self._recovery.record() else self._recovery.aborted_reply()

    async def wait_published(self, handle: Handle, step: int, timeout: float | None) -> Published | Aborted:
        """Wait until the parameters for `step` are ready. Return the latest step whose parameters are ready."""
        recovery, incarnation = self._recovery, self._recovery.incarnation
        recovery.binding.check_not_lost()
        try:
            published = await recovery.host.round.publication.wait_async(handle, step, Deadline(timeout))
        except GradQuorumError:
            if incarnation != recovery.incarnation:
                return recovery.aborted_reply()
            raise
        return Published(published, recovery.binding.stamp)  # The stamp identifies the update that lookups wait for.

    async def _progress(self, handle: Handle, worker: Worker) -> WorkerProgress | Aborted:
        """Return a worker's highest sequence number, and which of its gradients a rollback could still lose.

        A worker numbers its gradients with sequence numbers, so that a resent gradient is not counted twice.
        """
        round_ = self._recovery.host.round
        sequence, snapshot = round_.last_sequence(handle, worker), round_.snapshot(handle)
        undelivered = self._recovery.committed.provisional_of(worker)  # Delivered to a caller, but not yet final.
        rounds = [(batch.serial, batch.contributions) for batch in snapshot.undelivered]
        # A serial is a round's number. `log` holds the current round's gradients, and `deferred` the next round's.
        for serial, contributions in (*rounds, (round_.serial, snapshot.log), (round_.serial + 1, snapshot.deferred)):
            undelivered.update({found: serial for who, found in sequences_in(contributions) if who == worker})
        progress = WorkerProgress(sequence, undelivered, self._recovery.incarnation)
        writer = self._recovery.writer
        return progress if writer is None or await writer.wait_for_write() else self._recovery.aborted_reply()

    async def load_state(self, handle: Handle, state: Mapping[str, Any]) -> Aborted | None:
        """Replace the accumulator's state with a snapshot. Return `Aborted` if a rollback has undone the load."""
        incarnation = self._recovery.incarnation
        await self._recovery.in_thread(self._recovery.host.load_state, handle, state)
        if incarnation != self._recovery.incarnation:
            return self._recovery.aborted_reply()
        self._recovery.committed.adopt(self._recovery.host.round.snapshot(handle))
        is_recorded = await self._recovery.record()
        # The loaded gradients survive a rollback only if there is a checkpoint file.
        is_kept = self._recovery.checkpoint is not None or incarnation == self._recovery.incarnation
        return None if is_recorded and is_kept else self._recovery.aborted_reply()
