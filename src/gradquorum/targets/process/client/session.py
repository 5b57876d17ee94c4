"""A process's session with a server, and its pool of connections. Each call has a connection to itself."""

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

from gradquorum.core.errors import ClosedError, UnavailableError
from gradquorum.core.system.clock import monotonic
from gradquorum.core.system.forks import at_fork
from gradquorum.core.system.locks import new_rlock
from gradquorum.core.system.support import require_processes
from gradquorum.core.system.threads import KeyLocks, after_other_threads
from gradquorum.targets.futures import LongWait
from gradquorum.targets.process.client.connection import Connection
from gradquorum.targets.process.protocol import messages as m
from gradquorum.targets.process.protocol.address import (
    as_path,
    check_key,
    dial,
    find_key,
    know_key,
    known_key,
    outlives_us,
)
from gradquorum.targets.process.protocol.channel import ANSWER_SECONDS, AUTHENTICATE_SECONDS, BrokenChannel, Channel
from gradquorum.targets.process.protocol.codec import FROM_SERVER, encode, encode_request, from_overviews, to_error
from gradquorum.targets.process.protocol.reentrancy import check_outside
from gradquorum.targets.status import Status

_MAX_IDLE = 16
_MAX_REPLY_BYTES = 1 << 30
"""Generous, because a client trusts its server."""
_POLL_SECONDS = 0.5
"""How often a wait in the main thread wakes, to handle a signal that came just before it began."""
_GIVE_UP_SECONDS = 1.0
_clients: dict[str, Client] = {}
"""Sessions by path. Changes hold `_clients_lock`; an insertion also holds the path's lock in `_connecting`."""
_clients_lock = new_rlock()
_connecting = KeyLocks()


def client_of(address: str | os.PathLike[str]) -> Client:
    """Return this process's session with a server, a new one if the last has ended.

    Raises:
        UnavailableError: there is no server, or it does not know us.
    """
    path = as_path(address)
    check_outside(path)
    with _connecting[path]:
        client = _clients.get(path)
        if client is None or not client.alive:
            with _clients_lock:
                for gone in list(known for known, other in _clients.items() if not other.alive):
                    del _clients[gone]  # and with it its connections and their memory
            client = Client(path)
            with _clients_lock:
                _clients[path] = client
        return client


def connect_to(address: str | os.PathLike[str], authkey: bytes | None) -> str:
    """Remember a server's key, see whether the server is there and has it, and return its path.

    Raises:
        InvalidArgumentError: the address or the key is none.
        UnavailableError: it is not, or does not know us. The key is as it was.
    """
    require_processes(f"address={address!r}", "use threads and the local target")
    check_key(authkey)
    path = as_path(address)
    before = known_key(path)
    know_key(path, authkey)
    try:
        client_of(path).verify_key()
    except BaseException:
        know_key(path, before)
        raise
    return path


def fetch_status(address: str | os.PathLike[str]) -> Status:
    """Return the status of all rounds of a server.

    Raises:
        UnavailableError: there is no server, or it rejects the key.
        ClosedError: the server has been closed.
    """
    return from_overviews(client_of(address).call(m.GetOverviews()))


def _after_fork() -> None:
    global _clients, _clients_lock, _connecting, _main_thread
    for client in _clients.values():
        client.forget()
    _clients, _clients_lock, _connecting = {}, new_rlock(), KeyLocks()
    _main_thread = threading.main_thread().ident


at_fork(after_in_child=_after_fork)

_main_thread = threading.main_thread().ident
"""Changes in a fork only."""


def _in_main_thread() -> bool:
    return threading.get_ident() == _main_thread


def _read_to_end(channel: Channel) -> None:
    """Discard messages until the server closes the connection, which raises `BrokenChannel`, or for a second."""
    until = monotonic() + _GIVE_UP_SECONDS
    while channel.readable(max(until - monotonic(), 0.0)):
        channel.receive(_MAX_REPLY_BYTES)


