"""Server side of one connection: a thread that does the handshake, then handles one request at a time."""

from __future__ import annotations

import contextlib
import logging
import os
from typing import Any

import msgspec

from gradquorum.core.accumulator.control import OPERATIONS, LastSequence, NumAccepted
from gradquorum.core.errors import ClosedError, GradQuorumError, UnavailableError
from gradquorum.core.system.background import background
from gradquorum.core.system.clock import monotonic
from gradquorum.core.system.release import check_release, this_release
from gradquorum.targets.channel import AUTHENTICATE_SECONDS, BrokenChannel
from gradquorum.targets.server.protocol.codec import FROM_CLIENT, encode, to_failure
from gradquorum.targets.server.protocol.messages import (
    Apply,
    ApplyReply,
    Bye,
    Control,
    Failure,
    GetState,
    Goodbye,
    Hello,
    Join,
    Leave,
    LoadState,
    Reclaimed,
    Release,
    Retract,
    Welcome,
)
from gradquorum.targets.server.service.apply import hold_reply
from gradquorum.targets.server.service.context import ServerContext
from gradquorum.targets.server.service.handlers import HANDLERS
from gradquorum.targets.server.service.peer import Peer

_RETRACT_SECONDS = 0.1
"""How long a take can be retracted after its acknowledgment, unless the client sends another request first."""
_RELIED_ON = (Apply, Join, Leave, LastSequence, NumAccepted)
"""The requests whose replies report a fact, such as "the gradient was accepted", that must survive a server restart.

If the server is set to save each change to disk, it saves before replying to these. A failed save fails the request.
"""

_logger = logging.getLogger("gradquorum")


