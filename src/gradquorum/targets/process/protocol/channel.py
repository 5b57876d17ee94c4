"""Framed messages and file descriptors over a Unix socket, with size limits and timeouts.

Framing and the authentication handshake are those of `multiprocessing.connection`; the framing is done here because
that is faster. Nothing is ever pickled.

A write to a closed socket raises an error but no SIGPIPE, which would kill a program that has restored that signal's
default action.

Timeouts use `poll`, because a socket's own timeout restarts with each signal, such as a profiler's.
"""

from __future__ import annotations

import array
import contextlib
import errno
import functools
import os
import select
import socket
import struct
import time
from collections.abc import Callable
from multiprocessing import AuthenticationError, connection
from typing import Any

from gradquorum.core.errors import no_descriptor
from gradquorum.core.system.clock import monotonic
from gradquorum.core.system.locks import new_lock, try_acquire
from gradquorum.core.system.sockets import AT_ONCE, has_unread
from gradquorum.targets.process.protocol.address import is_from_signal_handler, sockets
from gradquorum.targets.process.protocol.messages import MAX_MESSAGE_BYTES

ANSWER_SECONDS = 30.0
"""After so long a silence the other side counts as dead."""
AUTHENTICATE_SECONDS = 2.0
"""The server drops a client that has not authenticated by then."""
HEARTBEAT_SECONDS = 5.0
"""How often the server says that a reply is still to come."""
_LENGTH = struct.Struct("!i")
"""Length prefix of each message. A negative length is refused."""
_READ_AHEAD_BYTES = 1 << 13
"""Most messages are shorter: they come with their length in one system call."""
_FIRST_PAUSE_SECONDS, _LONGEST_PAUSE_SECONDS = 0.001, 0.05


def frame(message: bytes) -> bytes:
    """Return a message with its length prefix."""
    return _LENGTH.pack(len(message)) + message


class BrokenChannel(Exception):
    """The other side is gone, does not answer, or breaks the protocol. Never reaches the user."""


class _HandshakeAdapter:
    """Gives a channel the two methods that the handshake of `multiprocessing.connection` calls."""

    def __init__(self, channel: Channel) -> None:
        self.send_bytes, self.recv_bytes = channel.send, channel.receive


