"""The actor's side of direct connections.

The port is bound to the node's address. A caller learns it, and the keys, only from a reply that Ray carries.
"""

from __future__ import annotations

import asyncio
import contextlib
import os
import secrets
import socket
from collections.abc import Coroutine, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from typing import Any, NamedTuple

from gradquorum.core.system.sockets import sockets
from gradquorum.targets.channel import AUTHENTICATE_SECONDS, BrokenChannel, Channel
from gradquorum.targets.ray.cluster import node_address, uses_tls
from gradquorum.targets.ray.direct.frames import REPLIES, AskRay, Connection, encode
from gradquorum.targets.ray.protocol.messages import MergedRows
from gradquorum.targets.ray.protocol.parameters import Found

_MAX_HANDSHAKES = 16
"""How many unauthenticated connections an actor accepts at a time. The others wait in the kernel's queue."""
_KEEP_SECONDS = 300.0
"""How long a caller can finish its call through Ray after both the connection and the call have ended."""
_RETRY_SECONDS = 1.0
_KEY_BYTES = 32
_KINDS = {reply: kind for kind, reply in enumerate(REPLIES)}


class Announcement(NamedTuple):
    """How to reach an actor's process directly."""

    host: str
    port: int
    keys: tuple[bytes, bytes]
    """The keys of the caller and of the actor. With a single key, one caller's proof could pass for the actor's."""

    def __repr__(self) -> str:
        return f"port {self.port} of {self.host}"


class Forgotten(NamedTuple):
    """The reply to a question about a call that this process does not know."""


class Listener:
    """Serves some methods of an actor on a TCP port. Only the actor's event loop calls this object.

    Callers reach its coroutines through Ray. `link` identifies a connection, and `number` counts its calls from 1.
    """

    def __init__(self, actor: object, methods: Mapping[str, object], *, is_enabled: bool) -> None:
        self._actor, self._names, self._types = actor, tuple(methods), tuple(methods.values())
        self._is_enabled = is_enabled and not uses_tls()  # Our connections are not encrypted.
        self._announcement: Announcement | None = None
        self._links: dict[bytes, _Link] = {}
        self._threads = ThreadPoolExecutor(_MAX_HANDSHAKES, thread_name_prefix="gradquorum-handshake")
        self._tasks: set[asyncio.Task[None]] = set()

    @property
    def num_connections(self) -> int:
        """The number of open, authenticated connections."""
        return sum(not link.closed.is_set() for link in self._links.values())

    @property
    def is_awaited(self) -> bool:
        """Whether a connected caller has yet to fetch a result through Ray."""
        return any(link.is_awaited for link in self._links.values())

    async def announce(self) -> Announcement | None:
        """Open the port if it is not open yet. Return None if this actor takes no direct connections."""
        if self._announcement is None and self._is_enabled:
            with contextlib.suppress(OSError):  # For example, the node's address belongs to a NAT.
                family, _, _, _, address = socket.getaddrinfo(node_address(), 0, type=socket.SOCK_STREAM)[0]
                port = socket.create_server(address, family=family, backlog=socket.SOMAXCONN)
                port.setblocking(False)
                sockets.add(port)
                keys = secrets.token_bytes(_KEY_BYTES), secrets.token_bytes(_KEY_BYTES)
                self._announcement = Announcement(str(address[0]), port.getsockname()[1], keys)
                self._spawn(self._accept(port, keys))
        return self._announcement

    async def wait(self, link: bytes) -> Forgotten | None:
        """Return once no call of a connection is running."""
        if link not in self._links:
            return Forgotten()
        await self._links[link].wait()
        return None

    async def finish(self, link: bytes, number: int, name: str, arguments: Sequence[object]) -> object:
        """Return the result of a call that was sent on a connection. Run the call only if it has not run."""
        return await self._links[link].finish(number, name, arguments) if link in self._links else Forgotten()

    def _spawn(self, work: Coroutine[Any, Any, None]) -> None:
        task = asyncio.create_task(work)
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)

    async def _accept(self, port: socket.socket, keys: tuple[bytes, bytes]) -> None:
        handshakes = asyncio.Semaphore(_MAX_HANDSHAKES)
        with port:
            while True:
                await handshakes.acquire()
                try:
                    self._spawn(self._serve((await asyncio.get_running_loop().sock_accept(port))[0], keys, handshakes))
                except OSError:  # For example, this process can open no more files.
                    handshakes.release()
                    await asyncio.sleep(_RETRY_SECONDS)

    async def _serve(self, sock: socket.socket, keys: tuple[bytes, bytes], handshakes: asyncio.Semaphore) -> None:
        """Authenticate a caller, answer its calls, and then forget it."""
        loop, channel, name = asyncio.get_running_loop(), Channel(sock), secrets.token_bytes(16)
        timer = loop.call_later(AUTHENTICATE_SECONDS, channel.shut_down)
        try:
            if sock.fileno() > os.sysconf("SC_OPEN_MAX") // 2:
                raise BrokenChannel("the remaining descriptors are for Ray and for checkpoints")
            await loop.run_in_executor(self._threads, channel.challenge, *keys)
            channel.send(name)
            link = _Link(Connection(channel, sock, self._types, name), self._actor, self._names)
        except (BrokenChannel, OSError):
            channel.close()
            return
        finally:
            timer.cancel()
            handshakes.release()
        self._links[name] = link
        with contextlib.closing(channel):
            await link.closed.wait()
        await link.wait()
        await asyncio.sleep(_KEEP_SECONDS)
        del self._links[name]


