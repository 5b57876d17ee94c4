"""The implementation of `gradquorum.Server`: start, shutdown and background threads.

One thread accepts connections, one sends heartbeats, and one saves checkpoints. Each client connection is a `Peer`,
and gets its own thread.
"""

from __future__ import annotations

import contextlib
import errno
import functools
import os
import socket
import threading
import time
import weakref
from collections.abc import Callable
from multiprocessing import util

from gradquorum.core.inputs.specs import AccumulatorSpec
from gradquorum.core.system.background import background
from gradquorum.core.system.clock import monotonic
from gradquorum.core.system.cores import unbound
from gradquorum.core.system.forks import at_fork
from gradquorum.core.system.limits import keep_descriptors_available
from gradquorum.core.system.locks import new_rlock
from gradquorum.core.system.threads import Daemon, SignalSafeEvent, after_other_threads
from gradquorum.targets.channel import HEARTBEAT_SECONDS, Channel
from gradquorum.targets.server.protocol import reentrancy
from gradquorum.targets.server.protocol.address import Address
from gradquorum.targets.server.service.budget import MemoryBudget
from gradquorum.targets.server.service.checkpoints import Checkpoints
from gradquorum.targets.server.service.connection import Connection
from gradquorum.targets.server.service.context import ServerContext
from gradquorum.targets.server.service.peer import Peer
from gradquorum.targets.server.service.registry import AccumulatorRegistry, HostedClient
from gradquorum.targets.server.service.sessions import SessionTable

_NO_DESCRIPTOR_SECONDS = 0.1
_QUIET_SECONDS = 0.001
_CLOSE_SECONDS = 5.0
"""How long a closing server waits for clients to confirm that they have received their `take_grad` results."""
_REFRESH_SECONDS = 3600.0
"""How often the server touches its files, so that temp-directory cleaners do not delete them."""
_SAVE_INTERVAL_SECONDS = 1.0
"""The interval between periodic saves if `checkpoint_every=0`.

In that mode, the server saves each request's changes before it replies. The periodic saves cover the remaining changes,
such as a client's death.
"""

_services: weakref.WeakSet[Service] = weakref.WeakSet()


def _after_fork() -> None:
    for service in list(_services):
        service._forget()
    _services.clear()
    reentrancy.forget_all()


at_fork(after_in_child=_after_fork)


