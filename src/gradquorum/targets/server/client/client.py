"""A client's handle on an accumulator that is stored in a server process on this machine."""

from __future__ import annotations

import concurrent.futures
import contextlib
import functools
import logging
import threading
import weakref
from collections.abc import Callable, Mapping
from typing import Any, TypeVar

from numpy.typing import NDArray

from gradquorum.core.accumulator.control import ExplainStall, IsClosed, NumUndelivered, Operation
from gradquorum.core.errors import ClosedError, GradQuorumError, UnavailableError
from gradquorum.core.inputs.plain import PlainGradient
from gradquorum.core.inputs.specs import AccumulatorSpec, SparseSpec
from gradquorum.core.inputs.validation import CheckedGradient
from gradquorum.core.rounds.quorum import Quorum
from gradquorum.core.rounds.records import ApplyOptions, Finish, Merged, Start
from gradquorum.core.system.background import background
from gradquorum.core.system.memfd import map_private
from gradquorum.core.values.receipts import ApplyReceipt
from gradquorum.core.values.text import from_text, from_worker, to_text, to_worker
from gradquorum.targets.channel import BrokenChannel
from gradquorum.targets.futures import LongWait, TakeFuture, log_waiting, outcome_of
from gradquorum.targets.interface import AbstractClient
from gradquorum.targets.server.client.apply import Sender
from gradquorum.targets.server.client.connection import Connection
from gradquorum.targets.server.client.session import Session, session_of
from gradquorum.targets.server.client.state import receive_state, send_state
from gradquorum.targets.server.client.take import Handover, ThreadedTake
from gradquorum.targets.server.protocol import messages as m
from gradquorum.targets.server.protocol.codec import encode, from_spec, to_error, to_spec
from gradquorum.targets.server.protocol.control import from_result, to_control
from gradquorum.targets.server.protocol.layout import arrays_of
from gradquorum.targets.server.protocol.memory import as_bytes
from gradquorum.targets.server.protocol.reentrancy import is_inside, log_discarded

T = TypeVar("T")

_logger = logging.getLogger("gradquorum")
_CANCEL_SECONDS = 1.0
"""How long a canceled coroutine waits for confirmation that its take has ended."""


def open_remote(address: str, shared_name: str, spec: AccumulatorSpec | None, create: bool) -> ServerClient:
    """Create an accumulator on a server, or attach to the existing one with the same shared name.

    Args:
        address: the server's address.
        shared_name: the accumulator's name.
        spec: the expected spec, or None to attach to an accumulator with any spec.
        create: whether to create the accumulator if it does not exist.

    Raises:
        ClosedError: the accumulator does not exist, and `create` is False.
        UnavailableError: there is no server.
        InvalidArgumentError: the accumulator has a different spec, or it does not exist and `spec` is None.
    """
    session = session_of(address)
    message = m.Open(to_text(shared_name), None if spec is None else to_spec(spec), create)

    def begin(connection: Connection) -> Any:
        reply = session.exchange(connection, message)
        if type(reply) is m.Failure:
            return reply
        client = ServerClient(session, shared_name, reply, spec or from_spec(reply.spec))
        # If this connection ended before another request, the server would assume that its reply was lost, and would
        # close the new handle. So send a request that does nothing.
        connection.channel.send(encode(m.Release(())))
        return client

    client: ServerClient = session.with_connection(begin)
    return client


