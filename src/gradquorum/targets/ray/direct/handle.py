"""Actor handles that send the calls of a step over direct connections."""

from __future__ import annotations

import contextlib
import logging
import math
import socket
import weakref
from collections import deque
from collections.abc import Callable, Mapping
from typing import Any

from gradquorum.core.errors import UnavailableError
from gradquorum.core.system.clock import monotonic
from gradquorum.core.system.threads import Daemon
from gradquorum.targets.channel import AUTHENTICATE_SECONDS, BrokenChannel, Channel
from gradquorum.targets.ray import shutdown
from gradquorum.targets.ray.cluster import node_address, uses_tls
from gradquorum.targets.ray.direct.call import DirectCall, Line
from gradquorum.targets.ray.direct.frames import MAX_FRAME_BYTES, REPLIES, Connection, encode
from gradquorum.targets.ray.direct.listener import Announcement, Listener
from gradquorum.targets.ray.shutdown import while_connected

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
        if (line := pool.take()) is not None:
            if (frame := encode(self._kind, arguments, pool.max_bytes)) is not None:
                line.connection.unsent = frame
                return DirectCall(pool, line, self.name, arguments)
            pool.put_back(line)
        return _call_ray(pool.actor, self.name, *arguments)


class _Pool:
    """The idle connections of one handle. It connects in the background, so that no call waits for that.

    It needs no lock: a race costs at most an extra connection.
    """

    def __init__(self, actor: Any) -> None:
        import ray

        self.actor = actor
        self.max_bytes = MAX_FRAME_BYTES
        """The size of the largest message that should go directly."""
        self._idle: deque[Line] = deque()
        self._open: weakref.WeakSet[Line] = weakref.WeakSet()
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

    def take(self) -> Line | None:
        """Remove and return an idle connection, or return None."""
        try:
            while True:
                line = self._idle.pop()
                # An idle connection is readable only if the actor has closed it.
                if monotonic() < line.used_at + _IDLE_SECONDS and not line.connection.poll(0):
                    return line
        except IndexError:
            self._miss()
            return None

    def put_back(self, line: Line) -> None:
        line.used_at = monotonic()
        if line in self._open:
            self._idle.append(line)

    def disconnect(self) -> None:
        """Close the idle connections now, and the others when their calls end. Later calls connect again."""
        self._open, self._num_misses = weakref.WeakSet(), 0
        self._idle.clear()

    def pause(self) -> None:
        self.disconnect()
        self._connect_at = monotonic() + _RETRY_SECONDS
        self._log("go through Ray for now, because a direct connection has stalled")

    def ask_ray(self, method: Callable[..., object], *arguments: object) -> Any:
        return _call_ray(self.actor, "on_listener", method, *arguments)

    def _miss(self) -> None:
        """Count a call that has found no idle connection, and start to connect if that is due."""
        self._num_misses += 1
        if self._num_misses >= _MIN_CALLS and monotonic() >= self._connect_at and len(self._open) < _MAX_CONNECTIONS:
            self._connect_at = monotonic() + _RETRY_SECONDS
            with contextlib.suppress(RuntimeError):  # No thread can start while the interpreter exits.
                Daemon(self._connect, "connect").start()

    def _connect(self) -> None:
        from ray.exceptions import RayError

        open_lines = self._open  # If `disconnect` replaces this set meanwhile, `put_back` drops the connection.
        try:
            # Wait for a future, because a thread that waits inside Ray may hang during a shutdown.
            announcement = while_connected(self.ask_ray(Listener.announce).future)().result(_RETRY_SECONDS)
            if announcement is None:
                self._connect_at = math.inf
                self._log("go through Ray, because the actor opens no port")
                return
            if announcement.host == node_address():
                self.max_bytes = _MAX_LOCAL_BYTES
            line = _dial(announcement)
        except (RayError, UnavailableError, SystemExit):  # The calls through Ray report these.
            self._connect_at, self._num_misses = 0.0, 0
        except (OSError, BrokenChannel) as error:
            self._log(f"go through Ray, because no direct connection can be made: {error!r}")
        else:
            open_lines.add(line)
            self.put_back(line)
            self._connect_at = 0.0
            self._log("go directly")

    def _log(self, path: str) -> None:
        if path not in self._logged:
            self._logged.add(path)
            _logger.info("the calls to %r %s", self.actor, path)


def _dial(announcement: Announcement) -> Line:
    sock = socket.create_connection((announcement.host, announcement.port), AUTHENTICATE_SECONDS)
    channel = Channel(sock, _RETRY_SECONDS)
    # In a reference cycle, the socket could otherwise be finalized before the channel, and warn that it is open.
    weakref.finalize(channel, sock.close).atexit = False
    channel.authenticate(*announcement.keys)
    name = channel.receive(64)
    return Line(Connection(channel, sock, tuple(REPLIES.values())), name)


@while_connected
def _call_ray(actor: Any, name: str, *arguments: object) -> Any:
    return getattr(actor, name).remote(*arguments)


def _disconnect_all() -> None:
    for reference in _pools.valuerefs():  # Other threads may add pools meanwhile.
        if (pool := reference()) is not None:
            pool.disconnect()


shutdown.on_disconnect.add(_disconnect_all)