class Service:
    """A server's accumulators, connections and threads. It takes the validated arguments of `gradquorum.Server`.

    ``_lock`` keeps a connection from starting once `close` has begun, so that `close` waits for every connection.
    The lock guards no attribute. Only ``_checkpoints``, ``_threads`` and ``_is_being_closed`` change after `__init__`.
    """

    def __init__(
        self,
        address: str | os.PathLike[str] | None,
        authkey: bytes | None,
        max_bytes: int | None,
        checkpoint: str | os.PathLike[str] | None,
        checkpoint_every: float,
    ) -> None:
        self._save_every = checkpoint_every or _SAVE_INTERVAL_SECONDS
        self._ended = SignalSafeEvent()
        self._lock = new_rlock()  # A signal handler may call `close` during `close`.
        self._threads: set[int] = set()
        """The identifiers of the server's threads. `add` and `discard` need no lock."""
        self._is_being_closed = False
        appenders = self._threads if checkpoint_every == 0 else None  # The threads that save after each `apply_grad`.
        self._checkpoints = None if checkpoint is None else Checkpoints(checkpoint, appenders)
        try:
            self.registry = AccumulatorRegistry(self._checkpoints, has_budget=max_bytes is not None)
            """The server's accumulators."""
            self.sessions = SessionTable(self.registry)
            self.budget = MemoryBudget(self.registry, max_bytes, self._ended)
            _services.add(self)
            self.registry.restore_all()
            self._address = Address(address, authkey)
        except BaseException:
            self._end_checkpoints()
            raise
        try:
            self._finalizer = util.Finalize(None, after_other_threads, (self.close,), exitpriority=1)
            self._address.open_route()  # Keep the socket reachable through /proc, even if its file is deleted.
            self._context = ServerContext(
                self.registry,
                self.sessions,
                self.budget,
                self._address.key,
                has_checkpoints=checkpoint is not None,
                saves_each_change=checkpoint is not None and checkpoint_every == 0,
            )
            # A signal handler or finalizer can run in the middle of the server's code. A request that it sends to this
            # server could deadlock. Register `_is_inside`, so that clients in this process can detect such a request.
            reentrancy.remember(self.address, self._is_inside)
            works = [(self._accept, "accept"), (self._send_heartbeats, "heartbeat")]
            if self._checkpoints is not None:
                works.append((self._save_periodically, "checkpoint"))
            with unbound():  # The new threads must not inherit OpenMP's pinning to one core.
                for work, name in works:
                    self._thread(work, name).start()
                background.start()
        except BaseException:
            self.close()
            raise

    @property
    def address(self) -> str:
        """The absolute path of the socket."""
        return self._address.path

    @property
    def is_foreign(self) -> bool:
        """Whether this is a forked child of the server's process."""
        return self._address.is_foreign

    def close(self) -> int:
        """Shut down the server, and return the number of accepted gradients that were neither taken nor saved.

        If Ctrl-C interrupts this call, closing resumes on the next call or at exit.
        """
        if self.is_foreign:
            return 0
        if self._is_being_closed:  # Another thread is closing, or a signal handler has interrupted this thread's close.
            return 0
        try:
            # No function is called between the check and this line, so no signal or thread switch can intervene.
            self._is_being_closed = True
            return self._close()
        finally:
            self._is_being_closed = False

    def _close(self) -> int:
        with self._lock:
            # Notify the clients first, so that they do not mistake their lost connections for a crash.
            self.sessions.close()
        try:
            self._drain()
        finally:  # This must also run after Ctrl-C.
            count, error = self.registry.discard_all()
            self._ended.set()
            reentrancy.forget(self.address, self._is_inside)
            self._end_checkpoints()
            with contextlib.suppress(AttributeError):
                self._finalizer.cancel()
        if error is not None:
            raise error
        return count

    def _drain(self) -> None:
        """Reject new work, and wait a while for the requests in progress."""
        self._address.remove()
        self.registry.close_all()
        for peer in self.budget.peers:
            peer.finish()
        deadline = monotonic() + _CLOSE_SECONDS
        for peer in self.budget.peers:
            peer.thread.join(max(deadline - monotonic(), 0.0))
        for peer in self.budget.peers:
            peer.channel.shut_down()
            peer.thread.join(1.0)
        while self.registry.num_in_flight and monotonic() < deadline:  # Wait for this process's `take_grad` calls.
            time.sleep(_QUIET_SECONDS)

    @property
    def closing(self) -> bool:
        """Whether `close` has been called."""
        return self.sessions.closed

    def open(self, spec: AccumulatorSpec | None, shared_name: str) -> HostedClient:
        """Open an accumulator for direct use by this process, without the socket."""
        return HostedClient(self.registry, shared_name, spec, self.address)

    # Threads

    def _thread(self, work: Callable[[], None], name: str) -> Daemon:
        """Return a new server thread that has not been started."""
        return Daemon(functools.partial(self._run, work), name)

    def _run(self, work: Callable[[], None]) -> None:
        number = threading.get_ident()
        self._threads.add(number)
        try:
            work()
        finally:
            self._threads.discard(number)

    def _is_inside(self) -> bool:
        """Return whether the calling thread is a server thread, or is inside a call on the server's accumulators."""
        return threading.get_ident() in self._threads or self.registry.is_entered

    def _accept(self) -> None:
        while True:
            try:
                sock, _ = self._address.listener.accept()
            except OSError as error:
                if self.closing or error.errno in (errno.EINVAL, errno.EBADF):
                    return
                if error.errno != errno.ECONNABORTED:  # Descriptors or memory have run out, but may be freed soon.
                    self._ended.wait(_NO_DESCRIPTOR_SECONDS)
                continue
            self._start_connection(sock)

    def _start_connection(self, sock: socket.socket) -> None:
        keep_descriptors_available(sock.fileno())
        peer = Peer(Channel(sock))
        peer.thread = self._thread(Connection(self._context, peer).run, "connection")
        with self._lock:
            if not self.closing:
                self.budget.add_peer(peer)
                with contextlib.suppress(RuntimeError):  # The system may be out of threads.
                    peer.thread.start()
                    return
                self.budget.remove_peer(peer)
        peer.channel.close()

    def _send_heartbeats(self) -> None:
        """Send heartbeats to waiting clients, and periodically touch the server's files."""
        refresh_at = 0.0
        while not self._ended.wait(HEARTBEAT_SECONDS):
            for peer in self.budget.peers:
                peer.send_heartbeat()
            if monotonic() >= refresh_at:
                self._address.refresh()
                checkpoints = self._checkpoints  # Read it once, because `close` sets it to None.
                if checkpoints is not None:
                    checkpoints.refresh()
                refresh_at = monotonic() + _REFRESH_SECONDS

    def _save_periodically(self) -> None:
        """Periodically save the accumulators that have changed."""
        while not self._ended.wait(self._save_every):
            for hosted in self.registry.all():
                hosted.try_to_save()

    def _end_checkpoints(self) -> None:
        if self._checkpoints is not None:
            self._checkpoints.close()
            self._checkpoints = None

    def _forget(self) -> None:
        """In a forked child, close the parent's sockets and files."""
        self.sessions.closed = True
        self._end_checkpoints()
        address: Address | None = getattr(self, "_address", None)  # The fork may have happened during `__init__`.
        if address is not None:
            address.forget()
        for peer in self.budget.peers:
            peer.channel.forget()
