"""Actor handles that send the calls of a step over direct connections."""

from __future__ import annotations

import asyncio
import contextlib
import copy
import logging
import math
import socket
import weakref
from collections import deque
from collections.abc import Callable, Generator, Mapping, Sequence
from typing import Any

from gradquorum.core.errors import UnavailableError
from gradquorum.core.system.clock import monotonic
from gradquorum.core.system.threads import Daemon
from gradquorum.targets.channel import AUTHENTICATE_SECONDS, BrokenChannel, Channel
from gradquorum.targets.ray import shutdown
from gradquorum.targets.ray.cluster import node_address, uses_tls
from gradquorum.targets.ray.direct.frames import MAX_FRAME_BYTES, REPLIES, AskRay, Connection, encode
from gradquorum.targets.ray.direct.listener import Announcement, Forgotten, Listener
from gradquorum.targets.ray.protocol.messages import Failure
from gradquorum.targets.ray.shutdown import while_connected

SILENCE_SECONDS = 1.0
"""After this much silence, a caller waits for the reply in a call through Ray, which fails if the actor dies."""
_MAX_PROBES = 2
"""If a connection stays silent after this many such waits, it is dropped. The first may have overtaken the request."""
_MIN_CALLS = 4
"""A handle connects at this call. Connecting costs about two calls, which a short task would not win back."""
_MAX_CONNECTIONS = 64
"""The most connections of one handle. Further concurrent calls go through Ray."""
_IDLE_SECONDS = 60.0
"""A connection is not used after this long a pause, because a firewall or the actor may have forgotten it."""
_RETRY_SECONDS = 10.0
"""The time from a failed connection to the next attempt."""
_MAX_LOCAL_BYTES = 1 << 25
"""Within a node, a larger message is faster through Ray's object store. `malloc` would map new pages for it."""
_ASK_RAY = list(REPLIES).index(AskRay)

_logger = logging.getLogger("gradquorum")
_pools: weakref.WeakValueDictionary[int, _Pool] = weakref.WeakValueDictionary()


class DirectHandle:
    """Stands in for Ray's handle `actor`. Calls to `methods` use a direct connection if one is idle. It is thread-safe.

    The result of ``handle.method.remote(...)`` is then a `DirectCall`, which cannot be passed to Ray.
    """

    def __init__(self, actor: Any, methods: Mapping[str, object]) -> None:
        self.actor = actor
        self.pool = _Pool(actor)
        self._methods = {name: DirectMethod(self.pool, kind, name) for kind, name in enumerate(methods)}

    def __getattr__(self, name: str) -> Any:
        return self._methods.get(name) or getattr(self.actor, name)


class DirectMethod:
    """A method that a direct connection can call."""

    def __init__(self, pool: _Pool, kind: int, name: str) -> None:
        self._pool, self._kind, self.name = pool, kind, name

    def remote(self, *arguments: object) -> Any:
        """Start a call. The arrays among the arguments must not change until it has ended."""
        pool = self._pool
        if (connection := pool.take()) is not None:
            if (frame := encode(self._kind, arguments, pool.max_bytes)) is not None:
                connection.unsent = frame
                return DirectCall(pool, connection, self.name, arguments)
            pool.put_back(connection)
        return call_ray(getattr(pool.actor, self.name), *arguments)