class _Link:
    """Runs the calls of one connection, and keeps the result of the last one in case its reply gets lost."""

    def __init__(self, connection: Connection, actor: object, names: tuple[str, ...]) -> None:
        self._connection: Connection | None = connection
        self._actor, self._names = actor, names
        self._loop = asyncio.get_running_loop()
        self._loop.add_reader(connection.descriptor, self._read, connection)
        self._num_calls = 0
        self._call: asyncio.Task[object] | None = None
        self.closed = asyncio.Event()
        self.is_awaited = False

    async def wait(self) -> None:
        if self._call is not None:
            await asyncio.wait([self._call])

    async def finish(self, number: int, name: str, arguments: Sequence[object]) -> object:
        if number < self._num_calls:  # Ctrl-C has made the caller ask twice, and it has moved on.
            return Forgotten()
        call, self.is_awaited = self._call, False
        if call is None or self._num_calls < number:
            self._close()  # The request may still be on its way, and must not run again.
            self._num_calls = number
            call = self._call = self._loop.create_task(self._run(name, arguments))
        return await asyncio.shield(call)

    def _read(self, connection: Connection) -> None:
        try:
            request = connection.receive()
            if request is None:
                return
            if connection.unsent or not (self._call is None or self._call.done()):
                raise BrokenChannel("a call has arrived before the reply to the previous one")
        except BrokenChannel:
            self._close()
            return
        self._num_calls += 1
        self._call = self._loop.create_task(self._run(self._names[request[0]], request[1]))

    async def _run(self, name: str, arguments: Sequence[object]) -> object:
        answer: object = AskRay()  # If the method raises, so does `finish`.
        try:
            answer = await getattr(self._actor, name)(*arguments)
            return answer
        finally:
            if isinstance(answer, (Found, MergedRows)):  # Do not keep rows, because they can be read again.
                self._call = None
            if self._connection is not None:
                self._reply(self._connection, answer)

    def _reply(self, connection: Connection, answer: object) -> None:
        frame = encode(_KINDS[type(answer)], answer) if type(answer) in _KINDS else None
        self.is_awaited = frame is None
        connection.unsent = frame or encode(_KINDS[AskRay], AskRay()) or []
        self._write(connection, is_waiting=False)

    def _write(self, connection: Connection, is_waiting: bool) -> None:
        """Send a part of the reply. `is_waiting` is whether the event loop is watching for room to send."""
        try:
            connection.send()
        except BrokenChannel:
            self._close()
            return
        if connection.unsent and not is_waiting:
            self._loop.add_writer(connection.descriptor, self._write, connection, True)
        elif is_waiting and not connection.unsent:
            self._loop.remove_writer(connection.descriptor)

    def _close(self) -> None:
        if self._connection is not None:
            self._loop.remove_reader(self._connection.descriptor)
            self._loop.remove_writer(self._connection.descriptor)
            self._connection, self.is_awaited = None, False
            self.closed.set()
