"""Sessions: the server's record of each client process, with its handles and worker leases."""

from __future__ import annotations

import itertools
import secrets

from gradquorum.core.errors import ClosedError
from gradquorum.core.rounds.membership import Worker
from gradquorum.core.rounds.waiters import Handle
from gradquorum.core.system.locks import new_lock, new_rlock
from gradquorum.targets.process.protocol.channel import Channel
from gradquorum.targets.process.protocol.codec import encode
from gradquorum.targets.process.protocol.messages import Bye
from gradquorum.targets.process.server.registry import HostedRound, RoundRegistry

_BYE_SECONDS = 0.5
"""How long `Bye` waits behind another message, which the client may never read."""


class Session:
    """One client process. It lives as long as the connection that began it, which the process uses for nothing else.

    Guarded by ``_lock``: all that is assigned outside `__init__`.
    """

    def __init__(self, rounds: RoundRegistry, token: bytes, channel: Channel) -> None:
        self.token = token
        self.orderly = False
        """Whether the process has said goodbye."""
        self._rounds = rounds
        self._channel = channel
        self._lock = new_lock()
        self._handles: dict[int, tuple[HostedRound, Handle]] = {}
        self._numbers = itertools.count()
        self._leases: dict[HostedRound, set[Worker]] = {}
        self._ended = False

    def add(self, hosted: HostedRound, handle: Handle) -> int:
        """Return the number of a new handle."""
        with self._lock:
            if not self._ended:
                number = next(self._numbers)
                self._handles[number] = hosted, handle
                return number
        self._rounds.lose(hosted, handle)
        raise ClosedError("the client has gone")

    def get(self, number: int) -> tuple[HostedRound, Handle]:
        """Return a handle and its round; a closed one is there until it is released."""
        found = self._handles.get(number)
        if found is None:
            raise ClosedError("this handle has been closed")
        return found

    def release(self, number: int) -> None:
        """Close a handle that nobody can use any more. If its round is over, nothing of that is kept."""
        with self._lock:
            found = self._handles.pop(number, None)
        if found is not None:
            self._rounds.release(*found)
            with self._lock:
                self._leases = dict(leases for leases in self._leases.items() if not leases[0].closed)

    def undo_open(self, number: int) -> None:
        """Roll back an `Open` whose reply never reached the client."""
        with self._lock:
            found = self._handles.pop(number, None)
        if found is not None:
            self._rounds.undo_open(*found)

    def has_joined(self, hosted: HostedRound, worker: Worker) -> bool:
        """Return whether a worker is live as long as this session."""
        return worker in self._leases.get(hosted, ())

    def join(self, hosted: HostedRound, worker: Worker) -> bool:
        """Let a worker be live as long as this session; called before it joins the round.

        Returns:
            Whether that is new, and the worker is live over another session, too.
        """
        if self.has_joined(hosted, worker):
            return False
        with self._lock:
            if self._ended:
                raise ClosedError("the client has gone")
            self._leases.setdefault(hosted, set()).add(worker)
            return self._rounds.lease(hosted, worker, self)

    def leave(self, hosted: HostedRound, worker: Worker) -> None:
        """Let a worker leave, whatever other sessions it had joined over."""
        with self._lock:
            self._leases.get(hosted, set()).discard(worker)
        self._rounds.end_lease(hosted, worker, self)
        hosted.round.leave(worker)

    def end(self, *, leaves: bool = True) -> None:
        """Close the handles and let the workers leave. Rounds stay, unless the process has said goodbye.

        While the server closes, workers do not leave: checkpoints say who had left before.
        """
        with self._lock:
            self._ended = True
            handles = list(self._handles.values())
            leases = [(hosted, worker) for hosted, workers in self._leases.items() for worker in workers]
            self._handles.clear()
            self._leases.clear()
        for hosted, handle in handles:  # first, so that an apply in progress cannot make a worker join again
            if self.orderly:
                self._rounds.release(hosted, handle)
            else:
                self._rounds.lose(hosted, handle)
        for hosted, worker in leases if leaves else ():
            self._rounds.end_lease(hosted, worker, self)

    def say_bye(self) -> None:
        """Tell the process that the server was closed, and did not die."""
        self._channel.send_at_once(encode(Bye()), _BYE_SECONDS)


class SessionTable:
    """The sessions of a server, by token.

    Guarded by ``_lock``: ``_sessions`` and ``closed``, which may be read without it.
    """

    def __init__(self, rounds: RoundRegistry) -> None:
        self._rounds = rounds
        self._lock = new_rlock()  # a signal handler may close what its thread is closing
        self._sessions: dict[bytes, Session] = {}
        self.closed = False
        """Whether the server has begun to close."""

    def open(self, token: bytes | None, channel: Channel) -> Session | None:
        """Return the session of a token (None if it has ended), or without a token a new one anchored on `channel`.

        Raises:
            ClosedError: the server has been closed.
        """
        with self._lock:
            if self.closed:
                raise ClosedError("the server has been closed")
            if token is None:
                session = Session(self._rounds, secrets.token_bytes(16), channel)
                self._sessions[session.token] = session
                return session
            return self._sessions.get(token)

    def end(self, session: Session) -> bool:
        """End a session; return False if that happens because the server closes."""
        with self._lock:
            self._sessions.pop(session.token, None)
            is_open = not self.closed
        session.end(leaves=is_open)
        return is_open

    def close(self) -> None:
        """Tell all clients that the server closes in an orderly way, and admit no new connection."""
        with self._lock:
            for session in () if self.closed else self._sessions.values():
                session.say_bye()
            self.closed = True