class ServerClient(AbstractClient):
    """One handle on an accumulator in a server. `AbstractClient` documents the public methods."""

    is_inheritable = True  # A forked child can open its own handle on the same accumulator.

    def __init__(self, session: Session, shared_name: str, opened: m.Opened, spec: AccumulatorSpec) -> None:
        self._session = session
        self._handle = handle = opened.handle
        self._closed = False
        self.engine_name = from_text(opened.engine_name)
        self.address = session.path
        self.shared_name = shared_name
        self.num_workers_found = opened.num_workers
        self.spec = spec
        self._members = tuple(spec.members.values())
        self._sender = Sender(session, handle, spec)
        weakref.finalize(self, session.drop, handle).atexit = False

    def _check_open(self) -> None:
        self._session.check()
        if self._closed:
            raise ClosedError("this handle has been closed; make a new accumulator or group to continue")

    # Submitting gradients

    def apply(self, gradients: CheckedGradient, options: ApplyOptions) -> ApplyReceipt:
        return self._sender.apply(gradients, options)  # If the handle is closed, the server reports the error.

    def apply_plain(self, gradient: PlainGradient, options: ApplyOptions) -> ApplyReceipt | None:
        return self._sender.apply_plain(gradient, options)  # This fast path returns None if `apply` is needed.

    # Takes. With `exact`, a take uses only `num_required` gradients, even if more have arrived. `build` converts their
    # mean or sum to the caller's result.
    #
    # So that no round is lost, `take` acknowledges the result, and the server confirms the acknowledgment. The server
    # gives the same round to the next take if:
    # * this process dies before it has read the confirmation, or
    # * an exception such as Ctrl-C interrupts `take`. `Session.give_up` then retracts any acknowledgment.

    def take(self, num_required: Quorum, timeout: float | None, exact: bool, build: Callable[[Merged], T]) -> T:
        self._check_open()
        self._sync_handovers()
        session = self._session
        connection = session.check_out()
        number = connection.begin_take()
        try:
            session.send(connection, m.Take(self._handle, number, num_required, timeout, exact, announce=False))
            reply = self._receive(connection, num_required)
            if type(reply) is m.Taken:
                result = build(self._merged(connection, reply))
                self._acknowledge(connection)
                return result
        except BaseException:
            session.give_up(connection)
            raise
        session.check_in(connection)
        raise to_error(reply)

    def _receive(
        self, connection: Connection, num_required: Quorum, on_progress: Callable[[type], None] | None = None
    ) -> Any:
        """Return the reply to a take."""

        def log(wait: LongWait) -> None:
            log_waiting(lambda: self.control(ExplainStall()), num_required, wait)

        try:
            return self._session.receive(connection, log, on_progress)
        except BrokenChannel as error:
            self._session.fail(error)

    def _acknowledge(self, connection: Connection) -> None:
        """Acknowledge the round. If that fails, the server may keep the round for the next take."""
        try:
            # `final` promises that the acknowledgment will not be retracted. The main thread cannot promise that,
            # because Ctrl-C may still interrupt it.
            final = threading.current_thread() is not threading.main_thread()
            self._session.exchange(connection, m.Acknowledge(reply=True, final=final))
        except UnavailableError as error:
            connection.channel.close()
            _logger.warning(
                "could not acknowledge the merged gradients, so the server may deliver them again: %s", error
            )
        else:
            self._session.check_in(connection)

    def _merged(self, connection: Connection, taken: m.Taken) -> Merged:
        """Decode a `Taken` reply. The arrays are views of the memory in which they arrived."""
        memory: Any = taken.inline
        if memory is None:
            try:
                memory = connection.channel.receive_descriptor(lambda file: map_private(file, taken.num_bytes))
            except BrokenChannel as error:
                self._session.fail(error)
        arrays = iter(arrays_of(as_bytes(memory), self._members, taken.parts, counts=True))
        members = [
            (next(arrays), next(arrays), next(arrays)) if isinstance(member, SparseSpec) else next(arrays)
            for member in self._members
        ]
        workers = tuple(from_worker(worker) for worker in taken.workers)
        positions = {from_worker(worker): position for worker, position in taken.positions} if taken.positions else None
        totals = taken.weight, taken.metrics, positions, taken.batches
        return Merged(members, taken.num_gradients, taken.step, workers, taken.left_out, *totals)

    def submit_take(
        self, num_required: int, timeout: float | None, exact: bool, build: Callable[[Merged], T]
    ) -> concurrent.futures.Future[T]:
        def on_result(connection: Connection, result: T) -> None:
            if not future.wait_until_handed_out():
                raise BrokenChannel("the caller is no longer waiting for the result")
            self._acknowledge(connection)
            future.set_result(result)

        def on_error(error: BaseException) -> None:
            future.set_exception(error)

        job = self._new_threaded_take(num_required, timeout, exact, build, on_result, on_error, lambda: future.end())
        future: TakeFuture[T] = TakeFuture(job.withdraw)
        try:
            job.start()
            future.is_handed_out = True
            return future
        except BaseException:
            future.is_handed_out = False
            if not job.withdraw(_CANCEL_SECONDS):
                job.done.wait(_CANCEL_SECONDS)  # The take has a round, which its thread now gives back.
            raise

    async def take_async(
        self, num_required: int, timeout: float | None, exact: bool, build: Callable[[Merged], T]
    ) -> T:
        import asyncio

        loop = asyncio.get_running_loop()
        arrived: asyncio.Future[tuple[Connection, T]] = loop.create_future()
        # The take waits in another thread. `handover` passes the result from that thread to this coroutine.
        handover: Handover[T] = Handover(self._session, self._handle, loop, arrived)
        job = self._new_threaded_take(
            num_required, timeout, exact, build, handover.offer, handover.fail, is_orphan=loop.is_closed
        )
        handover.job = job
        self._session.handovers.add(handover)
        try:
            job.start()
            connection, result = await outcome_of(arrived)
            self._session.send(connection, m.Acknowledge(reply=False, final=False))
            handover.accept()
            return result
        except BaseException:
            if job.withdraw(_CANCEL_SECONDS) or job.done.is_set:
                self._session.handovers.discard(handover)
            else:
                handover.reject()
            raise

    def _new_threaded_take(
        self,
        num_required: int,
        timeout: float | None,
        exact: bool,
        build: Callable[[Merged], T],
        on_result: Callable[[Connection, T], None],
        on_error: Callable[[BaseException], None],
        on_withdrawn: Callable[[], None] = lambda: None,
        is_orphan: Callable[[], bool] = lambda: False,
    ) -> ThreadedTake:
        """Return a `ThreadedTake` that has not been started.

        The take runs in a separate thread, which calls one of the three `on_` callbacks. `on_result` must release the
        connection with `Session.check_in`. `is_orphan` returns True if the caller is gone, which cancels the take.
        """

        def on_reply(connection: Connection, reply: Any) -> None:
            if type(reply) is m.Taken:
                on_result(connection, build(self._merged(connection, reply)))
            else:
                self._session.check_in(connection)
                on_error(to_error(reply))

        def queue() -> Connection:
            # This is no `functools.partial`, because Ctrl-C could then arrive before the caller has the connection.
            return self._queue(num_required, timeout, exact)

        wait = functools.partial(self._receive, num_required=num_required)
        return ThreadedTake(self._session, queue, wait, on_reply, on_error, on_withdrawn, is_orphan)

    def _queue(self, num_required: int, timeout: float | None, exact: bool) -> Connection:
        """Queue a take on the server without waiting for the round. Return the connection that will get the reply."""
        self._check_open()
        self._sync_handovers()
        session = self._session
        connection = session.check_out(for_other_thread=True)
        number = connection.begin_take()
        try:
            message = m.Take(self._handle, number, num_required, timeout, exact, announce=True)
            reply = session.exchange(connection, message)
            if type(reply) is not m.Failure:
                return connection
        except BaseException:
            session.give_up(connection)
            raise
        session.check_in(connection)
        raise to_error(reply)

    def _sync_handovers(self) -> None:
        """Wait until the server knows which results the callers of `take_async` have accepted or rejected."""
        for handover in tuple(self._session.handovers):
            if handover.sync():
                self._session.handovers.discard(handover)

    # Everything else

    def control(self, operation: Operation[T]) -> T:
        if isinstance(operation, NumUndelivered):
            self._sync_handovers()
        reply = self._session.call(to_control(self._handle, operation), outcome_known=not operation.mutates)
        return from_result(operation, reply)

    def _call_for_int(self, message: Any) -> int:
        number: int = self._session.call(message).value
        return number

    def wait_published(self, step: int, timeout: float | None) -> int:
        return self._call_for_int(m.WaitPublished(self._handle, step, timeout, None))

    def wait_to_begin(self, worker: int | str, step: int | None, timeout: float | None) -> Start:
        published, position = self._session.call(m.WaitPublished(self._handle, step, timeout, to_worker(worker))).value
        return published, position

    def join(self, worker: int | str) -> bool:
        return bool(self._call_for_int(m.Join(self._handle, to_worker(worker))))

    def leave(self, worker: int | str, finish: Finish | None) -> None:
        # If the server runs in this process, our caller may be a finalizer that interrupted the server's code. Waiting
        # for a reply could then deadlock.
        if is_inside(self._session.path):
            background.jobs.put(functools.partial(self.leave, worker, finish))
            return
        with contextlib.suppress(UnavailableError, ClosedError):  # After these errors, the worker counts as gone.
            self._call_for_int(m.Leave(self._handle, to_worker(worker), finish))

    def state(self) -> dict[str, NDArray[Any]]:
        self._check_open()
        self._sync_handovers()
        return receive_state(self._session, self._handle)

    def load_state(self, state: Mapping[str, Any]) -> None:
        self._check_open()
        self._sync_handovers()
        send_state(self._session, self._handle, self._sender, state)

    def close(self, for_all: bool) -> int:
        if self._closed:
            return 0
        if self._session.ended:
            self._closed = True
            return 0
        # If the server runs in this process, our caller may be a finalizer that interrupted the server's code. Waiting
        # for a reply could then deadlock.
        if is_inside(self._session.path):
            background.jobs.put(lambda: log_discarded(self._request_close(for_all)))
            self._closed = True
            return 0
        count = self._request_close(for_all)
        self._closed = True
        return count

    def _request_close(self, for_all: bool) -> int:
        self._sync_handovers()
        with contextlib.suppress(UnavailableError, ClosedError):  # After these errors, nothing is left to close.
            return self._call_for_int(m.Close(self._handle, for_all))
        return 0

    @property
    def closed(self) -> bool:
        if not self._closed and not self._session.ended:
            try:
                self._closed = self.control(IsClosed())
            except ClosedError:  # A server that is shutting down has already forgotten the handle.
                self._closed = True
            except GradQuorumError:
                pass  # The server is unreachable, so assume that the handle is open.
        return self._closed or self._session.was_closed
