"""A deadlock guard for a process that runs an accumulator server and is also a client of that server.

Server code runs in the server's threads, and in any thread that calls one of the server's accumulators directly,
without the socket. A finalizer or a signal handler can interrupt that code. If the handler then calls the server over
the socket, a second thread has to answer. The second thread may need a lock that the interrupted thread holds, so both
would wait forever. Clients therefore use this module to detect that case before each call.
"""

from __future__ import annotations

import logging
from collections.abc import Callable

from gradquorum.core.errors import GradQuorumError

_logger = logging.getLogger("gradquorum")

_servers: dict[str, Callable[[], bool]] = {}
"""This process's servers by address. Each value is a lock-free test of whether the caller is inside server code."""


def remember(path: str, is_inside: Callable[[], bool]) -> None:
    """Register a server that runs in this process."""
    _servers[path] = is_inside


def forget(path: str, is_inside: Callable[[], bool]) -> None:
    """Unregister a server that has ended, unless another server has already taken its address."""
    if _servers.get(path) == is_inside:
        del _servers[path]


def forget_all() -> None:
    """Unregister all servers in a forked child, because they belong to the parent."""
    _servers.clear()


def is_inside(path: str) -> bool:
    """Return whether this thread is inside the server's code, so that a call to the server might deadlock."""
    found = _servers.get(path)
    return found is not None and found()


def check_outside(path: str) -> None:
    """Raise if a call to the server might deadlock.

    Raises:
        GradQuorumError: this is a signal handler or finalizer that interrupted the server.
    """
    if _servers and is_inside(path):
        raise GradQuorumError(
            "this call would deadlock: it was made by a signal handler or finalizer that interrupted the server "
            f"at {path}, which runs in this process; call it from another thread. Nothing has changed"
        )


def log_discarded(count: int) -> None:
    """Log how many gradients an accumulator's `close` discarded.

    `close` normally returns this count. When `close` might deadlock, it leaves its work to a background thread. That
    thread cannot return the count to the caller, so it calls this function.
    """
    if count:
        _logger.warning("%d gradients were discarded: a signal handler or finalizer closed their accumulator", count)
