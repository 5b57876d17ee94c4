"""Keeps the step of an accumulator on Ray equal to the step of the tables that its gradients update."""

from __future__ import annotations

from collections.abc import Sequence

from gradquorum.core.errors import parameters_lost
from gradquorum.core.rounds.state import AccumulatorState
from gradquorum.core.rounds.waiters import Handle
from gradquorum.targets.ray.coordinator.committed import CommittedState
from gradquorum.targets.ray.protocol.messages import Published, Stamp
from gradquorum.targets.ray.protocol.parameters import TableStatus


class Binding:
    """The link between the accumulator and the tables on the shards. Only the coordinator's event loop calls it.

    Attributes:
        status: the combined status of all shards. `status.is_bound` is True once tables have been created for the
            accumulator. `status.version` holds the tables' step, and is None if the tables are missing or inconsistent.
        stamp: the identifier of the last update that was sent to the shards. Lookups use it to wait for that update.
        first_serial: the number of the first round after the last checkpoint load. The gradients of earlier rounds were
            computed from the old parameters, so they must not update the tables.
    """

    def __init__(self) -> None:
        self.status = TableStatus()
        self.stamp: Stamp = (0, 0)
        self.first_serial = 0
        self._is_new = False
        """Whether the tables were just initialized or loaded, and the accumulator has not adopted their step yet."""

    @property
    def is_lost(self) -> bool:
        """Whether the accumulator's tables are missing, or the shards have different versions of them."""
        return self.status.is_bound and self.status.version is None

    def announce(self, step: int, position: int | None = 0) -> Published:
        """Return the reply that tells a caller of a step. Its lookups then wait for the latest update."""
        return Published(step, self.stamp, position)

    def check_not_lost(self) -> None:
        """Raise if the tables are lost and there is no checkpoint to restore them from."""
        if self.is_lost and not self.status.is_recoverable:
            raise parameters_lost()

    def learn(self, statuses: Sequence[TableStatus]) -> None:
        """Update `status` from the status of each shard. A restarted shard reports an empty status."""
        before, first = self.status, statuses[0]
        if any(status.is_bound for status in statuses):
            is_consistent = first.version is not None and all(status.version == first.version for status in statuses)
            is_recoverable = any(status.is_recoverable for status in statuses)
            self.status = first if is_consistent else TableStatus(is_bound=True, is_recoverable=is_recoverable)
        elif before.is_bound and not any(status.is_closed for status in statuses):
            self.status = before._replace(version=None, last_update=None)
        else:
            self.status = TableStatus()
        if (version := self.status.version) is not None:
            # `generation` changes whenever the tables are initialized or loaded.
            self._is_new |= before.version is None or before.version.generation != version.generation

    def begin(self, incarnation: int, state: AccumulatorState, own_handle: Handle, committed: CommittedState) -> None:
        """Make the accumulator continue from the tables' step, at startup or after an actor has died.

        `incarnation` increases with each restart. `state` is the accumulator's state. `own_handle` identifies the
        coordinator as the caller of `state`'s methods. `committed` records which gradients have been used or discarded.
        """
        self.stamp, self.first_serial, self._is_new = (incarnation, 0), 0, False
        if self.status.is_bound:
            state.bind_parameters(own_handle)
            state.positions.note_load(self.status.num_workers, self.status.other_job)
        if (version := self.status.version) is not None:
            # A restored accumulator may hold complete rounds that have not updated the tables yet. The tables should be
            # at the step of the oldest such round, or at the accumulator's step if there is no such round.
            undelivered = state.snapshot(own_handle).undelivered
            if version.step != min((taken.step for taken in undelivered), default=state.step):
                self._roll_back(version.step, state, own_handle, committed)
            state.publish(own_handle, version.step)

    def align(self, state: AccumulatorState, own_handle: Handle, committed: CommittedState) -> bool:
        """Publish the tables' step if they were just initialized or loaded, and return whether they were."""
        version = self.status.version
        if version is None or not self._is_new:
            return False
        self._is_new = False
        state.bind_parameters(own_handle)
        state.positions.note_load(self.status.num_workers, self.status.other_job)
        if version.is_from_initializer:  # The tables were initialized, not loaded from a checkpoint.
            state.publish(own_handle, version.step)
        else:
            self._roll_back(version.step, state, own_handle, committed)
        return True

    def _roll_back(self, step: int, state: AccumulatorState, own_handle: Handle, committed: CommittedState) -> None:
        """Return to `step` and the tables' progress. Mark the gradients as discarded, so that nobody resends them."""
        snapshot, serial = state.snapshot(own_handle), state.serial
        state.roll_back(own_handle, step, self.status.positions, self.status.batches)
        detached = [contribution for taken in snapshot.undelivered for contribution in taken.contributions]
        committed.commit([*detached, *snapshot.log, *snapshot.deferred], serial, None, is_final=True)
        self.first_serial = state.serial
