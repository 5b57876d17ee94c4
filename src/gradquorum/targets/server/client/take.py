"""The client side of `submit_take` and `take_async`, the non-blocking forms of `take_grad`.

A thread in the client waits for the round. The thread then resolves a future or passes the round to a coroutine.

The server keeps the round until the client sends `Acknowledge`. If the take is canceled before that, the server rolls
the take back, so nothing is lost.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, Generic, TypeVar

from gradquorum.core.accumulator.control import IsClosed
from gradquorum.core.system.locks import new_lock
from gradquorum.core.system.threads import Daemon, SignalSafeEvent
from gradquorum.targets.channel import BrokenChannel
from gradquorum.targets.futures import try_to_resolve
from gradquorum.targets.server.client.connection import Connection
from gradquorum.targets.server.client.session import Session
from gradquorum.targets.server.protocol import messages as m
from gradquorum.targets.server.protocol.codec import encode
from gradquorum.targets.server.protocol.control import to_control

T = TypeVar("T")

_WITHDRAW_SECONDS = 30.0
_POLL_SECONDS = 1.0
_SYNC_SECONDS = 1.0


class ThreadedTake:
    """A take that waits in its own thread, and runs its callbacks in that thread.

    Guarded by ``_lock``: ``_answered``.
    """

    def __init__(
        self,
        session: Session,
        queue: Callable[[], Connection],
        wait: Callable[..., Any],
        on_reply: Callable[[Connection, Any], None],
        on_error: Callable[[BaseException], None],
        on_withdrawn: Callable[[], None],
        is_orphan: Callable[[], bool],
    ) -> None:
        """Prepare a take.

        Args:
            session: this process's client, which owns the pool of connections to the server.
            queue: queues the take, and returns the connection on which the reply will arrive.
            wait: waits for the reply and returns it. It calls its `on_progress` argument for each progress message,
                such as a heartbeat, that arrives before the reply.
            on_reply: receives the reply, and takes ownership of the connection.
            on_error: receives the error if the take fails.
            on_withdrawn: is called if `withdraw` canceled the take while it was still in the server's queue.
            is_orphan: returns whether nobody can receive the result, for example because the event loop is closed. The
                take then leaves the queue, so that it does not block other takes.
        """
        self._session = session
        self._queue = queue
        self._work: Any = (wait, on_reply, on_error, on_withdrawn)
        self._is_orphan = is_orphan
        self._lock = new_lock()
        self._answered = False
        self._withdrawn = False
        self._ended = SignalSafeEvent()
        self.done = SignalSafeEvent()
        """Set when the take has ended and its connection is released."""
        self._connection: Connection | None = None
        self._claims = [None]
        """A token that decides who releases the connection.

        Normally the thread claims the token. If `start` fails first, `start` claims the token instead.
        """

    def start(self) -> None:
        """Queue the take and start the thread. The thread may be running even if this raises, as after Ctrl-C."""
        try:
            self._connection = self._queue()
            Daemon(self._run, "take").start()
        except BaseException:
            if self._claim():
                if self._connection is not None:
                    self._session.give_up(self._connection)
                self._mark_answered()
                self.done.set()
            raise

    def _claim(self) -> bool:
        """Return True to the first caller only, which then owns the connection."""
        # No lock is needed: Python does not switch threads between the next two lines.
        if self._claims:
            self._claims.pop()
            return True
        return False

    def _run(self) -> None:
        if not self._claim():
            return
        connection = self._connection
        assert connection is not None
        (wait, on_reply, on_error, on_withdrawn), self._work = self._work, None
        try:
            reply = wait(connection, on_progress=self._on_progress)
        except BaseException as error:
            self._mark_answered()
            connection.channel.close()
            self.done.set()
            on_error(error)
            return
        self._withdrawn = type(reply) is m.Withdrawn
        self._mark_answered()
        try:
            if self._withdrawn:
                on_withdrawn()
                self._session.check_in(connection)
            else:
                on_reply(connection, reply)
        except BaseException as error:
            self._session.give_up(connection)
            on_error(error)
        finally:
            self.done.set()

    def _on_progress(self, kind: type) -> None:
        """Handle a progress message.

        `Detached` means that the server has assigned a round to this take, so it is too late to withdraw. All other
        messages are heartbeats.
        """
        if kind is m.Detached:
            self._mark_answered()
        elif self._is_orphan():
            self.withdraw(0)

    def _mark_answered(self) -> None:
        """Record that the take can no longer be withdrawn, and wake a waiting `withdraw`."""
        with self._lock:
            self._answered = True
        self._ended.set()

    def withdraw(self, seconds: float = _WITHDRAW_SECONDS) -> bool:
        """Cancel the take. Return False if it is too late, because a reply has been sent or is being prepared."""
        with self._lock:
            if not self._answered and self._connection is not None:
                try:
                    self._connection.channel.send(encode(m.Cancel()))
                except BrokenChannel:
                    return False
        self._ended.wait(seconds)
        return self._withdrawn


class Handover(Generic[T]):
    """The handover of a result from a take's thread to a coroutine.

    The round counts as delivered once the coroutine has the result. The thread waits until the coroutine accepts or
    rejects the result, or until the event loop is closed.
    """

    def __init__(self, session: Session, handle: int, loop: Any, arrived: Any) -> None:
        self._session = session
        self._handle = handle
        """The number that identifies the accumulator object to the server."""
        self._loop = loop
        self._arrived = arrived
        """The asyncio future that the coroutine awaits."""
        self._decided = SignalSafeEvent()
        self._accepted = False
        self.job: ThreadedTake | None = None

    def offer(self, connection: Connection, result: T) -> None:
        """Pass the result to the coroutine, and return the connection to the pool. Runs in the take's thread.

        Raises:
            BrokenChannel: the coroutine did not accept the result. The caller still owns the connection.
        """
        self._resolve((connection, result), None)
        del result
        while not self._decided.wait(_POLL_SECONDS):
            if self._loop.is_closed():
                break
        if self._accepted:
            # Wait until the server has handled the coroutine's `Acknowledge`. The server handles requests in order, so
            # send any read-only request, here `IsClosed`, and wait for its reply.
            # Do not use `Acknowledge(reply=True)` instead. The server counts the round as delivered only once that
            # reply is read. If this process exited before reading it, the round would be delivered a second time.
            self._session.exchange(connection, to_control(self._handle, IsClosed()))
        if not self._accepted:
            raise BrokenChannel("the caller is no longer waiting for the result")
        self._session.check_in(connection)
        self._session.handovers.discard(self)

    def fail(self, error: BaseException) -> None:
        """Pass an error to the coroutine, after the server has rolled the take back. Runs in the take's thread."""
        self._resolve(None, error)
        self._session.handovers.discard(self)

    def _resolve(self, result: Any, error: BaseException | None) -> None:
        if not try_to_resolve(self._loop, self._arrived, result, error):
            self._decided.set()

    def sync(self) -> bool:
        """Wait briefly until the server knows whether the coroutine accepted the result.

        Return False if the coroutine has not decided yet. A closed event loop counts as a rejection.
        """
        if self.job is None:
            return False
        if not self._decided.is_set:
            if not self._loop.is_closed():
                return False
            if not self.job.withdraw(_SYNC_SECONDS):
                self.reject()
        self.job.done.wait(_SYNC_SECONDS)
        # Return True even if the wait timed out. Otherwise every later `sync` could wait for this handover again.
        return True

    def accept(self) -> None:
        """Accept the result. Runs in the coroutine."""
        self._accepted = True
        self._decided.set()

    def reject(self) -> None:
        """Reject the result, whether or not it has arrived. Runs in the coroutine."""
        self._accepted = False
        self._decided.set()
