"""A process's session with a `gq.Server`.

The session has a pool of connections, and no two calls use a connection at the same time. The anchor carries no calls,
and stays open so that each side notices when the other exits.
"""

from __future__ import annotations

import contextlib
import os
import socket
import threading
from collections import deque
from collections.abc import Callable
from multiprocessing import util
from typing import Any, NoReturn

import msgspec

from gradquorum.core.errors import AuthenticationError, ClosedError, GradQuorumError, UnavailableError
from gradquorum.core.system.clock import monotonic
from gradquorum.core.system.forks import at_fork
from gradquorum.core.system.locks import new_rlock
from gradquorum.core.system.release import check_release, this_release
from gradquorum.core.system.support import require_processes
from gradquorum.core.system.threads import KeyLocks, after_other_threads
from gradquorum.targets.channel import (
    ANSWER_SECONDS,
    AUTHENTICATE_SECONDS,
    BrokenChannel,
    Channel,
    WrongKey,
)
from gradquorum.targets.futures import LongWait
from gradquorum.targets.server.client.connection import Connection
from gradquorum.targets.server.protocol import messages as m
from gradquorum.targets.server.protocol.codec import FROM_SERVER, encode, encode_request, from_overviews, to_error
from gradquorum.targets.server.protocol.keys import check_key, find_key, known_key, remember_key
from gradquorum.targets.server.protocol.paths import as_path
from gradquorum.targets.server.protocol.reentrancy import check_outside
from gradquorum.targets.server.protocol.routes import outlives_this_process
from gradquorum.targets.server.protocol.sockets import dial
from gradquorum.targets.status import Status

_MAX_IDLE = 16
_MAX_REPLY_BYTES = 1 << 30
"""The maximum length of a reply. It is generous, because a client trusts its server."""
_POLL_SECONDS = 0.5
"""How often a waiting main thread wakes up, to handle a signal that arrived just before the wait began."""
_GIVE_UP_SECONDS = 1.0
"""How long an interrupted take waits for the server to roll it back."""
_sessions: dict[str, Session] = {}
"""The sessions by socket path. Guarded by `_sessions_lock`. To add a session, also hold `_connecting[path]`."""
_sessions_lock = new_rlock()
_connecting = KeyLocks()


def session_of(address: str | os.PathLike[str]) -> Session:
    """Return this process's session with a server. Start a new session if the previous one has ended.

    Raises:
        UnavailableError: there is no server, or it rejects the authentication key.
        GradQuorumError: the server runs another release.
    """
    path = as_path(address)
    check_outside(path)
    with _connecting[path]:
        session = _sessions.get(path)
        if session is None or not session.alive:
            with _sessions_lock:
                for gone in list(known for known, other in _sessions.items() if not other.alive):
                    del _sessions[gone]  # This also frees its connections and their memory.
            session = Session(path)
            with _sessions_lock:
                _sessions[path] = session
        return session


def connect_to(address: str | os.PathLike[str], authkey: bytes | None) -> str:
    """Remember a server's key, check that the server accepts it, and return the server's path.

    Raises:
        InvalidArgumentError: the address or the key is invalid.
        UnavailableError: there is no server, or it rejects the key. The previous key is kept.
    """
    require_processes(f"address={address!r}", "use threads and the local target")
    check_key(authkey)
    path = as_path(address)
    before = known_key(path)
    remember_key(path, authkey)
    try:
        session_of(path).verify_key()
    except BaseException:
        remember_key(path, before)
        raise
    return path


def fetch_status(address: str | os.PathLike[str]) -> Status:
    """Return the status of all accumulators on a server.

    Raises:
        UnavailableError: there is no server, or it rejects the key.
        ClosedError: the server has been closed.
    """
    return from_overviews(session_of(address).call(m.GetOverviews()))


def _after_fork() -> None:
    global _sessions, _sessions_lock, _connecting, _main_thread
    for session in _sessions.values():
        session.forget()
    _sessions, _sessions_lock, _connecting = {}, new_rlock(), KeyLocks()
    _main_thread = threading.main_thread().ident


at_fork(after_in_child=_after_fork)

_main_thread = threading.main_thread().ident
"""The identifier of the main thread. It changes only after a fork."""


def _in_main_thread() -> bool:
    return threading.get_ident() == _main_thread


