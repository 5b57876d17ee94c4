"""State of one client connection in the server."""

from __future__ import annotations

import socket
import threading
from typing import Any

from gradquorum.core.system.clock import Deadline, monotonic
from gradquorum.core.system.locks import new_lock
from gradquorum.targets.process.protocol.channel import HEARTBEAT_SECONDS, BrokenChannel, Channel
from gradquorum.targets.process.protocol.codec import encode
from gradquorum.targets.process.protocol.messages import Apply, Heartbeat, Lend
from gradquorum.targets.process.server.buffers import BufferPool
from gradquorum.targets.process.server.take import ServerTake

_HEARTBEAT = encode(Heartbeat())


class Peer:
    """State of one connection. Only its own thread writes the attributes; other threads may read them."""

    thread: threading.Thread
    """Serves the connection. Set before any other thread can see the peer."""

    def __init__(self, channel: Channel) -> None:
        self.channel = channel
        self.session: Any = None
        """The `Session`, once the handshake is done."""
        self.is_anchor = False
        """Whether this connection began the session, which then ends with it."""
        self.buffers = BufferPool()
        self.take = ServerTake(channel)
        self.deadline: Deadline | None = None
        """Deadline of an apply, from its `Lend` until its `Apply`."""
        self.opened: int | None = None
        """The handle that the last request opened. The next request confirms that the client has it."""
        self.request: type | None = None
        """Type of the request that is being handled."""
        self.busy_since: float | None = None
        """When that request came, until it is answered."""
        self._heartbeat_lock = new_lock()
        """Held from the check of `busy_since` until the heartbeat is sent."""

    @property
    def is_applying(self) -> bool:
        """Whether a gradient is on its way to a round: from the loan of its block until its receipt."""
        return self.buffers.is_awaited or self.request in (Lend, Apply)

    def send_heartbeat(self) -> None:
        """Tell a client that has waited for a while that its reply is still to come. Called by another thread."""
        with self._heartbeat_lock:
            since = None if self.is_anchor else self.busy_since  # no reply is awaited on an anchor
            if since is not None and monotonic() - since >= HEARTBEAT_SECONDS / 2:
                self.channel.send_at_once(_HEARTBEAT)

    def finish(self) -> None:
        """Let the thread end after its reply and, for a take, the acknowledgement. Called by another thread.

        A thread that is still in the handshake ends by itself, after telling its client that the server is closed.
        """
        if self.session is not None and not self.take.in_flight:
            self.channel.shut_down(socket.SHUT_RD)

    def send_and_confirm(self, reply: Any) -> None:
        """Send a reply, and wait until the client has read it.

        Raises:
            BrokenChannel: the client died first.
        """
        with self._heartbeat_lock:  # a heartbeat behind the reply would stay unread
            self.busy_since = None
        self.channel.send(encode(reply))
        if self.channel.is_left_unread():
            raise BrokenChannel("the client has died")
