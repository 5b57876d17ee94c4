"""`ActorClient`, which forwards the calls of an accumulator object to the actors on a Ray cluster.

If an actor dies, accepted gradients can be lost. A later call in the process that sent them then raises an error.
"""

from __future__ import annotations

import concurrent.futures
import contextlib
import functools
import threading
import weakref
from collections.abc import Callable, Mapping, Sequence
from typing import Any, TypeVar, cast

import numpy as np
from numpy.typing import NDArray

from gradquorum.core.accumulator.control import (
    Begin,
    IsClosed,
    LastSequence,
    NumAccumulated,
    NumUndelivered,
    Operation,
    PublishedStep,
)
from gradquorum.core.errors import ClosedError, NoSuchNameError, UnavailableError
from gradquorum.core.inputs.specs import AccumulatorSpec, Options
from gradquorum.core.inputs.staleness import serialize_policy
from gradquorum.core.inputs.validation import CheckedGradient
from gradquorum.core.rounds.quorum import Quorum
from gradquorum.core.rounds.records import ApplyOptions, Finish, Merged, Start
from gradquorum.core.system.threads import Daemon
from gradquorum.core.values.receipts import ApplyReceipt
from gradquorum.tables.settings import Settings, TableSpec
from gradquorum.targets.interface import AbstractClient
from gradquorum.targets.ray._compat import is_in_io_thread
from gradquorum.targets.ray.client.apply import Sender
from gradquorum.targets.ray.client.pipeline import SubmittingClient
from gradquorum.targets.ray.client.reader import ShardReader
from gradquorum.targets.ray.client.session import NoSuchAccumulatorError, Session, drop, session_for, timeouts
from gradquorum.targets.ray.client.store import ShardStore, find_reader
from gradquorum.targets.ray.client.take import Taker
from gradquorum.targets.ray.client.unpickling import attach_unpickled
from gradquorum.targets.ray.cluster import connected_ray
from gradquorum.targets.ray.options import Target
from gradquorum.targets.ray.protocol.messages import Detached, Opened, Published
from gradquorum.targets.ray.protocol.sharding import owned

T = TypeVar("T")


def open_on_ray(target: Any, shared_name: str, spec: AccumulatorSpec | None, create: bool) -> Any:
    """Create an accumulator on a Ray cluster, or attach to the existing one with the same shared name.

    Args:
        target: a `gradquorum.ray.Target`, or "ray".
        shared_name: the accumulator's name.
        spec: the expected spec, or None to attach to an accumulator with any spec.
        create: whether to create the accumulator if it does not exist. This is False when a handle is unpickled.

    Raises:
        ClosedError: the accumulator does not exist, and `create` is False.
        InvalidArgumentError: the accumulator has a different spec, or differs in an option that `target` gives; or it
            does not exist and `spec` is None; or the `staleness` option is a user-defined function.
        UnavailableError: there is no cluster, or the actors are not ready within `start_timeout`.
        GradQuorumError: Ray is not installed, or the actors run another release of gradquorum.
    """
    if target == "ray":
        target = Target()
    if spec is not None:
        # `serialize_policy` raises for a user-defined function, which the coordinator may be unable to import.
        serialize_policy(spec.options.staleness)
    connected_ray()
    attach = functools.partial(_open, target, shared_name, spec, create)
    return attach() if create else attach_unpickled(attach, target, shared_name)


def _open(target: Target, shared_name: str, spec: AccumulatorSpec | None, create: bool) -> ActorClient:
    try:
        session, number, opened = session_for(shared_name, spec, target, create)
    except NoSuchAccumulatorError:
        if spec is None:
            raise NoSuchNameError(
                f"shared_name {shared_name!r}: no open accumulator has that name in this Ray namespace"
            ) from None
        raise ClosedError(
            f"the accumulator {shared_name!r} has been closed, or was never in this Ray namespace; make a new "
            "accumulator or group of that name to continue"
        ) from None
    return ActorClient(session, number, opened, target)