class Connection:
    """The request loop for one client connection. It runs in its own thread. `peer` holds the connection's state."""

    def __init__(self, server: ServerContext, peer: Peer) -> None:
        self._server = server
        self._peer = peer

    def run(self) -> None:
        """Serve requests until the connection ends, and then release its resources."""
        try:
            if self._handshake():
                while (not self._server.sessions.closed or self._peer.take.in_flight) and self._serve_one():
                    pass
        except (BrokenChannel, msgspec.MsgspecError, ValueError):
            pass  # The client is gone, or has violated the protocol.
        except Exception:
            _logger.exception("a connection was closed because of an error in the server")
        finally:
            self._end()

    def _handshake(self) -> bool:
        """Authenticate the client and add the connection to its session. Return False if that fails."""
        peer = self._peer
        background.start()
        timer = background.call_at(monotonic() + AUTHENTICATE_SECONDS, peer.channel.shut_down)
        try:
            peer.channel.challenge(self._server.key)
            hello = FROM_CLIENT.decode(peer.channel.receive())
        finally:
            background.cancel(timer)
        if not isinstance(hello, Hello):
            return False
        try:
            check_release(hello.release, peer="the client", here="the server")
            session = self._server.sessions.open(hello.session, peer.channel)
        except ClosedError:
            peer.channel.send(encode(Bye()))
            return False
        except GradQuorumError as error:
            # A client that has sent its release compares the two itself. Any other can only show our error.
            peer.channel.send(encode(to_failure(error) if hello.release is None else Welcome(this_release(), None)))
            return False
        if session is None:
            return False
        peer.session = session
        peer.is_anchor = hello.session is None
        peer.channel.send(encode(Welcome(this_release(), session.token)))
        return True

    def _serve_one(self) -> bool:
        """Handle one request. Return False after a `Goodbye`."""
        peer = self._peer
        final_at = peer.take.acknowledged_at + _RETRACT_SECONDS
        if peer.take.acknowledged and not peer.channel.readable(max(final_at - monotonic(), 0.0)):
            peer.take.finalize()
        message = FROM_CLIENT.decode(peer.channel.receive(ahead=True))
        peer.busy_since = monotonic()
        kind = peer.request = type(message)
        if kind is Goodbye:
            peer.session.orderly = True
            return False
        # A read-only request may come from a signal handler that has interrupted the client's `take_grad`. If the
        # signal handler goes on to raise, the client must still be able to retract the take.
        may_raise = _is_query(message) and peer.busy_since < final_at
        # Most other requests show that `take_grad` has returned, so they make the take final. `Release` shows no such
        # thing: the client sends it automatically, to report accumulator objects that were garbage-collected.
        if peer.take.acknowledged and kind not in (Retract, Release) and not may_raise:
            peer.take.finalize()
        # If the previous request opened an accumulator, this one proves that the client has received the reply.
        peer.opened = None
        reply = self._reply(message)
        if type(message) is Apply and type(reply) is ApplyReply:  # The gradient has been saved, if that is required.
            hold_reply(self._server, peer, message, reply)
        peer.request = None
        del message
        # Tell the client that it may reuse the shared memory of the failed request.
        if type(reply) is Failure:
            reply = msgspec.structs.replace(reply, freed=peer.buffers.freed())
        if type(reply) is tuple:
            self._send(*reply)
        elif reply is not None:
            peer.channel.send(encode(reply))
        peer.busy_since = None
        return True

    def _reply(self, message: Any) -> Any:
        """Run a request's handler and return its reply, or a `Failure` if the handler raises."""
        handler = HANDLERS.get(type(message))
        if handler is None:
            raise BrokenChannel("received a second Hello")
        try:
            reply = handler(self._server, self._peer, message)
            if self._server.has_checkpoints and type(reply) is not Reclaimed:  # `Reclaimed`: the request was ignored.
                self._save(message, reply)
            return reply
        except (GradQuorumError, MemoryError) as error:
            return to_failure(error)
        except (BrokenChannel, msgspec.MsgspecError, ValueError):
            raise  # These errors end the connection.
        except Exception as error:
            _logger.exception("a request failed because of an error in the server")
            return to_failure(error)

    def _save(self, message: Any, reply: Any) -> None:
        """Save the accumulator before the reply is sent, if the request requires that.

        Raises:
            UnavailableError: the request took effect, but could not be saved.
        """
        kind = OPERATIONS[message.name] if isinstance(message, Control) else type(message)
        is_relied_on = self._server.saves_each_change and kind in _RELIED_ON
        if _is_query(message) and not is_relied_on:
            if self._server.saves_each_change:
                with contextlib.suppress(ClosedError):  # The client is gone, so sending the reply will fail.
                    self._peer.session.get(message.handle)[0].try_to_save()
        elif is_relied_on or isinstance(message, (Control, LoadState)):  # A restart must not undo these changes.
            try:
                self._peer.session.get(message.handle)[0].save()
            except BaseException as error:
                # An `ApplyReply` lists the buffers that the server has finished with. The client will get an error
                # instead of this reply, so keep the list for a later reply.
                if type(reply) is ApplyReply:
                    self._peer.buffers.restore_notices(reply.freed, reply.reclaimed)
                if not isinstance(error, GradQuorumError):
                    raise
                raise UnavailableError(f"{error}. The call took effect in memory only", outcome_known=False) from error

    def _send(self, reply: Any, descriptor: int | None) -> None:
        try:
            self._peer.channel.send(encode(reply), descriptor)
        finally:
            if descriptor is not None:
                os.close(descriptor)

    def _end(self) -> None:
        server, peer = self._server, self._peer
        peer.take.end()
        peer.buffers.end()
        server.budget.remove_peer(peer)
        if peer.opened is not None:  # The client never confirmed that it received the reply to its `Open`.
            peer.session.undo_open(peer.opened)
        # If this connection started the session, end the session and shut down its other connections. If the server is
        # closing, `sessions.end` returns False. The other connections then stay open to send their replies.
        if peer.is_anchor and server.sessions.end(peer.session):
            for other in server.budget.peers:
                if other.session is peer.session:
                    other.channel.shut_down()
        peer.channel.close()


def _is_query(message: Any) -> bool:
    """Return whether a request is read-only."""
    if isinstance(message, Control):
        return message.name in OPERATIONS and not OPERATIONS[message.name].mutates
    return isinstance(message, GetState)
