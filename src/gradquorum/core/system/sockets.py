"""Linux-only socket operations, used by accumulator servers and worker pools."""

from __future__ import annotations

import os
import signal
import socket
import sys

if sys.platform != "win32":
    import fcntl
    import termios

AT_ONCE = getattr(socket, "MSG_DONTWAIT", 0) | getattr(socket, "MSG_NOSIGNAL", 0)
"""The flags of a `send` that neither waits nor raises SIGPIPE."""
_F_SETSIG = 10


def has_unread(descriptor: int) -> bool:
    """Return whether the peer has not yet read some of the data that was sent to it."""
    return any(fcntl.ioctl(descriptor, termios.TIOCOUTQ, bytes(4)))


def kill_group_on_event(descriptor: int) -> None:
    """Make the kernel kill our process group as soon as the socket receives data or its peer disconnects."""
    fcntl.fcntl(descriptor, fcntl.F_SETOWN, -os.getpgrp())
    fcntl.fcntl(descriptor, _F_SETSIG, signal.SIGKILL)
    fcntl.fcntl(descriptor, fcntl.F_SETFL, os.O_ASYNC)
