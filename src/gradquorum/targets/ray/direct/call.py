"""One call on a direct connection, from the caller's side."""

from __future__ import annotations

import asyncio
import copy
import math
from collections.abc import Callable, Generator, Sequence
from typing import Any, Protocol

from gradquorum.core.system.clock import monotonic
from gradquorum.targets.channel import BrokenChannel
from gradquorum.targets.ray.direct.frames import REPLIES, AskRay, Connection
from gradquorum.targets.ray.direct.listener import Forgotten, Listener
from gradquorum.targets.ray.protocol.messages import Failure

SILENCE_SECONDS = 1.0
"""After this much silence, a caller waits for the reply in a call through Ray, which fails if the actor dies."""
_MAX_PROBES = 2
"""If a connection stays silent after this many such waits, it is dropped. The first may have overtaken the request."""
_ASK_RAY = list(REPLIES).index(AskRay)


class Line:
    """A connection to an actor, with the actor's name for it and the number of its calls."""

    def __init__(self, connection: Connection, name: bytes) -> None:
        self.connection, self.name = connection, name
        self.num_calls = 0
        self.used_at = monotonic()


class Owner(Protocol):
    """The pool from which a call has its connection."""

    def ask_ray(self, method: Callable[..., object], *arguments: object) -> Any:
        """Call a method of the actor's `Listener` through Ray, and return the reference to its result."""

    def put_back(self, line: Line) -> None:
        """Let another call use a connection."""

    def pause(self) -> None:
        """Use Ray's calls for a while, because packets are being lost."""


class DirectCall:
    """A call that has a connection to itself until its reply arrives. Only one thread at a time may wait for it.

    Waiting for it moves its bytes. If a wait is interrupted or times out, the next wait continues the call. If the call
    is abandoned, its connection closes.
    """

    def __init__(self, owner: Owner, line: Line, name: str, arguments: Sequence[object]) -> None:
        """Start sending the request, which is in ``line.connection.unsent``."""
        line.num_calls += 1
        self._owner = owner
        self._line: Line | None = line
        self._request = line.name, line.num_calls, name, arguments
        self._answer: list[object] = []
        """The result, once there is one."""
        self._on_ray: Any = None
        """The pending call through Ray: `Listener.finish` if `_needs_ray` is set, and else `Listener.wait`."""
        self._needs_ray = False
        """Whether the result must come through Ray."""
        self._is_intact = True
        """Whether the connection can carry another call."""
        self._heard_at, self._num_probes = 0.0, 0
        self._advance(line.connection)

    def result(self, get: Callable[[Any, float | None], object], timeout: float | None, patience: float) -> object:
        """Wait for the result, and raise as `get` does, which waits for a call through Ray.

        `patience` replaces `SILENCE_SECONDS` for the first silence.
        """
        from ray.exceptions import GetTimeoutError, RayActorError

        until = math.inf if timeout is None else monotonic() + timeout
        while not self._answer:
            if (connection := self._connection()) is None:
                try:
                    self._settle(get(self._on_ray, None if timeout is None else max(until - monotonic(), 0.0)))
                except RayActorError:
                    if self._needs_ray or self._line is None or not self._line.connection.poll(0):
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
            if (connection := self._connection()) is None:
                self._settle((yield from self._on_ray.__await__()))
            elif (yield from _poll(connection, self._silent_at(SILENCE_SECONDS) - monotonic()).__await__()):
                self._advance(connection)
            else:
                self.probe()
        return self._answer[0]

    def _silent_at(self, patience: float) -> float:
        return self._heard_at + (SILENCE_SECONDS if self._num_probes else patience)

    def _connection(self) -> Connection | None:
        """Return the connection to wait for, or None to wait for `_on_ray`."""
        if self._on_ray is None and self._needs_ray:
            if not self._is_intact:
                self._line = None
            self._on_ray = self._owner.ask_ray(Listener.finish, *self._request)
        return self._line.connection if self._on_ray is None and self._line is not None else None

    def _advance(self, connection: Connection) -> None:
        """Send or receive what the socket allows."""
        self._needs_ray, self._is_intact = True, False  # These values stay if Ctrl-C interrupts a frame.
        try:
            reply = connection.send() if connection.unsent else connection.receive()  # type: ignore[func-returns-value]
        except BrokenChannel:
            return
        self._heard_at, self._num_probes = monotonic(), 0
        if reply is None:
            self._needs_ray = False
            return
        self._is_intact = True
        if reply[0] != _ASK_RAY:
            self._end(reply[1])

    def probe(self) -> None:
        """Make the next wait go through Ray, or give up on the connection if that has happened too often."""
        if self._on_ray is not None or self._needs_ray:
            return
        if self._num_probes < _MAX_PROBES:
            self._on_ray = self._owner.ask_ray(Listener.wait, self._request[0])
        else:
            self._needs_ray = True
            self._owner.pause()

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
        line, self._line = self._line, None
        if line is not None:
            self._owner.put_back(line)


async def _poll(connection: Connection, seconds: float) -> bool:
    """Do the same as `Connection.poll` without blocking the event loop."""
    if connection.poll(0):
        return True
    loop = asyncio.get_running_loop()
    woken: asyncio.Future[bool] = loop.create_future()

    def wake(is_ready: bool) -> None:
        if not woken.done():
            woken.set_result(is_ready)

    watch, stop = (loop.add_writer, loop.remove_writer) if connection.unsent else (loop.add_reader, loop.remove_reader)
    watch(connection.descriptor, wake, True)
    timer = loop.call_later(seconds, wake, False)
    try:
        return await woken
    finally:
        timer.cancel()
        stop(connection.descriptor)
