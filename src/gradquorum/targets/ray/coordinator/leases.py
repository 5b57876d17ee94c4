"""Tracks which workers are live.

A session that registers a worker, or submits a gradient for it, holds a lease on that worker. When a worker's last
lease ends, the worker leaves. A worker can also be tied to a remote call on Ray, and then leaves when that call ends.
"""

from __future__ import annotations

import asyncio
from typing import Any

from gradquorum.core.rounds.membership import Worker
from gradquorum.core.rounds.records import Finish
from gradquorum.targets.leases import LeaseTable
from gradquorum.targets.ray.coordinator.recovery import Recovery
from gradquorum.targets.ray.coordinator.sessions import Session


class Leases:
    """Makes workers leave when their sessions or remote calls end. Use it only from the coordinator's event loop."""

    def __init__(self, recovery: Recovery) -> None:
        self._recovery = recovery
        self._table = LeaseTable()
        self._watches: set[asyncio.Future[None]] = set()

    def join(self, session: Session, worker: Worker) -> bool:
        """Keep a worker live while a session lasts. Return whether another session also keeps it live."""
        session.workers.add(worker)
        return self._table.acquire(worker, session.token)

    def end_session(self, session: Session) -> None:
        """End the leases of a session that is gone. A worker leaves when its last lease ends."""
        for worker in session.workers:
            if self._table.release(worker, session.token):
                self._recovery.core.state.leave(worker)

    def leave(self, session: Session, worker: Worker, finish: Finish | None) -> None:
        """Make a worker leave, even if other sessions hold leases on it, unless this session's handle was idle."""
        session.workers.discard(worker)
        if self._table.release(worker, session.token) or finish is None or not finish.is_idle:
            self._end(worker, None, finish)

    def _end(self, worker: Worker, why: str | None, finish: Finish | None) -> None:
        """End all leases on a worker, and make it leave. `why` is the reason to show in error messages."""
        self._recovery.forget_worker(worker)
        self._table.revoke(worker)
        self._recovery.core.state.leave(worker, why, finish=finish)

    def watch(self, worker: Worker, call: Any) -> None:
        """Make a worker leave when a call ends. If the call fails, its error is recorded as the reason."""
        self._recovery.watched.add(worker)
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
        self._end(worker, why, Finish() if why is None else None)
