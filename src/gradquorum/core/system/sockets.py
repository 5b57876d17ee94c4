"""Socket operations. `has_unread` and `kill_group_on_event` need Linux."""

from __future__ import annotations

import os
import signal
import socket
import sys
import weakref

from gradquorum.core.system.forks import at_fork

if sys.platform != "win32":
    import fcntl
    import termios

AT_ONCE = getattr(socket, "MSG_DONTWAIT", 0) | getattr(socket, "MSG_NOSIGNAL", 0)
"""The flags of a `send` that neither waits nor raises SIGPIPE."""
_F_SETSIG = 10

sockets: weakref.WeakSet[socket.socket] = weakref.WeakSet()
"""All connected sockets. A forked child closes them, so that the other side sees EOF when the parent ends."""


def _after_fork() -> None:
    for sock in list(sockets):
        sock.close()


at_fork(after_in_child=_after_fork)


def is_from_signal_handler(error: BaseException) -> bool:
    """Return whether `error` is a TimeoutError from a signal handler. Only a system call's timeout has an errno."""
    return isinstance(error, TimeoutError) and error.errno is None


def has_unread(descriptor: int) -> bool:
    """Return whether the peer has not yet read some of the data that was sent to it."""
    return any(fcntl.ioctl(descriptor, termios.TIOCOUTQ, bytes(4)))


def kill_group_on_event(descriptor: int) -> None:
    """Make the kernel kill our process group as soon as the socket receives data or its peer disconnects."""
    fcntl.fcntl(descriptor, fcntl.F_SETOWN, -os.getpgrp())
    fcntl.fcntl(descriptor, _F_SETSIG, signal.SIGKILL)
    fcntl.fcntl(descriptor, fcntl.F_SETFL, os.O_ASYNC)