class Client:
    """The session of this process with one server.

    Any thread may call; each call has a connection to itself. A call that is cut off (Ctrl-C, an error) closes its
    connection: the server ends what it was doing for it, and takes a round back that was not acknowledged.
    """

    def __init__(self, path: str) -> None:
        self.path = path
        self._idle: dict[bool, list[Connection]] = {False: [], True: []}
        """Idle connections, keyed by whether they are the main thread's. A signal there can interrupt a call that has
        already returned its connection, which no other thread may then be using. The list operations need no lock."""
        self._failure: BaseException | None = None
        """Why the session has ended."""
        self._is_forked = False
        """Whether the session ended because this process is a forked child."""
        self._lock = new_rlock()
        """Held while the session ends."""
        self.handovers: set[Any] = set()
        """Pending takes of coroutines, tracked in case their event loop is closed."""
        self._dropped: deque[int] = deque()
        """Handles that nobody can use any more, to be released before the next call."""
        self._anchor, self._token = self._connect(None)
        self._finalizer = util.Finalize(None, after_other_threads, (self._say_goodbye,), exitpriority=1)

    # Sessions

    def _connect(self, token: bytes | None) -> tuple[Channel, bytes]:
        """Return a connection and the session's token.

        The server drops a client that authenticates slowly, as any may on a busy machine. Such a failure is retried.
        """
        until = monotonic() + ANSWER_SECONDS
        while True:
            began = monotonic()
            try:
                return self._handshake(token)
            except UnavailableError:
                is_overdue = monotonic() > until and not outlives_us(self.path)
                if monotonic() - began < AUTHENTICATE_SECONDS or is_overdue:
                    raise

    def verify_key(self) -> None:
        """Open a connection with the key as it is known now; the session may have begun with another.

        Raises:
            UnavailableError: the server is gone or does not know us. The session goes on.
        """
        self.check_in(Connection(self._connect(self._token)[0]))

    def _handshake(self, token: bytes | None) -> tuple[Channel, bytes]:
        channel = Channel(dial(self.path), timeout=ANSWER_SECONDS, is_patient=outlives_us(self.path))
        try:
            channel.authenticate(find_key(self.path))
            channel.send(encode(m.Hello(m.VERSION, token)))
            welcome = FROM_SERVER.decode(channel.receive())
            if isinstance(welcome, m.Failure):
                raise to_error(welcome)
            if isinstance(welcome, m.Bye):
                raise ClosedError("the server has been closed")
            if not isinstance(welcome, m.Welcome):
                raise BrokenChannel("the server does not speak our language")
            return channel, welcome.session
        except BaseException as error:
            channel.close()
            if isinstance(error, (BrokenChannel, msgspec.MsgspecError)):
                raise UnavailableError(f"the server at {self.path} cannot be reached: {error}") from error
            raise

    @property
    def ended(self) -> bool:
        """Whether the session has ended, and another is needed."""
        return self._failure is not None

    @property
    def alive(self) -> bool:
        """Whether the session goes on, as far as can be seen without asking the server."""
        with self._lock:  # only one thread at a time may poll
            if not self.ended and self._anchor.readable(0):  # nothing but an end or a farewell comes there
                self._end(BrokenChannel("it has ended"))
        return not self.ended

    @property
    def was_closed(self) -> bool:
        """Whether the session has ended because the server was closed in an orderly way."""
        return isinstance(self._failure, ClosedError) and not self._is_forked

    def check(self) -> None:
        """Raise if the session has ended."""
        if self._failure is not None:
            self._raise_ended(self._failure, outcome_known=True)

    def _raise_ended(self, failure: BaseException, *, outcome_known: bool) -> NoReturn:
        if isinstance(failure, ClosedError):
            raise ClosedError(str(failure)) from None
        unknown = "" if outcome_known else "; whether this has taken effect is not known"
        raise UnavailableError(
            f"the server at {self.path} is gone: {failure}; make a new handle once there is one again{unknown}",
            outcome_known=outcome_known,
        ) from None  # the message has the cause

    def _end(self, failure: BaseException) -> BaseException:
        """End the session after a connection broke. Return the cause: `ClosedError` if the server had said `Bye`."""
        with self._lock:
            if self._failure is None:
                with contextlib.suppress(BrokenChannel, msgspec.MsgspecError):
                    if self._anchor.readable(0) and isinstance(FROM_SERVER.decode(self._anchor.receive()), m.Bye):
                        failure = ClosedError("the server has been closed")
                self._failure = failure
                self._finalizer.cancel()
                self._anchor.close()  # if the server lives, it ends our leases now
                self._close_idle()
            return self._failure

    def _close_idle(self) -> None:
        for idle in self._idle.values():
            while idle:
                idle.pop().channel.close()

    def _say_goodbye(self) -> None:
        """End the session in an orderly way, as the process ends."""
        with contextlib.suppress(BrokenChannel):
            self._anchor.send(encode(m.Goodbye()))

    def forget(self) -> None:
        """In a forked child, close the parent's sockets."""
        self._is_forked = True
        self._failure = ClosedError("this call was begun by the parent of this forked child; make a new one here")
        self._anchor.forget()
        for connection in [*self._idle[False], *self._idle[True]]:
            connection.channel.forget()

    # Calls

    def check_out(self) -> Connection:
        """Return a connection for one call.

        Raises:
            ClosedError: the server has been closed, or this is a forked child.
            UnavailableError: the server is gone.
            ResourceExhaustedError: this process can open no more files. The session goes on.
            GradQuorumError: the call might deadlock: see `protocol/reentrancy.py`.
        """
        self.check()
        check_outside(self.path)
        idle = self._idle[_in_main_thread()]
        if idle:  # nothing is called before the pop, so neither another thread nor a signal comes between
            return idle.pop()
        try:
            return Connection(self._connect(self._token)[0])
        except (UnavailableError, ClosedError) as error:
            if self.alive:  # but it accepts no connection, perhaps for lack of descriptors. Other calls go on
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
        """Make a request and return its reply. `outcome_known` is as for `exchange`.

        Raises:
            GradQuorumError: what the server answered.
            UnavailableError: the server is gone.
        """
        return self.with_connection(self.exchange, message, outcome_known)

    def with_connection(self, talk: Callable[..., Any], *arguments: Any) -> Any:
        """Return what `talk` returns, called with a connection and the arguments; raise it if it is a failure.

        An exception closes the connection: the server then ends what it was doing for it.

        Raises:
            GradQuorumError: what the server answered.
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
        """Make a request over a connection and return its reply, be it a failure.

        Args:
            connection: checked out by the caller, who closes it if this raises.
            message: the request.
            outcome_known: whether nothing has changed if no reply comes.
            ahead: whether no reply to this is followed by a descriptor, so that one read may get all of it.

        Raises:
            UnavailableError: the server is gone.
        """
        self.send(connection, message)
        try:
            return self.receive(connection, ahead=ahead)
        except BrokenChannel as error:
            self.fail(error, outcome_known=outcome_known)

    def fail(self, error: BrokenChannel, *, outcome_known: bool = True) -> NoReturn:
        """End the session because a connection broke, and raise what callers see."""
        self._raise_ended(self._end(error), outcome_known=outcome_known)

    def send(self, connection: Connection, message: Any) -> None:
        """Send a request; raises like `exchange`, and InvalidArgumentError for one that no server reads."""
        data = encode_request(message)
        try:
            if self._dropped:
                connection.channel.send(encode(m.Release(tuple(self._drain()))))
            connection.channel.send(data)
        except BrokenChannel as error:
            self.fail(error)

    def receive(
        self,
        connection: Connection,
        log: Callable[[LongWait], None] | None = None,
        on_news: Callable[[type], None] | None = None,
        *,
        ahead: bool = False,
    ) -> Any:
        """Return the reply to a request.

        Args:
            connection: that the request was sent over.
            log: is called whenever the wait for it is to be logged, if that is ever.
            on_news: is told the kind of each message that comes before it, `Heartbeat` or `Detached`.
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
                raise BrokenChannel(f"the server does not speak our language: {error}") from error
            if type(reply) is not m.Detached and type(reply) is not m.Heartbeat:
                break
            if on_news is not None:
                on_news(type(reply))
        if type(reply) is m.Failure:
            connection.give_back(reply.freed)
        return reply

    def give_up(self, connection: Connection) -> None:
        """Close a connection in the middle of a take, and wait until the server has taken the round back."""
        if not connection.channel.closed:  # else its descriptor may be another file's by now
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
        """Wait until there is something to receive. A signal that comes just before a wait begins does not end it."""
        heard_at = monotonic()
        most = _POLL_SECONDS if _in_main_thread() else ANSWER_SECONDS
        while not channel.readable(min(most, max(wait.log_at - monotonic(), 0.0))):
            if wait.is_due():
                log(wait)
            # Perhaps it was not the server that was held up, but this thread, by one that kept the interpreter's lock.
            if monotonic() - heard_at > ANSWER_SECONDS and not channel.is_patient and not channel.readable(0):
                raise BrokenChannel(f"no answer for {ANSWER_SECONDS:.0f} s")

    def drop(self, handle: int) -> None:
        """Release a handle that nobody can use any more, also if no call follows. For finalizers: it never waits."""
        self._dropped.append(handle)  # and once more before the next call, which must find it released
        with contextlib.suppress(OSError):
            self._anchor.sender(encode(m.Release((handle,))))()

    def _drain(self) -> list[int]:
        handles: list[int] = []
        while len(handles) < m.MAX_IDS and self._dropped:  # nothing is called between this and the pop
            handles.append(self._dropped.popleft())
        return handles