class ActorClient(AbstractClient):
    """One handle on an accumulator on a Ray cluster. A process's handles to it share one `Session`."""

    keeps_tables = True

    def __init__(self, session: Session, number: int, opened: Opened, target: Any) -> None:
        self._session = session
        self._number = number
        self._closed = False
        self.engine_name = opened.engine_name
        self.address = target
        self.shared_name = session.shared_name
        self.num_workers_found = opened.num_workers
        self.spec = spec = opened.spec
        self._sender = Sender(session, number, spec)
        self._taker = Taker(session, number, spec)
        weakref.finalize(self, drop, session, number).atexit = False

    def check_open(self) -> None:
        """Raise if the handle or its accumulator is closed, or the connection to Ray has ended."""
        if self._closed:
            raise ClosedError("this handle has been closed; make a new accumulator or group to continue")
        self._session.check()

    # apply_grad

    def apply(self, gradients: CheckedGradient, options: ApplyOptions) -> ApplyReceipt:
        self.check_open()
        return self._sender.apply(gradients, options)

    def apply_together(self, offers: Sequence[tuple[CheckedGradient, ApplyOptions]]) -> None:
        """Submit the gradients of several workers together. See `Sender.apply_together`."""
        self.check_open()
        self._sender.apply_together(offers)

    def new_pipeline(self, max_in_flight: int) -> SubmittingClient:
        """Return a proxy for this handle. The proxy's `apply` returns a future."""
        return SubmittingClient(self._sender, self._session, max_in_flight, self.control)

    # take_grad

    def take(self, num_required: Quorum, timeout: float | None, exact: bool, build: Callable[[Merged], T]) -> T:
        self.check_open()
        return self._taker.take(num_required, timeout, exact, build)

    async def take_async(
        self, num_required: int, timeout: float | None, exact: bool, build: Callable[[Merged], T]
    ) -> T:
        self.check_open()
        return await self._taker.take_async(num_required, timeout, exact, build)

    def submit_take(
        self, num_required: int, timeout: float | None, exact: bool, build: Callable[[Merged], T]
    ) -> concurrent.futures.Future[T]:
        self.check_open()
        return self._taker.submit_take(num_required, timeout, exact, build)

    def take_shards(self, num_required: int, timeout: float | None) -> tuple[list[Any], Detached]:
        """Take a round, but leave its result on the actors. See `Taker.take_shards`."""
        return self._taker.take_shards(num_required, timeout)

    def make_store(self, settings: Settings) -> ShardStore:
        return ShardStore(self, self._session, self._taker, self.spec, settings)

    def find_tables(self, tables: dict[str, TableSpec], options: Options) -> ShardReader | None:
        self.control(NumAccumulated())  # This raises if the accumulator is closed.
        return find_reader(self._session, self.spec, tables)

    # Everything else

    def control(self, operation: Operation[T]) -> T:
        self.check_open()
        if isinstance(operation, NumUndelivered):
            self._taker.reclaim()
        answer: Any = self._session.control(self._number, operation)
        match operation:
            case NumUndelivered():
                # An interrupted `take_grad` can leave its result in this process. Count those results too.
                answer += self._taker.num_kept
            case PublishedStep():
                self._report()
                answer = self._session.note(answer)
            case Begin():
                self._report()
                answer = self._session.note(answer), answer.position
            case LastSequence(worker):
                # The worker may have run in another process before, and sent gradients from there. Track those
                # gradients too, so that this process can raise an error if they are lost.
                self._session.in_flight.take_over(worker, answer, threading.get_ident())
                self._report(worker)
                answer = answer.sequence
        return cast(T, answer)

    def _report(self, worker: int | str | None = None) -> None:
        """Raise if gradients of `worker` were lost. By default, check each worker whose gradients this thread sent."""
        self._session.in_flight.report(self._session.reason, worker)

    def wait_published(self, step: int, timeout: float | None) -> int:
        return self.wait_to_begin(None, step, timeout)[0]

    def wait_to_begin(self, worker: int | str | None, step: int | None, timeout: float | None) -> Start:
        self.check_open()
        self._report()
        session, left = self._session, timeouts(timeout)
        method = session.coordinator.wait_published
        published: Published = session.retry(
            lambda seen: session.attempt(method, seen, self._number, step, next(left), worker),
            # After a reconnect, raise if gradients were lost. Without them, `step` may never be reached.
            lambda seen, cause: self._report(),
        )
        return session.note(published), published.position

    def join(self, worker: int | str) -> bool:
        self.check_open()
        is_elsewhere = self._session.ask(self._session.coordinator.join_worker, self._number, worker)
        self._session.join(worker)
        self._report(worker)
        return is_elsewhere

    def watch(self, worker: int | str, call: Any) -> None:
        """Mark a worker as running until the Ray task ends. `call` is the task's `ObjectRef`."""
        self.check_open()
        # Wrap the reference in a list, or Ray would wait for its result.
        self._session.ask(self._session.coordinator.watch_worker, self._number, worker, [call])

    def leave(self, worker: int | str, finish: Finish | None) -> None:
        if _moved_off_io_thread(lambda: self.leave(worker, finish)):
            return
        with contextlib.suppress(UnavailableError, ClosedError):  # Either error means that the worker already left.
            self._session.leave(worker, finish)

    def state(self) -> dict[str, NDArray[Any]]:
        self._taker.reclaim()
        self.check_open()
        state = self._session.ask(self._session.coordinator.state, self._number)
        return {name: owned(array, np.dtype(array.dtype.str)) for name, array in state.items()}

    def load_state(self, state: Mapping[str, Any]) -> None:
        self._taker.reclaim()
        self.check_open()
        self._session.ask(self._session.coordinator.load_state, self._number, state, once=True)

    def close(self, for_all: bool) -> int:
        from ray.exceptions import RayError

        if self._closed or _moved_off_io_thread(lambda: self.close(for_all)):
            return 0
        self._closed = True
        count = self._taker.discard_kept()
        if self._session.usable:
            with contextlib.suppress(UnavailableError, ClosedError, RayError):
                count += self._session.close(self._number, for_all=for_all)
        return count

    @property
    def closed(self) -> bool:
        if not self._closed and self._session.usable:
            try:
                self._closed = self._session.control(self._number, IsClosed())
            except ClosedError:
                self._closed = True
            except UnavailableError:
                pass  # The coordinator is unreachable, so assume that the handle is open.
        return self._closed or self._session.over


def _moved_off_io_thread(call: Callable[[], object]) -> bool:
    """If this is Ray's I/O thread, start `call` in a new thread and return True. Otherwise do nothing.

    A finalizer can run in the I/O thread. That thread delivers all replies, so it must never wait for one.
    """
    if not is_in_io_thread():
        return False
    Daemon(call, "finalizer").start()
    return True
