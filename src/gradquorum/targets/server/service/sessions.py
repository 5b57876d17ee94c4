"""Sessions: the server's record of each client process."""

from __future__ import annotations

import itertools
import secrets

from gradquorum.core.errors import ClosedError
from gradquorum.core.rounds.membership import Worker
from gradquorum.core.rounds.records import Finish
from gradquorum.core.rounds.waiters import Handle
from gradquorum.core.system.locks import new_lock, new_rlock
from gradquorum.targets.channel import Channel
from gradquorum.targets.server.protocol.codec import encode
from gradquorum.targets.server.protocol.messages import Bye
from gradquorum.targets.server.service.registry import AccumulatorRegistry, HostedAccumulator

_BYE_SECONDS = 0.5
"""How long `say_bye` waits for an earlier send to finish. That send blocks if the client has stopped reading."""


class Session:
    """One client process. The session lasts as long as the connection that started it.

    Guarded by ``_lock``: everything that changes after `__init__`.
    """

    def __init__(self, registry: AccumulatorRegistry, token: bytes, channel: Channel) -> None:
        self.token = token
        """A random id that the client sends on its further connections, to attach them to this session."""
        self.orderly = False
        """Whether the client has sent `Goodbye`, the message that announces a clean exit."""
        self._registry = registry
        self._channel = channel
        self._lock = new_lock()
        self._handles: dict[int, tuple[HostedAccumulator, Handle]] = {}
        self._numbers = itertools.count()
        self._leases: dict[HostedAccumulator, set[Worker]] = {}
        self._ended = False

    def add(self, hosted: HostedAccumulator, handle: Handle) -> int:
        """Register a handle, and return its number."""
        with self._lock:
            if not self._ended:
                number = next(self._numbers)
                self._handles[number] = hosted, handle
                return number
        self._registry.close_for_dead_client(hosted, handle)
        raise ClosedError("the client has disconnected")

    def get(self, number: int) -> tuple[HostedAccumulator, Handle]:
        """Return the accumulator and the handle for a number. A closed handle stays registered until `release`."""
        found = self._handles.get(number)
        if found is None:
            raise ClosedError("this handle has been closed")
        return found

    def release(self, number: int) -> None:
        """Close and forget a handle that the client has garbage-collected.

        Also forget this session's leases on the workers of any accumulator that is now closed.
        """
        with self._lock:
            found = self._handles.pop(number, None)
        if found is not None:
            self._registry.release(*found)
            with self._lock:
                self._leases = dict(leases for leases in self._leases.items() if not leases[0].closed)

    def undo_open(self, number: int) -> None:
        """Roll back the opening of a handle, because the reply never reached the client."""
        with self._lock:
            found = self._handles.pop(number, None)
        if found is not None:
            self._registry.undo_open(*found)

    def has_joined(self, hosted: HostedAccumulator, worker: Worker) -> bool:
        """Return whether this session holds a lease on a worker."""
        return worker in self._leases.get(hosted, ())

    def join(self, hosted: HostedAccumulator, worker: Worker) -> bool:
        """Give this session a lease on a worker. Call this before the worker joins the accumulator.

        Returns:
            True if the lease is new and another session also holds a lease on the worker.
        """
        if self.has_joined(hosted, worker):
            return False
        with self._lock:
            if self._ended:
                raise ClosedError("the client has disconnected")
            self._leases.setdefault(hosted, set()).add(worker)
            return self._registry.lease(hosted, worker, self)

    def leave(self, hosted: HostedAccumulator, worker: Worker, finish: Finish | None) -> None:
        """Make a worker leave, even if other sessions hold leases on it, unless this session's handle was idle."""
        with self._lock:
            self._leases.get(hosted, set()).discard(worker)
        self._registry.end_lease(hosted, worker, self, finish)
        if finish is None or not finish.is_idle:  # A late restart must not finish in its namesake's place.
            hosted.state.leave(worker, finish=finish)

    def end(self, *, end_leases: bool = True) -> None:
        """Close the handles and end the leases.

        A worker that has not left counts as dead, because a client also exits cleanly after an exception. If the client
        died, an accumulator that the user has named stays open for later clients.

        A server that is shutting down passes ``end_leases=False``, which keeps the leases. Ending them would make the
        server's checkpoints record that all workers have left.
        """
        with self._lock:
            self._ended = True
            handles = list(self._handles.values())
            leases = [(hosted, worker) for hosted, workers in self._leases.items() for worker in workers]
            self._handles.clear()
            self._leases.clear()
        # Close the handles first. Otherwise a gradient that is still being applied could mark its worker as live again.
        for hosted, handle in handles:
            if self.orderly:
                self._registry.release(hosted, handle)
            else:
                self._registry.close_for_dead_client(hosted, handle)
        for hosted, worker in leases if end_leases else ():
            self._registry.end_lease(hosted, worker, self, None)

    def say_bye(self) -> None:
        """Tell the client that the server is shutting down cleanly."""
        self._channel.send_at_once(encode(Bye()), _BYE_SECONDS)


class SessionTable:
    """The sessions of a server, by token.

    Guarded by ``_lock``: ``_sessions``, and writes to ``closed``.
    """

    def __init__(self, registry: AccumulatorRegistry) -> None:
        self._registry = registry
        self._lock = new_rlock()  # A signal handler may call `close` during `close`.
        self._sessions: dict[bytes, Session] = {}
        self.closed = False
        """Whether the server has begun to close."""

    def open(self, token: bytes | None, channel: Channel) -> Session | None:
        """Return the session for `token`, or None if it has ended. Without a token, start a session on `channel`.

        Raises:
            ClosedError: the server has been closed.
        """
        with self._lock:
            if self.closed:
                raise ClosedError("the server has been closed")
            if token is None:
                session = Session(self._registry, secrets.token_bytes(16), channel)
                self._sessions[session.token] = session
                return session
            return self._sessions.get(token)

    def end(self, session: Session) -> bool:
        """End a session. Return False if the server is closing."""
        with self._lock:
            self._sessions.pop(session.token, None)
            is_open = not self.closed
        session.end(end_leases=is_open)
        return is_open

    def close(self) -> None:
        """Tell all clients that the server is shutting down cleanly, and reject new connections."""
        with self._lock:
            for session in () if self.closed else self._sessions.values():
                session.say_bye()
            self.closed = True