class Channel:
    """One connection. One thread at a time receives; any may send."""

    __slots__ = (
        "__weakref__",
        "_ahead",
        "_descriptor",
        "_lock",
        "_open_lock",
        "_poll",
        "_socket",
        "_timeout",
        "is_patient",
    )

    def __init__(self, sock: socket.socket, timeout: float | None = None, *, is_patient: bool = False) -> None:
        """Take over a connected socket.

        Args:
            sock: closed with the channel.
            timeout: seconds of silence after which a receive has failed; None waits without end.
            is_patient: the other side is known to live, so wait again whenever a time limit has passed.
        """
        sock.setblocking(True)
        self._timeout = timeout
        self.is_patient = is_patient
        self._socket = sock
        self._descriptor = sock.fileno()
        """-1 once closed, so that no system call hits another file that reuses the number."""
        self._lock = new_lock()
        """Held while a message is sent, which may take long, and while the descriptor is closed."""
        self._open_lock = new_lock()
        """Held while the descriptor is closed, or borrowed for a call that does not wait. Taken after `_lock`."""
        self._poll: select.poll | None = None
        self._ahead = b""
        """Bytes read beyond the last message. Only the receiving thread touches them."""
        sockets.add(sock)

    def __del__(self) -> None:
        if getattr(self, "_descriptor", -1) >= 0:  # else it was closed, or never made
            self.forget()

    def fileno(self) -> int:
        return self._descriptor

    def send(self, message: bytes, descriptor: int | None = None) -> None:
        """Send one message and, right behind it, a descriptor.

        Raises:
            BrokenChannel: the other side is gone, or has not read for long.
        """
        try:
            data = frame(message)
            with self._lock:
                self._write(data)
                if descriptor is not None:
                    rights = (socket.SOL_SOCKET, socket.SCM_RIGHTS, array.array("i", [descriptor]))
                    self._wait_for_room()
                    self._socket.sendmsg([b"\1"], [rights], AT_ONCE)
        except OSError as error:
            raise _broken(error) from error

    def _write(self, data: bytes | memoryview) -> None:
        while True:
            try:
                written = self._socket.send(data, AT_ONCE)
            except BlockingIOError:
                written = 0
            if written == len(data):
                return
            data = memoryview(data)[written:]
            self._wait_for_room()

    def _wait_for_room(self) -> None:
        poll = select.poll()
        poll.register(self._descriptor, select.POLLOUT)
        while not poll.poll(ANSWER_SECONDS * 1000) and not poll.poll(0):
            if not self.is_patient:
                raise BrokenChannel(f"nothing was read for {ANSWER_SECONDS:.0f} s")

    def send_at_once(self, message: bytes, patience: float = 0.0) -> bool:
        """Send a short message if there is room for it; False if the other side is gone.

        It is left out, too, if another thread is sending for longer than `patience` seconds.
        """
        [acquired] = try_acquire(self._lock, patience)
        if not acquired:
            return True
        try:
            self._socket.send(frame(message), AT_ONCE)
        except BlockingIOError:
            return True
        except OSError:
            return False
        finally:
            self._lock.release()
        return True

    def is_left_unread(self) -> bool:
        """Wait until the other side has read all that was sent; True if it closes without, as a killed process does.

        For the receiving thread. False after `ANSWER_SECONDS`: a process that is only stopped may still read it.
        """
        until, pause = monotonic() + ANSWER_SECONDS, _FIRST_PAUSE_SECONDS
        while has_unread(self._descriptor) and monotonic() < until:  # no poll tells when that ends
            if self.readable(pause) and has_unread(self._descriptor):
                time.sleep(pause)
            pause = min(2 * pause, _LONGEST_PAUSE_SECONDS)
        # Linux sets this before it drops what a closed socket has not read.
        return self._socket.getsockopt(socket.SOL_SOCKET, socket.SO_ERROR) == errno.ECONNRESET

    def sender(self, message: bytes) -> Callable[[], Any]:
        """Return a callable that sends a short message in one C call, without waiting and without the send lock."""
        return functools.partial(self._socket.send, frame(message), AT_ONCE)

    def receive(self, max_bytes: int = MAX_MESSAGE_BYTES, *, ahead: bool = False) -> bytes:
        """Return the next message.

        Args:
            max_bytes: how long it may be.
            ahead: read what has come behind it, too, which saves a system call. Not where a descriptor may follow:
                reading past one loses it.

        Raises:
            BrokenChannel: the other side is gone or silent for too long, or the message is too long.
        """
        try:
            data = self._ahead or self._read_some(_READ_AHEAD_BYTES if ahead else _LENGTH.size)
            if len(data) < _LENGTH.size:
                data += self._read(_LENGTH.size - len(data))
            (length,) = _LENGTH.unpack_from(data)
            if 0 <= length <= max_bytes:
                end = _LENGTH.size + length
                if len(data) < end:
                    data += self._read(end - len(data))
                self._ahead = data[end:] if len(data) > end else b""
                return data[_LENGTH.size : end]
        except OSError as error:
            raise _broken(error) from error
        raise BrokenChannel(f"a message is too long: {length} bytes")

    def _read(self, size: int) -> bytes:
        parts = []
        while size:
            parts.append(self._read_some(size))
            size -= len(parts[-1])
        return b"".join(parts)

    def _read_some(self, size: int) -> bytes:
        self._wait_for_data()
        data = os.read(self._descriptor, size)
        if not data:
            raise BrokenChannel("the connection was closed")
        return data

    def _wait_for_data(self) -> None:
        """Wait for data if there is a timeout. A process killed in `poll` leaves the data unread; `read` would not."""
        timeout = self._timeout
        # Twice, as a signal handler may have used up the time.
        while timeout is not None and self._descriptor >= 0 and not self._polls_in(timeout) and not self._polls_in(0):
            if not self.is_patient:
                raise BrokenChannel(f"no answer for {timeout:.0f} s")

    def receive_descriptor(self) -> int:
        """Return the descriptor that follows a message.

        Raises:
            BrokenChannel: there is none.
            ResourceExhaustedError: this process can open no more files.
        """
        try:
            self._wait_for_data()
            size = socket.CMSG_LEN(array.array("i").itemsize)
            byte, rights, _, _ = self._socket.recvmsg(1, size, socket.MSG_CMSG_CLOEXEC)
        except OSError as error:
            raise _broken(error) from error
        if not byte:
            raise BrokenChannel("the connection was closed")
        if not rights:  # Linux has dropped it
            raise no_descriptor("this process", OSError(errno.EMFILE, os.strerror(errno.EMFILE)))
        number: int = array.array("i", rights[0][2])[0]
        return number

    def readable(self, seconds: float) -> bool:
        """Wait until there is something to receive, be it the end; False if the seconds pass first."""
        return bool(self._ahead) or self._polls_in(seconds)

    def _polls_in(self, seconds: float) -> bool:
        if self._poll is None:
            self._poll = select.poll()
            self._poll.register(self._descriptor, select.POLLIN)
        return bool(self._poll.poll(seconds * 1000))

    @property
    def has_read_ahead(self) -> bool:
        """Whether data is buffered here, which a poll of the descriptor does not show."""
        return bool(self._ahead)

    @property
    def closed(self) -> bool:
        """Whether we have closed it."""
        return self._descriptor < 0

    @property
    def at_end(self) -> bool:
        """Whether the other side has closed and nothing is left to receive."""
        if self._ahead:
            return False
        try:
            with self._open_lock:
                return not self._socket.recv(1, socket.MSG_PEEK | socket.MSG_DONTWAIT)
        except BlockingIOError:
            return False
        except OSError:
            return True

    def challenge(self, key: bytes) -> None:
        """Authenticate as the server: the client proves that it knows the key, then we do.

        Raises:
            BrokenChannel: it does not.
        """
        self._prove(key, connection.deliver_challenge, connection.answer_challenge)

    def authenticate(self, key: bytes) -> None:
        """Authenticate as the client: the counterpart of `challenge`."""
        self._prove(key, connection.answer_challenge, connection.deliver_challenge)

    def _prove(self, key: bytes, *steps: Callable[[Any, bytes], None]) -> None:
        adapter = _HandshakeAdapter(self)
        try:
            for step in steps:
                step(adapter, key)
        except AuthenticationError as error:
            raise BrokenChannel("the authentication key is not the right one") from error
        except AssertionError as error:
            raise _broken(error) from error

    def shut_down(self, how: int = socket.SHUT_RDWR) -> None:
        """Shut the socket down: receivers on both sides see EOF."""
        with self._open_lock, contextlib.suppress(OSError):
            self._socket.shutdown(how)

    def close(self) -> None:
        """Close the descriptor. No other thread may be receiving."""
        with self._lock, self._open_lock:
            self.forget()

    def forget(self) -> None:
        """Close the descriptor in a forked child, where locks may be held for ever."""
        self._descriptor = -1
        try:  # noqa: SIM105 - as the interpreter ends, it may have cleared our imports
            self._socket.close()
        except OSError:
            pass


def _broken(error: BaseException) -> BrokenChannel:
    """Convert an I/O error to `BrokenChannel`; re-raise one that came from the program's signal handler."""
    if is_from_signal_handler(error):
        raise error
    return BrokenChannel(str(error) or "the connection was closed")
