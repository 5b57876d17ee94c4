"""Handles `load_state` and control operations, such as reading the step or discarding gradients, on Ray.

If any of the accumulator's actors dies, the accumulator rolls back to its last stored state, and workers resend the
gradients that were lost. So an operation that changes the accumulator stores the new state, with `Recovery.record`,
before it replies.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from gradquorum.core.accumulator.control import Begin, Discard, LastSequence, Operation, PublishedStep
from gradquorum.core.errors import GradQuorumError
from gradquorum.core.rounds.membership import Worker
from gradquorum.core.rounds.pacing import wait_for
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
        state = self._recovery.core.state
        if isinstance(operation, PublishedStep):
            return self._recovery.binding.announce(operation.run(state, handle))
        if isinstance(operation, Begin):
            return self._recovery.binding.announce(*operation.run(state, handle))
        if isinstance(operation, Discard):
            snapshot, serial = state.snapshot(handle), state.serial
            result = operation.run(state, handle)
            # Record that these gradients were discarded, so that no worker resends them after a rollback.
            self._recovery.committed.commit([*snapshot.log, *snapshot.deferred], serial, None, is_final=True)
        else:
            result = operation.run(state, handle)
        return result if not operation.mutates or await self._recovery.record() else self._recovery.aborted_reply()

    async def wait_published(
        self, handle: Handle, step: int | None, timeout: float | None, worker: Worker | None
    ) -> Published | Aborted:
        """Wait until the parameters for `step` are ready. Return the latest step whose parameters are ready.

        With a `worker`, also return if the open round needs that worker again. None waits for its next batch.
        """
        recovery, incarnation, deadline = self._recovery, self._recovery.incarnation, Deadline(timeout)
        wait = None if worker is None else wait_for(recovery.core.state, worker, step, deadline)
        step = step if wait is None else wait.step
        assert step is not None
        seconds_left = None if wait is None else wait.seconds_left
        recovery.binding.check_not_lost()
        try:
            published = await recovery.core.state.publication.wait_async(handle, step, deadline, seconds_left)
        except GradQuorumError:
            if incarnation != recovery.incarnation:
                return recovery.aborted_reply()
            raise
        return recovery.binding.announce(published) if wait is None else recovery.binding.announce(*wait.start)

    async def _progress(self, handle: Handle, worker: Worker) -> WorkerProgress | Aborted:
        """Return a worker's highest sequence number, and which of its gradients a rollback could still lose."""
        state = self._recovery.core.state
        sequence, snapshot = state.last_sequence(handle, worker), state.snapshot(handle)
        # `take_grad` delivers gradients, but an interrupt or a rollback can undo a recent delivery. The gradients of
        # such a provisional delivery still count as undelivered.
        undelivered = self._recovery.committed.provisional_of(worker)
        rounds = [(taken.serial, taken.contributions) for taken in snapshot.undelivered]
        # `log` holds the gradients of the current round, and `deferred` holds those of the next round.
        for serial, contributions in (*rounds, (state.serial, snapshot.log), (state.serial + 1, snapshot.deferred)):
            undelivered.update({found: serial for who, found in sequences_in(contributions) if who == worker})
        progress = WorkerProgress(sequence, undelivered, self._recovery.incarnation)
        writer = self._recovery.writer
        return progress if writer is None or await writer.wait_for_write() else self._recovery.aborted_reply()

    async def load_state(self, handle: Handle, state: Mapping[str, Any]) -> Aborted | None:
        """Replace the accumulator's state with a snapshot. Return `Aborted` if a rollback has undone the load."""
        incarnation = self._recovery.incarnation
        await self._recovery.in_thread(self._recovery.core.load_state, handle, state)
        if incarnation != self._recovery.incarnation:
            return self._recovery.aborted_reply()
        self._recovery.committed.adopt(self._recovery.core.state.snapshot(handle))
        is_recorded = await self._recovery.record()
        # `record` stores gradients only if there is a checkpoint file. Without one, a rollback during `record` loses
        # the gradients that were just loaded.
        is_kept = self._recovery.checkpoint is not None or incarnation == self._recovery.incarnation
        return None if is_recorded and is_kept else self._recovery.aborted_reply()
