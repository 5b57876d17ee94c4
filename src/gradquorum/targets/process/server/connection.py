"""The server's side of one connection: one thread that answers one request after the other."""

from __future__ import annotations

import contextlib
import logging
import os
import socket
import threading
from typing import TYPE_CHECKING, Any

import msgspec

from gradquorum.core.errors import ClosedError, GradQuorumError, UnavailableError
from gradquorum.core.host.control import OPERATIONS, LastSequence, NumAccepted
from gradquorum.core.system.background import background
from gradquorum.core.system.clock import Deadline, monotonic
from gradquorum.targets.process.protocol.channel import AUTHENTICATE_SECONDS, HEARTBEAT_SECONDS, BrokenChannel, Channel
from gradquorum.targets.process.protocol.codec import FROM_CLIENT, encode
from gradquorum.targets.process.protocol.failures import to_failure
from gradquorum.targets.process.protocol.messages import (
    VERSION,
    Apply,
    Control,
    Failure,
    GetState,
    Goodbye,
    Heartbeat,
    Hello,
    Join,
    Judged,
    Leave,
    Lend,
    LoadState,
    Reclaimed,
    Release,
    Retract,
    Welcome,
)
from gradquorum.targets.process.server.buffers import BufferPool
from gradquorum.targets.process.server.handlers import HANDLERS
from gradquorum.targets.process.server.take import ServerTake

if TYPE_CHECKING:
    from gradquorum.targets.process.server.service import Service

_RETRACT_SECONDS = 0.1
"""How long after its acknowledgement a round can be given back, unless the client goes on before."""
_RELIED_ON = (Apply, Join, Leave, LastSequence, NumAccepted)
"""Workers go on from the replies to these: a server that saves before each reply fails them if it cannot."""
_OFFERS = (Lend, Apply)
_HEARTBEAT = encode(Heartbeat())

_logger = logging.getLogger("gradquorum")


