"""Tracks which workers of a remote accumulator are still running.

A worker is identified by its name, so several sessions can act as the same worker. Each of these sessions holds a lease
on the worker. The worker counts as running until its last lease ends.
"""

from __future__ import annotations

from collections.abc import Hashable

from gradquorum.core.rounds.membership import Worker


class LeaseTable:
    """The sessions that hold a lease on each worker of one accumulator. This class is not thread-safe."""

    def __init__(self) -> None:
        self._sessions: dict[Worker, set[Hashable]] = {}

    def acquire(self, worker: Worker, session: Hashable) -> bool:
        """Give a session a lease on a worker, and return whether another session also holds one."""
        sessions = self._sessions.setdefault(worker, set())
        sessions.add(session)
        return len(sessions) > 1

    def release(self, worker: Worker, session: Hashable) -> bool:
        """End a session's lease. Return True if the worker has no lease left and so must leave the accumulator."""
        sessions = self._sessions.get(worker, set())
        sessions.discard(session)
        if not sessions:
            self.revoke(worker)
        return not sessions

    def revoke(self, worker: Worker) -> None:
        """End all leases on a worker."""
        self._sessions.pop(worker, None)
