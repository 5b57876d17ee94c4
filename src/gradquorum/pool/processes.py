"""The pool backend that runs workers as local processes.

The chief talks to each worker over a non-blocking socket, so no worker can block the chief. Workers are forked from the
template (see `template.py`).

A restarted worker keeps its worker number. The template therefore identifies each process by a unique `serial` number.
"""

from __future__ import annotations

import contextlib
import itertools
import os
import selectors
import signal
import socket
import subprocess
import sys
import weakref
from collections import deque
from collections.abc import Mapping, Sequence

from gradquorum.core.system.cores import BINDING_VARIABLES, unbound
from gradquorum.core.system.forks import at_fork
from gradquorum.core.system.support import require_processes
from gradquorum.pool.backend import AbstractBackend, Events
from gradquorum.pool.pickling import decode, encode_in_pieces
from gradquorum.pool.template import COMMAND, LENGTH
from gradquorum.pool.worker import Request
from gradquorum.targets.server.protocol.routes import own_routes

_BUFFER_BYTES = 1 << 22
_MAX_PIECES = 1024
"""The maximum number of buffers that Linux accepts in one `sendmsg` call."""
_TEMPLATE_SECONDS = 120.0
"""Replace the template process after this long without a reply. This allows for slow imports of a framework."""

_private_files = weakref.WeakSet[socket.socket]()
"""The chief's sockets. A forked child, such as a data loader worker, closes its copies of them.

The workers are killed when these sockets close. A child's open copy would keep the workers alive after the chief dies.
"""


def _close_private_files() -> None:
    for file in list(_private_files):
        file.close()


at_fork(after_in_child=_close_private_files)


def _socket_pair(kind: int = socket.SOCK_STREAM) -> tuple[socket.socket, socket.socket]:
    """Return a connected pair of sockets: one for the chief, and one for the template or a worker."""
    ours, theirs = socket.socketpair(type=kind)
    _private_files.update((ours, theirs))
    return ours, theirs


class _Template:
    """The chief's handle to the template process. See `template.py`."""

    def __init__(self, modules: Sequence[str], environment: Mapping[str, str]) -> None:
        # `control` carries commands. `lifeline` carries nothing: when it closes, the template and its workers die.
        (self._control, control), (self._lifeline, lifeline) = _socket_pair(socket.SOCK_SEQPACKET), _socket_pair()
        self._control.settimeout(_TEMPLATE_SECONDS)
        # The workers must not inherit OpenMP's pinning to cores. So omit the environment variables that request it, and
        # unpin this thread with `unbound` while it starts the template.
        inherited = {name: value for name, value in os.environ.items() if name not in BINDING_VARIABLES}
        with control, lifeline, unbound():
            arguments = control.fileno(), lifeline.fileno(), list(modules)
            path = _import_path()
            code = f"import sys; sys.path[:] = {path!r}; from gradquorum.pool.template import main; main{arguments!r}"
            self._process = subprocess.Popen(
                [sys.executable, *(["-" + "O" * sys.flags.optimize] if sys.flags.optimize else []), "-c", code],
                stdin=subprocess.DEVNULL,
                env={**inherited, **environment},
                pass_fds=arguments[:2],
                process_group=0,  # Ctrl-C in a terminal must reach only the chief.
            )

    def start(self, serial: int, connection: socket.socket) -> None:
        """Ask the template to fork a worker. Raise `OSError` if the template has died."""
        socket.send_fds(self._control, [COMMAND.pack(serial, 1)], [connection.fileno()], socket.MSG_NOSIGNAL)

    def stop(self, serial: int) -> int:
        """Have the template kill a worker. Return the worker's exit code. Raise `OSError` if the template has died."""
        self._control.send(COMMAND.pack(serial, 0), socket.MSG_NOSIGNAL)
        while reply := self._control.recv(COMMAND.size):
            stopped, code = COMMAND.unpack(reply)
            if stopped == serial:  # Other replies belong to earlier calls that Ctrl-C interrupted.
                return int(code)
        raise ConnectionResetError

    def close(self) -> None:
        """Stop the template, its workers, and any processes that they started."""
        self._process.terminate()
        with contextlib.suppress(subprocess.TimeoutExpired):
            self._process.wait(5)
        self._control.close()
        self._lifeline.close()
        self._process.kill()
        self._process.wait()


def _import_path() -> list[str]:
    return [entry for entry in sys.path if type(entry) is str]


def _working_directory() -> str:
    try:
        return os.getcwd()
    except FileNotFoundError:  # The directory was removed, so the workers keep their current one.
        return os.curdir