def _read_to_end(channel: Channel) -> None:
    """Discard messages for up to a second. Raise `BrokenChannel` when the server closes the connection."""
    until = monotonic() + _GIVE_UP_SECONDS
    while channel.readable(max(until - monotonic(), 0.0)):
        channel.receive(_MAX_REPLY_BYTES)


class Session:
    """The session of this process with one server.

    This class is thread-safe, and each call uses its own connection. A call that is interrupted by Ctrl-C or an error
    closes its connection. The server then aborts the request, and rolls back an unfinished take.
    """

    def __init__(self, path: str) -> None:
        self.path = path
        self._idle: dict[bool, list[Connection]] = {False: [], True: []}
        """The idle connections, keyed by whether they belong to the main thread.

        After Ctrl-C, the main thread may close a connection that it has just returned to the pool. Other threads have
        a separate list, so that none of them can be using that connection. The list operations need no lock.
        """
        self._failure: BaseException | None = None
        """Why the session has ended."""
        self._is_forked = False
        """Whether the session ended because this process is a forked child."""
        self._lock = new_rlock()
        """Held while ending the session."""
        self.handovers: set[Any] = set()
        """The pending `take_async` calls, tracked so that they can be rolled back if their event loop closes."""
        self._dropped: deque[int] = deque()
        """The handles of garbage-collected accumulator objects. They are released before the next call."""
        self._anchor, self._token = self._connect(None)
        self._finalizer = util.Finalize(None, after_other_threads, (self._say_goodbye,), exitpriority=1)

    # Sessions

    def _connect(self, token: bytes | None) -> tuple[Channel, bytes]:
        """Return a new connection, and the token that identifies the session. A `token` of None starts a new session.

        On a busy machine, authentication can be so slow that the server disconnects. This method then retries.
        """
        until = monotonic() + ANSWER_SECONDS
        while True:
            began = monotonic()
            try:
                return self._handshake(token)
            except UnavailableError:
                is_overdue = monotonic() > until and not outlives_this_process(self.path)
                if monotonic() - began < AUTHENTICATE_SECONDS or is_overdue:
                    raise

    def verify_key(self) -> None:
        """Open a connection with the current key, which may differ from the key that started the session.

        Raises:
            UnavailableError: the server is gone or rejects the key. The session stays open.
        """
        self.check_in(Connection(self._connect(self._token)[0]))

    def _handshake(self, token: bytes | None) -> tuple[Channel, bytes]:
        channel = Channel(dial(self.path), timeout=ANSWER_SECONDS, is_patient=outlives_this_process(self.path))
        try:
            channel.authenticate(find_key(self.path))
            channel.send(encode(m.Hello(m.VERSION, token, this_release())))
            welcome = FROM_SERVER.decode(channel.receive())
            if isinstance(welcome, m.Bye):
                raise ClosedError("the server has been closed")
            if isinstance(welcome, (m.Welcome, m.Failure)):  # Only a server that tells no release sends a `Failure`.
                release = welcome.release if isinstance(welcome, m.Welcome) else None
                check_release(release, peer=f"the server at {self.path}")
            if not isinstance(welcome, m.Welcome) or welcome.session is None:
                raise BrokenChannel("the server sent an unexpected reply")
            return channel, welcome.session
        except BaseException as error:
            channel.close()
            if isinstance(error, (BrokenChannel, msgspec.MsgspecError)):
                kind = AuthenticationError if isinstance(error, WrongKey) else UnavailableError
                raise kind(f"the server at {self.path} cannot be reached: {error}") from error
            raise

    @property
    def ended(self) -> bool:
        """Whether the session has ended, and another is needed."""
        return self._failure is not None

    @property
    def alive(self) -> bool:
        """Whether the session is still open, as far as can be seen without a request to the server."""
        with self._lock:  # Only one thread at a time may poll.
            if not self.ended and self._anchor.readable(0):  # The anchor receives only EOF or the shutdown message.
                self._end(BrokenChannel("it has ended"))
        return not self.ended

    @property
    def was_closed(self) -> bool:
        """Whether the session ended because the server shut down cleanly."""
        return isinstance(self._failure, ClosedError) and not self._is_forked

    def check(self) -> None:
        """Raise if the session has ended."""
        if self._failure is not None:
            self._raise_ended(self._failure, outcome_known=True)

    def _raise_ended(self, failure: BaseException, *, outcome_known: bool) -> NoReturn:
        if isinstance(failure, ClosedError):
            raise ClosedError(str(failure)) from None
        unknown = "" if outcome_known else ". The call may or may not have taken effect"
        raise UnavailableError(
            f"the server at {self.path} is gone: {failure}; reopen the accumulator once it is running again{unknown}",
            outcome_known=outcome_known,
        ) from None  # The message already includes the cause.

    def _end(self, failure: BaseException) -> BaseException:
        """End the session after a connection broke. Return the cause, which is `ClosedError` for a clean shutdown."""
        with self._lock:
            if self._failure is None:
                with contextlib.suppress(BrokenChannel, msgspec.MsgspecError):
                    if self._anchor.readable(0) and isinstance(FROM_SERVER.decode(self._anchor.receive()), m.Bye):
                        failure = ClosedError("the server has been closed")
                self._failure = failure
                self._finalizer.cancel()
                # When the anchor closes, the server stops expecting gradients from this process's workers.
                self._anchor.close()
                self._close_idle()
            return self._failure

    def _close_idle(self) -> None:
        for idle in self._idle.values():
            while idle:
                idle.pop().channel.close()

    def _say_goodbye(self) -> None:
        """End the session cleanly at process exit."""
        with contextlib.suppress(BrokenChannel):
            self._anchor.send(encode(m.Goodbye()))

    def forget(self) -> None:
        """In a forked child, close the parent's sockets."""
        self._is_forked = True
        self._failure = ClosedError("this call was started in the parent process; call it again in the forked child")
        self._anchor.forget()
        for connection in [*self._idle[False], *self._idle[True]]:
            connection.channel.forget()

    # Calls

    def check_out(self, *, for_other_thread: bool = False) -> Connection:
        """Return a connection for one call. Pass `for_other_thread` if another thread will check it in.

        Raises:
            ClosedError: the server has been closed, or this is a forked child.
            UnavailableError: the server is gone.
            ResourceExhaustedError: this process can open no more files. The session stays open.
            GradQuorumError: the call might deadlock: see `protocol/reentrancy.py`.
        """
        self.check()
        check_outside(self.path)
        idle = self._idle[_in_main_thread() and not for_other_thread]
        # No lock is needed: Python does not switch threads or run a signal handler between this test and the pop.
        if idle:
            return idle.pop()
        try:
            return Connection(self._connect(self._token)[0])
        except GradQuorumError as error:
            if self.alive:
                # The server is running, but may be out of file descriptors. Fail only this call, not the session.
                raise
            self._raise_ended(self._end(error), outcome_known=True)

    def check_in(self, connection: Connection) -> None:
        """Return a connection to the pool after its call."""
        idle = self._idle[_in_main_thread()]
        if self._failure is None and len(idle) < _MAX_IDLE:
            idle.append(connection)
        else:
            connection.channel.close()

    def call(self, message: Any, *, outcome_known: bool = True) -> Any:
        """Make a request and return its reply, or raise as `with_connection` does. See `exchange` for the flag."""
        return self.with_connection(self.exchange, message, outcome_known)

    def with_connection(self, talk: Callable[..., Any], *arguments: Any) -> Any:
        """Return `talk(connection, *arguments)` for a pooled connection. Raise if the result is an error reply.

        An exception closes the connection, which makes the server abort the request.

        Raises:
            GradQuorumError: the server replied with this error.
            UnavailableError: the server is gone.
        """
        connection = self.check_out()
        try:
            reply = talk(connection, *arguments)
        except BaseException as error:
            connection.channel.close()
            if isinstance(error, BrokenChannel):
                self.fail(error)
            raise
        self.check_in(connection)
        if type(reply) is m.Failure:
            raise to_error(reply)
        return reply

    def exchange(self, connection: Connection, message: Any, outcome_known: bool = True, *, ahead: bool = False) -> Any:
        """Send a request over a connection and return the reply, which may be an error reply (`Failure`).

        Args:
            connection: a connection that the caller has checked out, and must close if this raises.
            message: the request.
            outcome_known: pass False if the request changes the accumulator. If the connection then breaks before the
                reply arrives, the error says that the request may or may not have taken effect.
            ahead: whether to read the reply's length and content in one system call. That call may also consume data
                that follows the reply. A file descriptor sent after the reply would be lost, so pass False if one
                may be sent.

        Raises:
            UnavailableError: the server is gone.
        """
        self.send(connection, message)
        try:
            return self.receive(connection, ahead=ahead)
        except BrokenChannel as error:
            self.fail(error, outcome_known=outcome_known)

    def fail(self, error: BrokenChannel, *, outcome_known: bool = True) -> NoReturn:
        """End the session because a connection broke, and raise the corresponding public error."""
        self._raise_ended(self._end(error), outcome_known=outcome_known)

    def send(self, connection: Connection, message: Any) -> None:
        """Send a request. Raise `InvalidArgumentError` if it is too large, and call `fail` if the connection breaks."""
        data = encode_request(message)
        try:
            if self._dropped:
                connection.channel.send(encode(m.Release(tuple(self._pop_dropped()))))
            connection.channel.send(data)
        except BrokenChannel as error:
            self.fail(error)

    def receive(
        self,
        connection: Connection,
        log: Callable[[LongWait], None] | None = None,
        on_progress: Callable[[type], None] | None = None,
        *,
        ahead: bool = False,
    ) -> Any:
        """Return the reply to a request.

        Args:
            connection: the connection that the request was sent over.
            log: an optional callback that logs a long wait.
            on_progress: an optional callback for progress messages that precede the reply. It receives their type,
                `Heartbeat` or `Detached`. `Detached` means that the server has begun to compute a take's result.
            ahead: as for `exchange`.

        Raises:
            BrokenChannel: the server is gone.
        """
        waiting = None if log is None else (LongWait(), log)
        while True:
            if waiting is not None:
                self._wait(connection.channel, *waiting)
            try:
                reply = FROM_SERVER.decode(connection.channel.receive(_MAX_REPLY_BYTES, ahead=ahead))
            except msgspec.MsgspecError as error:
                raise BrokenChannel(f"the server sent an invalid reply: {error}") from error
            if type(reply) is not m.Detached and type(reply) is not m.Heartbeat:
                break
            if on_progress is not None:
                on_progress(type(reply))
        if type(reply) is m.Failure:
            # Gradients are sent in shared-memory buffers. Reuse the buffers that the server no longer reads.
            connection.give_back(reply.freed)
        return reply

    def give_up(self, connection: Connection) -> None:
        """Close a connection in the middle of a take, and wait briefly for the server to roll the take back."""
        if not connection.channel.closed:  # A closed channel's descriptor may have been reused.
            with contextlib.suppress(OSError):
                connection.retract()
        with contextlib.suppress(ValueError):
            self._idle[_in_main_thread()].remove(connection)
        channel = connection.channel
        try:
            channel.shut_down(socket.SHUT_WR)
            _read_to_end(channel)
        except BrokenChannel:
            pass
        finally:
            channel.close()

    def _wait(self, channel: Channel, wait: LongWait, log: Callable[[LongWait], None]) -> None:
        """Wait for data. Use short waits, because a signal that arrives just before a wait does not interrupt it."""
        last_reply_at = monotonic()
        most = _POLL_SECONDS if _in_main_thread() else ANSWER_SECONDS
        while not channel.readable(min(most, max(wait.log_at - monotonic(), 0.0))):
            if wait.is_due():
                log(wait)
            # Poll once more, because the delay may be ours: another thread may have held the GIL.
            if monotonic() - last_reply_at > ANSWER_SECONDS and not channel.is_patient and not channel.readable(0):
                raise BrokenChannel(f"no answer for {ANSWER_SECONDS:.0f} s")

    def drop(self, handle: int) -> None:
        """Tell the server to release an unused handle. This never blocks, so finalizers can use it."""
        # Send `Release` now, because this process may never make another call. That message may be lost or late, so
        # also queue the handle. The next call then releases it again before sending its own request.
        self._dropped.append(handle)
        with contextlib.suppress(OSError):
            self._anchor.sender(encode(m.Release((handle,))))()

    def _pop_dropped(self) -> list[int]:
        """Remove and return as many handles from `_dropped` as fit in one message."""
        handles: list[int] = []
        while len(handles) < m.MAX_IDS and self._dropped:  # No other thread can run between this test and the pop.
            handles.append(self._dropped.popleft())
        return handles
