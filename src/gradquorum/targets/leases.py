"""Worker leases of the remote targets: a worker stays live until the last session that it joined through ends."""

from __future__ import annotations

from collections.abc import Hashable

from gradquorum.core.rounds.membership import Worker


class LeaseTable:
    """The sessions that keep each worker of one round live. Not thread-safe: the owner serializes the calls."""

    def __init__(self) -> None:
        self._sessions: dict[Worker, set[Hashable]] = {}

    def acquire(self, worker: Worker, session: Hashable) -> bool:
        """Give a session a lease on a worker; return whether another session holds one, too."""
        sessions = self._sessions.setdefault(worker, set())
        sessions.add(session)
        return len(sessions) > 1

    def release(self, worker: Worker, session: Hashable) -> bool:
        """End a session's lease; return whether none is left, so that the worker must leave its round."""
        sessions = self._sessions.get(worker, set())
        sessions.discard(session)
        if not sessions:
            self.revoke(worker)
        return not sessions

    def revoke(self, worker: Worker) -> None:
        """End all leases on a worker."""
        self._sessions.pop(worker, None)