class _Connection:
    """The socket to one worker, with buffers for the partly sent and the partly received message."""

    def __init__(self, worker: int, serial: int, end: socket.socket) -> None:
        self.worker, self.serial, self.socket = worker, serial, end
        self.outgoing = deque[memoryview]()
        self.incoming = bytearray()


class ProcessBackend(AbstractBackend):
    """Forks workers from a template process that has already imported `modules`."""

    def __init__(self, modules: Sequence[str] = (), environment: Mapping[str, str] | None = None) -> None:
        require_processes("num_workers", "pass num_workers=0 to compute in this process")
        self._arguments = modules, environment or {}
        self._template = _Template(*self._arguments)
        self._serials, self._connections = itertools.count(), dict[int, _Connection]()
        self._selector, self._scratch = selectors.DefaultSelector(), memoryview(bytearray(1 << 18))
        self._sending: set[int] = set()
        """The workers whose request is not completely sent yet."""

    def start(self, worker: int) -> None:
        ours, theirs = _socket_pair()
        for end in ours, theirs:
            end.setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, _BUFFER_BYTES)
        theirs.setblocking(True)  # Override any `socket.setdefaulttimeout`.
        ours.setblocking(False)
        connection = self._connections[worker] = _Connection(worker, next(self._serials), ours)
        self._selector.register(ours, selectors.EVENT_READ, connection)
        # If the template has died, `receive` reports the worker as dead, and `stop` then replaces the template.
        with theirs, contextlib.suppress(OSError):
            self._template.start(connection.serial, theirs)

    def stop(self, worker: int) -> str:
        connection = self._connections.pop(worker, None)
        if connection is None:
            return "never started"
        self._sending.discard(worker)
        with contextlib.suppress(KeyError):
            self._selector.unregister(connection.socket)
        try:
            code = self._template.stop(connection.serial)
        except OSError:
            self._template.close()
            self._template = _Template(*self._arguments)
            return "the process that starts the workers has died"
        finally:
            connection.socket.close()
        return f"exit code {code}" if code >= 0 else f"signal {-code}, {signal.strsignal(-code)}"

    def send(self, worker: int, request: Request) -> None:
        context = None
        if request.job is not None:
            # To load a job, the worker needs the chief's current import path and directory. `own_routes` tells the
            # worker how to reach the accumulators that the chief shares.
            context = _import_path(), _working_directory(), dict(own_routes)
        pieces = encode_in_pieces((context, request))
        connection = self._connections[worker]
        connection.outgoing = deque(memoryview(one) for one in (LENGTH.pack(sum(map(len, pieces))), *pieces))
        self._write(connection)

    @property
    def is_sending(self) -> bool:
        return bool(self._sending)

    def _write(self, connection: _Connection) -> None:
        """Send as much of the outgoing message as the socket accepts now."""
        pieces = connection.outgoing
        try:
            num_sent = connection.socket.sendmsg(itertools.islice(pieces, _MAX_PIECES), (), socket.MSG_NOSIGNAL)
        except BlockingIOError:
            num_sent = 0
        except ConnectionError:  # The next read reports the worker's death.
            num_sent = sum(map(len, pieces))
        while pieces and num_sent >= len(pieces[0]):
            num_sent -= len(pieces.popleft())
        if num_sent:
            pieces[0] = pieces[0][num_sent:]
        if bool(connection.outgoing) != (connection.worker in self._sending):
            self._sending ^= {connection.worker}
            events = selectors.EVENT_READ | (selectors.EVENT_WRITE if connection.outgoing else 0)
            self._selector.modify(connection.socket, events, connection)

    def receive(self, timeout: float) -> Events:
        events: Events = []
        for key, ready in self._selector.select(timeout):
            connection = key.data
            if ready & selectors.EVENT_WRITE:
                self._write(connection)
            if not ready & selectors.EVENT_READ:
                continue
            try:
                num_read = connection.socket.recv_into(self._scratch)
            except ConnectionError:
                num_read = 0
            message = connection.incoming
            message += self._scratch[:num_read]
            if not num_read:
                events.append((connection.worker, None))  # The worker has died.
            elif len(message) > LENGTH.size and len(message) == LENGTH.size + LENGTH.unpack_from(message)[0]:
                connection.incoming = bytearray()
                events.append((connection.worker, decode(memoryview(message)[LENGTH.size :])))
        return events

    def close(self) -> None:
        self._template.close()
        self._selector.close()
        while self._connections:
            self._connections.popitem()[1].socket.close()
