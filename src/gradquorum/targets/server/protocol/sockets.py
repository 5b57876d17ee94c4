"""Connects to a server's Unix socket."""

from __future__ import annotations

import socket
import time

from gradquorum.core.errors import UnavailableError, no_descriptor
from gradquorum.core.system.clock import monotonic
from gradquorum.core.system.sockets import is_from_signal_handler, sockets
from gradquorum.targets.server.protocol.paths import no_server_advice
from gradquorum.targets.server.protocol.routes import followed_route

_DIAL_SECONDS = 30.0
_REDIAL_SECONDS = 0.01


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