class DirectCall:
    """A call that has a connection to itself until its reply arrives. Only one thread at a time may wait for it.

    Waiting for it moves its bytes. If a wait is interrupted or times out, the next wait continues the call. If the call
    is abandoned, its connection closes.
    """

    def __init__(self, pool: _Pool, connection: Connection, name: str, arguments: Sequence[object]) -> None:
        """Start sending the request, which is in ``connection.unsent``."""
        connection.num_calls += 1
        self._pool = pool
        self._connection: Connection | None = connection
        """None once the call has ended, or if the connection cannot carry another call."""
        self._request = connection.name, connection.num_calls, name, arguments
        self._answer: list[object] = []
        """The result, once there is one."""
        self._on_ray: Any = None
        """The pending call through Ray: `Listener.finish` if `_needs_ray` is set, and else `Listener.wait`."""
        self._needs_ray = False
        """Whether the result must come through Ray."""
        self._heard_at, self._num_probes = 0.0, 0
        self._advance(connection)

    def result(self, get: Callable[[Any, float | None], object], timeout: float | None, patience: float) -> object:
        """Wait for the result, and raise as `get` does, which waits for a call through Ray.

        `patience` replaces `SILENCE_SECONDS` for the first silence.
        """
        from ray.exceptions import GetTimeoutError, RayActorError

        until = math.inf if timeout is None else monotonic() + timeout
        while not self._answer:
            if (connection := self._to_wait_for()) is None:
                try:
                    self._settle(get(self._on_ray, None if timeout is None else max(until - monotonic(), 0.0)))
                except RayActorError:
                    if self._needs_ray or self._connection is None or not self._connection.poll(0):
                        raise
                    self._on_ray = None  # The actor may have replied before it ended.
            elif connection.poll(max(min(self._silent_at(patience), until) - monotonic(), 0.0)):
                self._advance(connection)
            elif monotonic() >= self._silent_at(patience):
                self.probe()
            elif monotonic() >= until:
                raise GetTimeoutError(f"no answer within {timeout} s")
        answer = self._answer[0]
        # Return a copy of an error, because its traceback will refer to this call. That would be a reference cycle.
        return Failure(copy.copy(answer.error)) if isinstance(answer, Failure) else answer

    def __await__(self) -> Generator[Any, None, object]:
        while not self._answer:
            if (connection := self._to_wait_for()) is None:
                self._settle((yield from self._on_ray.__await__()))
            elif (yield from _poll(connection, self._silent_at(SILENCE_SECONDS) - monotonic()).__await__()):
                self._advance(connection)
            else:
                self.probe()
        return self._answer[0]

    def _silent_at(self, patience: float) -> float:
        return self._heard_at + (SILENCE_SECONDS if self._num_probes else patience)

    def _to_wait_for(self) -> Connection | None:
        """Return the connection to wait for, or None to wait for `_on_ray`."""
        if self._on_ray is None and self._needs_ray:
            self._on_ray = self._pool.ask_ray(Listener.finish, *self._request)
        return self._connection if self._on_ray is None else None

    def _advance(self, connection: Connection) -> None:
        """Send or receive what the socket allows."""
        self._needs_ray, self._connection = True, None  # These values stay if Ctrl-C interrupts a frame.
        try:
            reply = connection.send() if connection.unsent else connection.receive()  # type: ignore[func-returns-value]
        except BrokenChannel:
            return
        self._heard_at, self._num_probes = monotonic(), 0
        self._needs_ray, self._connection = reply is not None, connection
        if reply is not None and reply[0] != _ASK_RAY:
            self._end(reply[1])

    def probe(self) -> None:
        """Make the next wait go through Ray, or give up on the connection if that has happened too often."""
        if self._on_ray is not None or self._needs_ray:
            return
        if self._num_probes < _MAX_PROBES:
            self._on_ray = self._pool.ask_ray(Listener.wait, self._request[0])
        else:
            self._needs_ray, self._connection = True, None
            self._pool.pause()

    def _settle(self, answer: object) -> None:
        """Handle the result of `_on_ray`."""
        from ray.exceptions import RayActorError

        if isinstance(answer, Forgotten):
            raise RayActorError(error_msg="The actor was restarted during the call.")
        if self._needs_ray:
            self._end(answer)
        else:
            self._on_ray, self._heard_at = None, monotonic()
            self._num_probes += 1

    def _end(self, answer: object) -> None:
        self._answer.append(answer)
        connection, self._connection = self._connection, None
        if connection is not None:
            self._pool.put_back(connection)


async def _poll(connection: Connection, seconds: float) -> bool:
    """Do the same as `Connection.poll` without blocking the event loop."""
    if connection.poll(0):
        return True
    loop, woken = asyncio.get_running_loop(), asyncio.Event()
    watch, stop = (loop.add_writer, loop.remove_writer) if connection.unsent else (loop.add_reader, loop.remove_reader)
    watch(connection.descriptor, woken.set)
    timer = loop.call_later(seconds, woken.set)
    try:
        await woken.wait()
        return connection.poll(0)
    finally:
        timer.cancel()
        stop(connection.descriptor)


