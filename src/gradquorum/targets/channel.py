"""Framed messages and file descriptors over a socket, with size limits and timeouts.

A server's clients send all their messages this way. A direct connection to a Ray actor uses it for the handshake.

The framing and the authentication handshake are those of `multiprocessing.connection`. The framing is reimplemented
here for speed. Nothing is ever pickled.

Every write uses the flags `AT_ONCE`, so it neither blocks nor triggers SIGPIPE. Python ignores that signal by default,
but SIGPIPE would kill a program that has changed this default.

Timeouts use `poll`. A timeout set on the socket would restart after each signal, so it would never expire under a
profiler that sends frequent signals.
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
from types import SimpleNamespace
from typing import Any, TypeVar

from gradquorum.core.errors import no_descriptor
from gradquorum.core.system.clock import monotonic
from gradquorum.core.system.locks import new_lock, try_acquire
from gradquorum.core.system.signals import HeldSignals
from gradquorum.core.system.sockets import AT_ONCE, has_unread, is_from_signal_handler, sockets

T = TypeVar("T")

MAX_MESSAGE_BYTES = 1 << 20
"""The maximum length of a request."""
ANSWER_SECONDS = 30.0
"""The peer is considered dead after this many seconds of silence."""
AUTHENTICATE_SECONDS = 2.0
"""The server disconnects a client that has not authenticated within this time."""
HEARTBEAT_SECONDS = 5.0
"""How often the server sends a heartbeat to a client that is waiting for a reply."""
_LENGTH = struct.Struct("!i")
"""The length prefix of each message. A negative length is rejected."""
_READ_AHEAD_BYTES = 1 << 13
"""The read-ahead size. Most messages are shorter, so one system call reads both the prefix and the body."""
_FIRST_PAUSE_SECONDS, _LONGEST_PAUSE_SECONDS = 0.001, 0.05


def frame(message: bytes) -> bytes:
    """Return a message with its length prefix."""
    return _LENGTH.pack(len(message)) + message


class BrokenChannel(Exception):
    """The peer is gone, does not answer, or has violated the protocol. This exception never reaches the user."""


class WrongKey(BrokenChannel):
    """The two sides have different authentication keys."""


class Channel:
    """One socket connection. Only one thread at a time may receive, but any thread may send."""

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
        """Take ownership of a connected socket.

        Args:
            sock: the socket. It is closed with the channel.
            timeout: the seconds of silence after which a receive fails. None waits forever.
            is_patient: whether to keep waiting after any timeout, because the peer is known to be alive.
        """
        sock.setblocking(True)
        self._timeout = timeout
        self.is_patient = is_patient
        self._socket = sock
        self._descriptor = sock.fileno()
        """The socket's descriptor. It is -1 after closing, because another file may then get the same number."""
        self._lock = new_lock()
        """Held while sending a message, which may be slow, and while closing the descriptor."""
        self._open_lock = new_lock()
        """Held by `close`, `at_end` and `shut_down`, never during a slow call. `close` acquires `_lock` first."""
        self._poll: select.poll | None = None
        self._ahead = b""
        """Bytes read beyond the last message. Only the receiving thread touches them."""
        sockets.add(sock)

    def __del__(self) -> None:
        if getattr(self, "_descriptor", -1) >= 0:  # The channel may be closed, or `__init__` may have failed.
            self.forget()

    def fileno(self) -> int:
        return self._descriptor

    def send(self, message: bytes, descriptor: int | None = None) -> None:
        """Send one message, followed by a file descriptor if one is given.

        Raises:
            BrokenChannel: the peer is gone, or has not read anything for too long.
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
            raise as_broken(error) from error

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
        """Send a short message without blocking on the socket. Return False if the peer is gone.

        The message is dropped if the socket's buffer is full, or if another thread keeps sending for more than
        `patience` seconds.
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
        """Return whether the peer closed its socket, or was killed, without reading all the data that we sent.

        This waits up to `ANSWER_SECONDS` for the peer to read or close. After a timeout, the result is False, because a
        suspended peer may still read the data later. Only the receiving thread may call this.
        """
        until, pause = monotonic() + ANSWER_SECONDS, _FIRST_PAUSE_SECONDS
        # Check repeatedly, because `poll` has no event for "the peer has read everything".
        while has_unread(self._descriptor) and monotonic() < until:
            if self.readable(pause) and has_unread(self._descriptor):
                time.sleep(pause)
            pause = min(2 * pause, _LONGEST_PAUSE_SECONDS)
        # If the peer closes without reading, Linux sets ECONNRESET and then drops the unread data, which ends the loop.
        return self._socket.getsockopt(socket.SOL_SOCKET, socket.SO_ERROR) == errno.ECONNRESET

    def sender(self, message: bytes) -> Callable[[], Any]:
        """Return a callable that sends a short message in one C call, without waiting and without the send lock."""
        return functools.partial(self._socket.send, frame(message), AT_ONCE)

    def receive(self, max_bytes: int = MAX_MESSAGE_BYTES, *, ahead: bool = False) -> bytes:
        """Return the next message.

        Args:
            max_bytes: the maximum length of the message.
            ahead: whether to read past the end of the message, which saves a system call. Do not set it if a descriptor
                may follow, because reading past a descriptor loses it.

        Raises:
            BrokenChannel: the peer is gone or silent for too long, or the message is too long.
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
            raise as_broken(error) from error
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
        """Wait for data with `poll` if the channel has a timeout. A client's channel always has one.

        A client must not block in `os.read`. If the client is killed during a read, the read can still consume a
        message. The server's `is_left_unread` would then treat the lost message as received.
        """
        timeout = self._timeout
        # Poll again after a timeout, because data may have arrived while a slow signal handler was running.
        while timeout is not None and self._descriptor >= 0 and not self._polls_in(timeout) and not self._polls_in(0):
            if not self.is_patient:
                raise BrokenChannel(f"no answer for {timeout:.0f} s")

    def receive_descriptor(self, use: Callable[[int], T]) -> T:
        """Receive the descriptor that follows a message, return `use(descriptor)`, and close the descriptor.

        Raises:
            BrokenChannel: the connection broke before the descriptor arrived.
            ResourceExhaustedError: this process can open no more files.
        """
        try:
            self._wait_for_data()
        except OSError as error:
            raise as_broken(error) from error
        with HeldSignals() as signals:
            signals.hold()  # No object owns the descriptor, so Ctrl-C would leak it, along with its memory.
            descriptor = self._read_descriptor()
            try:
                return use(descriptor)
            finally:
                os.close(descriptor)

    def _read_descriptor(self) -> int:
        try:
            size = socket.CMSG_LEN(array.array("i").itemsize)
            byte, rights, _, _ = self._socket.recvmsg(1, size, socket.MSG_CMSG_CLOEXEC)
        except OSError as error:
            raise as_broken(error) from error
        if not byte:
            raise BrokenChannel("the connection was closed")
        if not rights:  # Linux drops the descriptor if the process is at its limit.
            raise no_descriptor("this process", OSError(errno.EMFILE, os.strerror(errno.EMFILE)))
        number: int = array.array("i", rights[0][2])[0]
        return number

    def readable(self, seconds: float) -> bool:
        """Wait for data or EOF. Return False if neither arrives within `seconds`."""
        return bool(self._ahead) or self._polls_in(seconds)

    def _polls_in(self, seconds: float) -> bool:
        """Wait up to `seconds` for the socket to become readable, and return whether it did."""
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
        """Whether this side has closed the channel."""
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

    def challenge(self, key: bytes, server_key: bytes | None = None) -> None:
        """Authenticate as the server. The client proves that it knows `key`, and then the server proves its own.

        Raises:
            BrokenChannel: the client does not know the key.
        """
        self._prove(connection.deliver_challenge, key)
        self._prove(connection.answer_challenge, server_key or key)

    def authenticate(self, key: bytes, server_key: bytes | None = None) -> None:
        """Authenticate as the client: the counterpart of `challenge`."""
        self._prove(connection.answer_challenge, key)
        self._prove(connection.deliver_challenge, server_key or key)

    def _prove(self, step: Callable[[Any, bytes], None], key: bytes) -> None:
        """Run one half of the handshake of `multiprocessing.connection`, which needs only two methods."""
        try:
            step(SimpleNamespace(send_bytes=self.send, recv_bytes=self.receive), key)
        except AuthenticationError as error:
            raise WrongKey("the authentication key is wrong") from error
        except AssertionError as error:
            raise as_broken(error) from error

    def shut_down(self, how: int = socket.SHUT_RDWR) -> None:
        """Shut the socket down: receivers on both sides see EOF."""
        with self._open_lock, contextlib.suppress(OSError):
            self._socket.shutdown(how)

    def close(self) -> None:
        """Close the descriptor. No other thread may be receiving."""
        with self._lock, self._open_lock:
            self.forget()

    def forget(self) -> None:
        """Close the descriptor without locking. This is safe in a forked child, where the locks may be held forever."""
        self._descriptor = -1
        try:  # noqa: SIM105  # `contextlib.suppress` may be unavailable at interpreter shutdown.
            self._socket.close()
        except OSError:
            pass


def as_broken(error: BaseException) -> BrokenChannel:
    """Convert an I/O error to `BrokenChannel`, but re-raise an error from the program's signal handler."""
    if is_from_signal_handler(error):
        raise error
    return BrokenChannel(str(error) or "the connection was closed")
