"""Which workers are live, and over whom: a process, or a call that is pending."""

from __future__ import annotations

import asyncio
from typing import Any

from gradquorum.core.rounds.membership import Worker
from gradquorum.targets.ray.coordinator.recovery import Recovery
from gradquorum.targets.ray.coordinator.sessions import Session


class Leases:
    """Lets workers leave with what kept them. Only the coordinator's event loop calls this."""

    def __init__(self, recovery: Recovery) -> None:
        self._recovery = recovery
        self._sessions: dict[Worker, set[bytes]] = {}
        """The sessions over which each worker has joined: it leaves when the last of them ends."""
        self._watches: set[asyncio.Future[None]] = set()

    def join(self, session: Session, worker: Worker) -> bool:
        """Keep a worker alive as long as a session; return whether another session does so, too."""
        session.workers.add(worker)
        sessions = self._sessions.setdefault(worker, set())
        sessions.add(session.token)
        return len(sessions) > 1

    def lose(self, session: Session) -> None:
        """End the leases of a session that is gone; with its last one a worker leaves."""
        for worker in session.workers:
            sessions = self._sessions.get(worker, set())
            sessions.discard(session.token)
            if not sessions:
                self._sessions.pop(worker, None)
                self._recovery.host.round.leave(worker)

    def end(self, worker: Worker) -> None:
        """Let a worker leave, whatever other sessions it had joined over."""
        self._recovery.forget_worker(worker)
        self._sessions.pop(worker, None)
        self._recovery.host.round.leave(worker)

    def watch(self, worker: Worker, call: Any) -> None:
        """Let a worker leave when a call ends, with its error, if it has one."""
        watch = asyncio.ensure_future(self._leave_with(worker, call))
        self._watches.add(watch)
        watch.add_done_callback(self._watches.discard)

    async def _leave_with(self, worker: Worker, call: Any) -> None:
        why = None
        try:
            await call
        except Exception as error:
            cause = getattr(error, "cause", None) or error
            why = f"raised {type(cause).__name__}: {cause}"
        await self._recovery.ready()
        self._recovery.forget_worker(worker)
        self._sessions.pop(worker, None)
        self._recovery.host.round.leave(worker, why)
