"""What the coordinator answers about its round, by the names under which handles ask."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from gradquorum.core.rounds.arrivals import arrival_report
from gradquorum.core.rounds.membership import Worker
from gradquorum.core.rounds.waiters import Handle
from gradquorum.core.system.clock import Deadline
from gradquorum.targets.ray.coordinator.committed import offered_in
from gradquorum.targets.ray.coordinator.leases import Leases
from gradquorum.targets.ray.coordinator.recovery import Incarnations
from gradquorum.targets.ray.coordinator.sessions import Session
from gradquorum.targets.ray.protocol.messages import Standing, Void


class Answers:
    """All is the round's own. Nothing here changes after `__init__`."""

    def __init__(self, life: Incarnations, leases: Leases) -> None:
        self._life = life
        self._leases = leases

    async def figures(self, session: Session, handle: Handle) -> Any:
        return self._life.host.round.wait_stats()

    async def num_accumulated(self, session: Session, handle: Handle) -> int:
        return self._life.host.round.num_accumulated(handle)

    async def global_step(self, session: Session, handle: Handle) -> int:
        return self._life.host.round.step

    async def published_step(self, session: Session, handle: Handle) -> int:
        return self._life.host.round.publication.step

    async def num_workers(self, session: Session, handle: Handle) -> int:
        return self._life.host.round.num_workers

    async def num_undelivered(self, session: Session, handle: Handle) -> int:
        return self._life.host.round.num_undelivered

    async def num_deferred(self, session: Session, handle: Handle) -> int:
        return self._life.host.round.num_deferred

    async def closed(self, session: Session, handle: Handle) -> bool:
        return handle.closed

    async def set_global_step(self, session: Session, handle: Handle, step: int) -> int | Void:
        before = self._life.host.round.set_step(handle, step)
        return before if await self._life.record() else self._life.void()

    async def publish(self, session: Session, handle: Handle, step: int | None, only_raise: bool) -> int | Void:
        published = self._life.host.round.publish(handle, step, only_raise=only_raise)
        return published if await self._life.record() else self._life.void()

    async def wait_published(self, session: Session, handle: Handle, step: int, timeout: float | None) -> Any:
        publication = self._life.host.round.publication
        if timeout == 0 or publication.step >= step:
            return publication.wait(handle, step, Deadline(0.0))
        return await self._life.in_thread(publication.wait, handle, step, Deadline(timeout))

    async def join_worker(self, session: Session, handle: Handle, worker: Worker) -> bool:
        self._life.host.round.join(handle, worker)
        return self._leases.join(session, worker)

    async def watch_worker(self, session: Session, handle: Handle, worker: Worker, call: list[Any]) -> None:
        self._life.host.round.join(handle, worker)
        self._leases.watch(worker, call[0])

    async def last_sequence(self, session: Session, handle: Handle, worker: Worker) -> Standing | Void:
        round_ = self._life.host.round
        sequence, snapshot = round_.last_sequence(handle, worker), round_.snapshot(handle)
        undelivered = self._life.ground.unknown_of(worker)
        rounds = [(batch.serial, batch.contributions) for batch in snapshot.undelivered]
        for serial, contributions in (*rounds, (round_.serial, snapshot.log), (round_.serial + 1, snapshot.deferred)):
            undelivered.update({found: serial for who, found in offered_in(contributions) if who == worker})
        standing = Standing(sequence, undelivered, self._life.incarnation)
        saving = self._life.saving
        return standing if saving is None or await saving.settle() else self._life.void()

    async def num_accepted(self, session: Session, handle: Handle, worker: Worker) -> int:
        return self._life.host.round.num_accepted(handle, worker)

    async def observe(self, session: Session, handle: Handle, num_rounds: int | None) -> None:
        self._life.host.round.observe(handle, num_rounds)

    async def arrivals(self, session: Session, handle: Handle) -> Any:
        return arrival_report(self._life.host.round.arrival_times(handle))

    async def discard(self, session: Session, handle: Handle) -> int | Void:
        snapshot, serial = self._life.host.round.snapshot(handle), self._life.host.round.serial
        count = self._life.host.round.discard(handle)
        self._life.ground.settle([*snapshot.log, *snapshot.deferred], serial, None, is_final=True)
        return count if await self._life.record() else self._life.void()

    async def state(self, session: Session, handle: Handle) -> Any:
        return await self._life.in_thread(self._life.host.state, handle)

    async def load_state(self, session: Session, handle: Handle, state: Mapping[str, Any]) -> Void | None:
        incarnation = self._life.incarnation
        await self._life.in_thread(self._life.host.load_state, handle, state)
        if incarnation != self._life.incarnation:
            return self._life.void()
        self._life.ground.adopt(self._life.host.round.snapshot(handle))
        is_recorded = await self._life.record()
        is_kept = self._life.disk is not None or incarnation == self._life.incarnation
        return None if is_recorded and is_kept else self._life.void()