class Link:
    """One connection and the thread that serves it, which alone touches what is not said to be for others."""

    def __init__(self, server: Service, channel: Channel) -> None:
        self.server = server
        self.channel = channel
        self.session: Any = None
        """The `Session`, from when the client has said hello."""
        self.blocks = BufferPool()
        self.take = ServerTake(channel)
        self.thread = server.thread(self._run, "connection")
        self.deadline: Deadline | None = None
        """Of the apply that has asked for a block, until it offers the gradient."""
        self.opened: int | None = None
        """The handle that the last request opened. A client that has it says something more."""
        self._is_anchor = False
        """Whether the session lives as long as this connection."""
        self._busy_since: float | None = None
        """Since when a request waits for its reply. Read by the thread that sends heartbeats."""
        self._beat_lock = threading.Lock()
        """Held from that look until the heartbeat is sent."""
        self._answering: type | None = None
        """The kind of that request. Read by those who wait for room."""

    # For other threads

    def beat(self) -> None:
        """Tell the client that its reply is still to come, if it has waited for a while."""
        with self._beat_lock:
            since = None if self._is_anchor else self._busy_since  # nobody waits for a reply there
            if since is not None and monotonic() - since >= HEARTBEAT_SECONDS / 2:
                self.channel.send_at_once(_HEARTBEAT)

    @property
    def is_offering(self) -> bool:
        """Whether a gradient is on its way to a round, from when the client may write it until it is judged."""
        return self.blocks.is_awaited or self._answering in _OFFERS

    def finish(self) -> None:
        """Let the thread end once it has sent its reply and, after a take, heard that it arrived.

        One that still authenticates its client ends by itself, after it has said that the server is closed.
        """
        if self.session is not None and not self.take.in_flight:
            self.channel.shut_down(socket.SHUT_RD)

    # The thread

    def hand_over(self, reply: Any) -> None:
        """Send a reply, and wait until the client has read it.

        Raises:
            BrokenChannel: it never will.
        """
        with self._beat_lock:  # a heartbeat behind the reply would stay unread
            self._busy_since = None
        self.channel.send(encode(reply))
        if self.channel.is_left_unread():
            raise BrokenChannel("the client has died")

    def _run(self) -> None:
        try:
            if self._begin():
                while (not self.server.closing or self.take.in_flight) and self._answer():
                    pass
        except (BrokenChannel, msgspec.MsgspecError, ValueError):
            pass  # it is gone, or does not speak our language
        except Exception:
            _logger.exception("a connection was closed because of an error in the server")
        finally:
            self._end()

    def _begin(self) -> bool:
        """Authenticate the client and add the connection to its session; False if there is none."""
        background.start()
        timer = background.call_at(monotonic() + AUTHENTICATE_SECONDS, self.channel.shut_down)
        try:
            self.channel.challenge(self.server.key)
            hello = FROM_CLIENT.decode(self.channel.receive())
        finally:
            background.cancel(timer)
        if not isinstance(hello, Hello):
            return False
        if hello.version != VERSION:
            error = GradQuorumError(f"the server speaks version {VERSION} of the protocol, the client {hello.version}")
            self.channel.send(encode(to_failure(error)))
            return False
        try:
            session = self.server.session(hello.session, self)
        except ClosedError as error:
            self.channel.send(encode(to_failure(error)))
            return False
        if session is None:
            return False
        self.session = session
        self._is_anchor = hello.session is None
        self.channel.send(encode(Welcome(VERSION, session.token)))
        return True

    def _answer(self) -> bool:
        """Answer one request; False after a goodbye."""
        final_at = self.take.acknowledged_at + _RETRACT_SECONDS
        if self.take.acknowledged and not self.channel.readable(max(final_at - monotonic(), 0.0)):
            self.take.forget()
        message = FROM_CLIENT.decode(self.channel.receive(ahead=True))
        self._busy_since = monotonic()
        kind = self._answering = type(message)
        if kind is Goodbye:
            self.session.orderly = True
            return False
        may_raise = _is_query(message) and self._busy_since < final_at  # a signal handler may ask, then raise
        # A release goes before whatever the client says next, and that decides.
        if self.take.acknowledged and kind not in (Retract, Release) and not may_raise:
            self.take.forget()
        self.opened = None
        reply = self._reply(message)
        self._answering = None
        del message
        if type(reply) is Failure:  # what failed has died by now, and with it what it read
            reply = msgspec.structs.replace(reply, freed=self.blocks.freed())
        if type(reply) is tuple:
            self._send(*reply)
        elif reply is not None:
            self.channel.send(encode(reply))
        self._busy_since = None
        return True

    def _reply(self, message: Any) -> Any:
        answer = HANDLERS.get(type(message))
        if answer is None:
            raise BrokenChannel("a second hello")
        try:
            reply = answer(self, message)
            if self.server.keeps and type(reply) is not Reclaimed:
                self._keep(message, reply)
            return reply
        except (GradQuorumError, MemoryError) as error:
            return to_failure(error)
        except (BrokenChannel, msgspec.MsgspecError, ValueError):
            raise  # no way to go on with this client
        except Exception as error:
            _logger.exception("a request failed because of an error in the server")
            return to_failure(error)

    def _keep(self, message: Any, reply: Any) -> None:
        """Save what the reply is about to say, if it must be.

        Raises:
            UnavailableError: it has happened, and could not be saved.
        """
        kind = OPERATIONS[message.name] if isinstance(message, Control) else type(message)
        is_relied_on = self.server.keeps_each and kind in _RELIED_ON
        if _is_query(message) and not is_relied_on:
            if self.server.keeps_each:
                with contextlib.suppress(ClosedError):  # the client has gone; whoever sends the reply finds out
                    self.session.get(message.handle)[0].try_to_save()
        elif is_relied_on or isinstance(message, (Control, LoadState)):  # these changes are never undone
            try:
                self.session.get(message.handle)[0].save()
            except BaseException as error:
                if type(reply) is Judged:
                    self.blocks.restore_notices(reply.freed, reply.reclaimed)
                if not isinstance(error, GradQuorumError):
                    raise
                raise UnavailableError(f"{error}. The call took effect in memory only", outcome_known=False) from error

    def _send(self, reply: Any, descriptor: int | None) -> None:
        try:
            self.channel.send(encode(reply), descriptor)
        finally:
            if descriptor is not None:
                os.close(descriptor)

    def _end(self) -> None:
        self.take.end()
        self.blocks.end()
        self.server.remove_link(self)
        if self.opened is not None:
            self.session.undo_open(self.opened)
        if self._is_anchor:
            self.server.end_session(self.session)
        self.channel.close()


def _is_query(message: Any) -> bool:
    """Tell whether a request only reads its round."""
    if isinstance(message, Control):
        return message.name in OPERATIONS and not OPERATIONS[message.name].mutates
    return isinstance(message, GetState)
