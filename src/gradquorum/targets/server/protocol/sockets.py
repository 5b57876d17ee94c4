"""Connects to a server's Unix socket, and closes the connected sockets in a forked child."""

from __future__ import annotations

import socket
import time
import weakref

from gradquorum.core.errors import UnavailableError, no_descriptor
from gradquorum.core.system.clock import monotonic
from gradquorum.core.system.forks import at_fork
from gradquorum.targets.server.protocol.paths import no_server_advice
from gradquorum.targets.server.protocol.routes import followed_route

_DIAL_SECONDS = 30.0
_REDIAL_SECONDS = 0.01

sockets: weakref.WeakSet[socket.socket] = weakref.WeakSet()
"""All connected sockets. A forked child closes them, so that the other side sees EOF when the parent ends."""


def _after_fork() -> None:
    for sock in list(sockets):
        sock.close()


at_fork(after_in_child=_after_fork)


def is_from_signal_handler(error: BaseException) -> bool:
    """Return whether `error` is a TimeoutError from a signal handler. Only a system call's timeout has an errno."""
    return isinstance(error, TimeoutError) and error.errno is None


def dial(path: str) -> socket.socket:
    """Return a socket that is connected to a server.

    Raises:
        UnavailableError: nothing listens at `path`, or the listener's queue stays full for too long.
        ResourceExhaustedError: this process can open no more files.
    """
    until = monotonic() + _DIAL_SECONDS
    destination = path
    if route := followed_route(path):
        destination = route.path
    try:
        sock = socket.socket(socket.AF_UNIX, socket.SOCK_STREAM)
    except OSError as error:
        if is_from_signal_handler(error):
            raise
        raise no_descriptor("this process", error) from error
    sockets.add(sock)
    try:
        sock.setblocking(False)  # A blocking connect would appear to succeed if a signal interrupted it.
        while True:
            try:
                sock.connect(destination)
                break
            except BlockingIOError:  # The listener's queue is full.
                if monotonic() >= until:
                    raise
            time.sleep(_REDIAL_SECONDS)
    except BaseException as error:
        sock.close()
        if isinstance(error, OSError) and not is_from_signal_handler(error):
            raise UnavailableError(f"no server at {path}: {error}{no_server_advice(path)}") from error
        raise
    return sock


def is_answered(path: str) -> bool:
    """Return whether a process listens at the socket."""
    with socket.socket(socket.AF_UNIX, socket.SOCK_STREAM) as sock:
        sock.setblocking(False)
        try:
            sock.connect(path)
        except BlockingIOError:  # The listener's queue is full.
            return True
        except OSError:
            return False
        return True
