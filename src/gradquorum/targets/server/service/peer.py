"""State of one client connection in the server that shares accumulators between processes."""

from __future__ import annotations

import socket
import threading
from typing import Any

from gradquorum.core.system.clock import Deadline, monotonic
from gradquorum.core.system.locks import new_lock
from gradquorum.targets.channel import HEARTBEAT_SECONDS, BrokenChannel, Channel
from gradquorum.targets.server.protocol.codec import encode
from gradquorum.targets.server.protocol.messages import Allocate, Apply, Heartbeat
from gradquorum.targets.server.service.buffers import BufferPool
from gradquorum.targets.server.service.take import ServerTake

_HEARTBEAT = encode(Heartbeat())


class Peer:
    """State of one connection. Only its own thread writes the attributes; other threads may read them."""

    thread: threading.Thread
    """The thread that serves the connection. It is set before any other thread can see the peer."""

    def __init__(self, channel: Channel) -> None:
        self.channel = channel
        self.session: Any = None
        """The `Session`, once the handshake is done."""
        self.is_anchor = False
        """Whether this connection started the session. If so, closing the connection ends the session."""
        self.buffers = BufferPool()
        self.take = ServerTake(channel)
        self.deadline: Deadline | None = None
        """The deadline of an apply, from its `Allocate` request until its `Apply` request."""
        self.opened: int | None = None
        """If the last request opened an accumulator, the id of the client's new handle to it. Otherwise None.

        The next request proves that the client has received this id. If the connection ends before that request, the
        server closes the handle.
        """
        self.request: type | None = None
        """The type of the request that is being handled."""
        self.busy_since: float | None = None
        """When the current request arrived, or None after it has been answered."""
        self._heartbeat_lock = new_lock()
        """The lock that `send_heartbeat` holds from its check of `busy_since` until it has sent the heartbeat."""

    @property
    def is_applying(self) -> bool:
        """Whether an apply is in progress, from the request for its buffer until the reply to `Apply`."""
        return self.buffers.is_awaited or self.request in (Allocate, Apply)

    def send_heartbeat(self) -> None:
        """Send a heartbeat if the client has been waiting a while for its reply. Another thread calls this."""
        with self._heartbeat_lock:
            since = None if self.is_anchor else self.busy_since  # A client never waits for a reply on its anchor.
            if since is not None and monotonic() - since >= HEARTBEAT_SECONDS / 2:
                self.channel.send_at_once(_HEARTBEAT)

    def finish(self) -> None:
        """Make the connection's thread exit once its current request is complete. Another thread calls this.

        A thread that is still in the handshake ends by itself, after telling its client that the server is closed.
        """
        # A take is in flight until the client acknowledges the result, so the server must keep reading until then.
        if self.session is not None and not self.take.in_flight:
            self.channel.shut_down(socket.SHUT_RD)

    def send_and_confirm(self, reply: Any) -> None:
        """Send a reply, and wait until the client has read it.

        Raises:
            BrokenChannel: the client died first.
        """
        # Stop the heartbeats. The client stops reading after the reply, so a later heartbeat would stay in the socket.
        # `is_left_unread` would mistake that heartbeat for an unread reply.
        with self._heartbeat_lock:
            self.busy_since = None
        self.channel.send(encode(reply))
        if self.channel.is_left_unread():
            raise BrokenChannel("the client has died")