class _Pool:
    """The idle connections of one handle. It connects in the background, so that no call waits for that.

    It needs no lock: a race costs at most an extra connection.
    """

    def __init__(self, actor: Any) -> None:
        import ray

        self.actor = actor
        self.max_bytes = MAX_FRAME_BYTES
        """The size of the largest message that should go directly."""
        self._idle: deque[Connection] = deque()
        self._open: weakref.WeakSet[Connection] = weakref.WeakSet()
        self._num_misses = 0
        self._logged: set[str] = set()
        # A Ray Client has handles of another class. There, the actor's private address may mean another machine.
        self._connect_at = 0.0 if isinstance(actor, ray.actor.ActorHandle) and not uses_tls() else math.inf
        _pools[id(self)] = self

    def carries(self, num_bytes: int) -> bool:
        """Return whether the next call would go directly, if it moves this many bytes."""
        if not self._idle:
            self._miss()
        return bool(self._idle) and num_bytes < self.max_bytes

    def take(self) -> Connection | None:
        """Remove and return an idle connection, or return None."""
        try:
            while True:
                connection = self._idle.pop()
                # An idle connection is readable only if the actor has closed it.
                if monotonic() < connection.used_at + _IDLE_SECONDS and not connection.poll(0):
                    return connection
        except IndexError:
            self._miss()
            return None

    def put_back(self, connection: Connection) -> None:
        connection.used_at = monotonic()
        if connection in self._open:
            self._idle.append(connection)

    def disconnect(self) -> None:
        """Close the idle connections now, and the others when their calls end. Later calls connect again."""
        self._open, self._num_misses = weakref.WeakSet(), 0
        self._idle.clear()

    def pause(self) -> None:
        """Use Ray's calls for a while, because packets are being lost."""
        self.disconnect()
        self._connect_at = monotonic() + _RETRY_SECONDS
        self._log("go through Ray for now, because a direct connection has stalled")

    def ask_ray(self, method: Callable[..., object], *arguments: object) -> Any:
        """Call a method of the actor's `Listener` through Ray."""
        return call_ray(self.actor.on_listener, method, *arguments)

    def _miss(self) -> None:
        """Count a call that has found no idle connection, and start to connect if that is due."""
        self._num_misses += 1
        if self._num_misses >= _MIN_CALLS and monotonic() >= self._connect_at and len(self._open) < _MAX_CONNECTIONS:
            self._connect_at = monotonic() + _RETRY_SECONDS
            with contextlib.suppress(RuntimeError):  # No thread can start while the interpreter exits.
                Daemon(self._connect, "connect").start()

    def _connect(self) -> None:
        from ray.exceptions import RayError

        open_connections = self._open  # If `disconnect` replaces this set meanwhile, `put_back` drops the connection.
        try:
            # Wait for a future, because a thread that waits inside Ray may hang during a shutdown.
            announcement = while_connected(self.ask_ray(Listener.announce).future)().result(_RETRY_SECONDS)
            if announcement is None:
                self._connect_at = math.inf
                self._log("go through Ray, because the actor opens no port")
                return
            if announcement.host == node_address():
                self.max_bytes = _MAX_LOCAL_BYTES
            connection = _dial(announcement)
        except (RayError, UnavailableError, SystemExit):  # The calls through Ray report these.
            self._connect_at, self._num_misses = 0.0, 0
        except (OSError, BrokenChannel) as error:
            self._log(f"go through Ray, because no direct connection can be made: {error!r}")
        else:
            open_connections.add(connection)
            self.put_back(connection)
            self._connect_at = 0.0
            self._log("go directly")

    def _log(self, path: str) -> None:
        if path not in self._logged:
            self._logged.add(path)
            _logger.info("the calls to %r %s", self.actor, path)


def _dial(announcement: Announcement) -> Connection:
    sock = socket.create_connection((announcement.host, announcement.port), AUTHENTICATE_SECONDS)
    channel = Channel(sock, _RETRY_SECONDS)
    # In a reference cycle, the socket could otherwise be finalized before the channel, and warn that it is open.
    weakref.finalize(channel, sock.close).atexit = False
    channel.authenticate(*announcement.keys)
    return Connection(channel, sock, tuple(REPLIES.values()), channel.receive(64))


@while_connected
def call_ray(method: Any, *arguments: object) -> Any:
    """Start a call through Ray, and return the reference to its result."""
    return method.remote(*arguments)


def _disconnect_all() -> None:
    for reference in _pools.valuerefs():  # Other threads may add pools meanwhile.
        if (pool := reference()) is not None:
            pool.disconnect()


shutdown.on_disconnect.add(_disconnect_all)
