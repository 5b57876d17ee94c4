"""An accumulator that lives in this process and is shared by its threads.

Callers that pass the same `shared_name` get handles on the same accumulator.
"""

from __future__ import annotations

import concurrent.futures
import functools
import weakref
from collections.abc import Callable, Mapping
from typing import Any, TypeVar

from numpy.typing import NDArray

from gradquorum.core.accumulator.control import ExplainStall, Operation, Publish
from gradquorum.core.accumulator.core import AccumulatorCore
from gradquorum.core.errors import ClosedError, InvalidArgumentError, NoSuchNameError
from gradquorum.core.inputs.plain import PlainGradient
from gradquorum.core.inputs.specs import AccumulatorSpec
from gradquorum.core.inputs.validation import CheckedGradient
from gradquorum.core.rounds.pacing import wait_for
from gradquorum.core.rounds.quorum import Quorum
from gradquorum.core.rounds.records import ApplyOptions, Finish, Merged, Snapshot, Start
from gradquorum.core.rounds.stalls import expire
from gradquorum.core.rounds.state import AccumulatorState
from gradquorum.core.rounds.waiters import Handle, QueuedTake
from gradquorum.core.system.background import background
from gradquorum.core.system.clock import Deadline
from gradquorum.core.system.forks import at_fork
from gradquorum.core.system.locks import new_rlock
from gradquorum.core.values.receipts import ApplyReceipt
from gradquorum.targets.background_take import BackgroundTake, Withdrawn
from gradquorum.targets.futures import LongWait, TakeFuture, log_waiting, outcome_of, reclaim_abandoned, try_to_resolve
from gradquorum.targets.interface import AbstractClient

T = TypeVar("T")

_cores: weakref.WeakValueDictionary[str, AccumulatorCore] = weakref.WeakValueDictionary()
"""The accumulators that have a shared name. Guarded by `_cores_lock`."""
_cores_lock = new_rlock()
_num_forks = 0
"""The number of forks that led to this process. Each handle records it, to detect use in a forked child."""


def _after_fork() -> None:
    global _cores, _cores_lock, _num_forks
    _cores, _cores_lock = weakref.WeakValueDictionary(), new_rlock()
    _num_forks += 1


at_fork(after_in_child=_after_fork)


def open_local(spec: AccumulatorSpec, shared_name: str | None) -> LocalClient:
    """Create an accumulator in this process, or attach to the existing one with the same shared name.

    Raises:
        InvalidArgumentError: the existing accumulator has a different spec.
    """
    if shared_name is None:
        return _attach(AccumulatorCore(spec), None)
    with _cores_lock:
        core = _cores.get(shared_name)
        handle = None if core is None else core.state.open()
        if core is not None and handle is not None:
            try:
                core.spec.check_same(shared_name, spec)
            except InvalidArgumentError:
                core.state.close(handle)
                raise
            return _attach(core, handle)
        core = _cores[shared_name] = AccumulatorCore(spec)
        return _attach(core, None)


def attach_local(shared_name: str) -> tuple[LocalClient, AccumulatorSpec]:
    """Attach to an existing accumulator in this process, and return the handle and the spec.

    Raises:
        InvalidArgumentError: no accumulator has that shared name.
    """
    with _cores_lock:
        core = _cores.get(shared_name)
        handle = None if core is None else core.state.open()
        if core is None or handle is None:
            raise NoSuchNameError(
                f"shared_name {shared_name!r}: this process has no open accumulator with that name. "
                "If it is on a server, pass the server's address as target=, or call gradquorum.connect first"
            )
        return _attach(core, handle), core.spec


def _attach(core: AccumulatorCore, handle: Handle | None) -> LocalClient:
    """Wrap `handle` in a `LocalClient`. If `handle` is None, open a new one."""
    handle = handle or core.state.open()
    assert handle is not None
    return LocalClient(core, handle)


class LocalClient(AbstractClient):
    """One handle on an accumulator in this process."""

    holds_replies = False

    def __init__(self, core: AccumulatorCore, handle: Handle) -> None:
        self.core = core
        self._handle = handle
        self._num_forks_at_open = _num_forks
        self.engine_name = core.engine_name

    @property
    def _is_foreign(self) -> bool:
        """Whether this process is a forked child of the one that opened the handle."""
        return self._num_forks_at_open != _num_forks

    def _checked_core(self) -> AccumulatorCore:
        """Return the core. Raise `ClosedError` in a forked child of the process that opened the handle."""
        if self._num_forks_at_open != _num_forks:  # This is `_is_foreign`, inlined for speed.
            raise ClosedError(
                "this accumulator belongs to the parent process, and cannot be used in a forked child; to share an "
                "accumulator, create it with target=gradquorum.Server() before the fork"
            )
        return self.core

    @property
    def _state(self) -> AccumulatorState:
        return self._checked_core().state

    # Submitting gradients

    def apply(self, gradients: CheckedGradient, options: ApplyOptions) -> ApplyReceipt:
        return self._checked_core().apply(self._handle, gradients, options)

    def apply_plain(self, gradient: PlainGradient, options: ApplyOptions) -> ApplyReceipt | None:
        if self._num_forks_at_open != _num_forks:
            return None  # The caller falls back from this fast path to `apply`, which raises the error.
        return self.core.apply_plain(self._handle, gradient, options)

    # Takes. An interrupted take must not lose its gradients:
    # - On any exception, append the take to `state.abandoned`. The accumulator passes the gradients of those takes
    #   to the next take. The append is a single C call, so a second Ctrl-C cannot interrupt it.
    # - `state.deliver` completes a take, and makes the accumulator forget the gradients. So call no function between
    #   `deliver` and `return`, because Ctrl-C can interrupt a call.

    def take(self, num_required: Quorum, timeout: float | None, exact: bool, build: Callable[[Merged], T]) -> T:
        core, state = self.core, self.core.state
        # Forked children and pending `take_async` calls are rare. Test for them inline, because two extra function
        # calls would slow down small takes.
        if self._num_forks_at_open != _num_forks or core.coroutines:
            _roll_back_orphaned_takes(self._checked_core())
        take = QueuedTake(self._handle, num_required=num_required, exact=exact)
        try:
            state.enqueue(take)
            if take.round is None:
                _wait(state, take, Deadline(timeout))
                take.raise_error()
            assert take.round is not None
            result = build(core.merge(take.round))
            state.deliver(take)
            return result
        except BaseException:
            state.abandoned.append(take)
            reclaim_abandoned(state)
            raise

    def immediate_take(self, num_required: int) -> ImmediateTake:
        """Return a take that never waits. It has not begun yet."""
        core = self._checked_core()
        _roll_back_orphaned_takes(core)
        return ImmediateTake(core, QueuedTake(self._handle, num_required=num_required, exact=False))

    def submit_take(
        self, num_required: int, timeout: float | None, exact: bool, build: Callable[[Merged], T]
    ) -> concurrent.futures.Future[T]:
        state = self._state
        _roll_back_orphaned_takes(self.core)

        def finish(take: QueuedTake, result: T | None, error: BaseException | None) -> None:
            job.stop()
            future.withdraw = lambda: False  # Drop the old callback, which would keep the job and the take alive.
            # If `submit_take` was interrupted before it returned the future, nobody can receive the result.
            if error is None and future.wait_until_handed_out():
                state.deliver(take)
                take.round = None
                future.set_result(result)  # type: ignore[arg-type]
                return
            state.abandoned.append(take)
            reclaim_abandoned(state)
            if type(error) is Withdrawn:  # The future was canceled.
                future.end()
            elif error is not None:
                future.set_exception(error)

        job = BackgroundTake(self.core, build, finish)
        take = QueuedTake(
            self._handle, num_required=num_required, exact=exact, wake=functools.partial(background.jobs.put, job)
        )
        num_forks_at_open = self._num_forks_at_open
        # `future.cancel` calls this lambda. It does nothing in a forked child, where the take belongs to the parent and
        # the accumulator's lock may be held forever.
        future: TakeFuture[T] = TakeFuture(lambda: num_forks_at_open == _num_forks and job.withdraw(take))
        try:
            job.start(take, Deadline(timeout))
            future.is_handed_out = True
            return future
        except BaseException:
            future.is_handed_out = False
            state.abandoned.append(take)
            job.stop()
            reclaim_abandoned(state)
            raise

    async def take_async(
        self, num_required: int, timeout: float | None, exact: bool, build: Callable[[Merged], T]
    ) -> T:
        import asyncio

        state = self._state
        _roll_back_orphaned_takes(self.core)
        abandon = state.abandoned.append
        loop = asyncio.get_running_loop()
        merged: asyncio.Future[T] = loop.create_future()

        def finish(take: QueuedTake, result: T | None, error: BaseException | None) -> None:
            if not try_to_resolve(loop, merged, result, error):
                abandon(take)
                reclaim_abandoned(state)

        job = BackgroundTake(self.core, build, finish, is_orphan=loop.is_closed)
        take = QueuedTake(
            self._handle, num_required=num_required, exact=exact, wake=functools.partial(background.jobs.put, job)
        )
        try:
            self.core.coroutines.add(job)
            job.start(take, Deadline(timeout))
            result = await outcome_of(merged)
            job.stop()
            state.deliver(take)
            take.round = None
            return result
        except BaseException:
            if not self._is_foreign:  # In a forked child, the take belongs to the parent.
                abandon(take)
                job.stop()
                reclaim_abandoned(state)
            raise

    # Everything else

    def control(self, operation: Operation[T]) -> T:
        core = self._checked_core()
        _roll_back_orphaned_takes(core)
        if core.devices and type(operation) is Publish:
            core.wait_for_devices()
        return operation.run(core.state, self._handle)

    def wait_published(self, step: int, timeout: float | None) -> int:
        return self._state.publication.wait(self._handle, step, Deadline(timeout))

    def wait_to_begin(self, worker: int | str, step: int | None, timeout: float | None) -> Start:
        state, deadline = self._checked_core().state, Deadline(timeout)
        wait = wait_for(state, worker, step, deadline)
        state.publication.wait(self._handle, wait.step, deadline, wait.seconds_left)
        return wait.start

    def join(self, worker: int | str) -> bool:
        self._state.join(self._handle, worker)
        return False  # True would mean that the same worker has also joined from another process.

    def leave(self, worker: int | str, finish: Finish | None) -> None:
        if not self._is_foreign:
            self._state.leave(worker, finish=finish)

    def state(self) -> dict[str, NDArray[Any]]:
        core = self._checked_core()
        _roll_back_orphaned_takes(core)
        return core.state_dict(self._handle)

    def load_state(self, state: Mapping[str, Any]) -> None:
        core = self._checked_core()
        _roll_back_orphaned_takes(core)
        core.load_state(self._handle, state)

    def decode_state(self, state: Mapping[str, Any]) -> Snapshot:
        """Validate a state for `overwrite_state`. Nothing changes."""
        return self._checked_core().decode_state(state)

    def overwrite_state(self, snapshot: Snapshot) -> None:
        """Load a state in place of any gradients. `load_state` may replace it until another gradient arrives."""
        _roll_back_orphaned_takes(self._checked_core())
        self._state.restore(self._handle, snapshot, None, overwrite=True)

    def close(self, for_all: bool) -> int:
        if self._is_foreign and not for_all:
            return 0
        return self._state.close(self._handle, for_all=for_all)

    @property
    def closed(self) -> bool:
        return self._handle.closed


class ImmediateTake:
    """A take that never waits, for a caller that learns only later whether the result has arrived.

    After `begin`, the caller must call `deliver` or `abandon`, from any thread. That includes a `begin` that raised.
    """

    def __init__(self, core: AccumulatorCore, take: QueuedTake) -> None:
        self._core = core
        self._take = take

    def begin(self) -> Merged | None:
        """Merge the round in this thread. Return None if an ordinary take would wait, or fail for lack of a round."""
        self._core.state.enqueue_if_ready(self._take)
        detached = self._take.round
        return None if detached is None else self._core.merge(detached)

    def deliver(self) -> None:
        """Make the accumulator forget the round."""
        self._core.state.deliver(self._take)
        self._take.round = None

    def abandon(self) -> None:
        """Keep the round, if there is one, for the next take. Repeating this call is harmless."""
        self._core.state.abandoned.append(self._take)
        reclaim_abandoned(self._core.state)


def _wait(state: AccumulatorState, take: QueuedTake, deadline: Deadline) -> None:
    """Wait until the take has its gradients or an error. The take expires at the deadline."""
    if take.decided:
        return
    if deadline.timeout != 0:
        state.check_may_wait()
    wait = LongWait()
    while not take.wait(take.seconds_to_wait(deadline.left(wait.log_after))):
        if deadline.passed:
            expire(state, take)  # This is a no-op if the take already has an outcome.
        elif wait.is_due():
            log_waiting(lambda: ExplainStall().run(state, take.handle), take.num_required, wait)
        else:
            state.serve()


def _roll_back_orphaned_takes(core: AccumulatorCore) -> None:
    """Abandon the `take_async` calls whose event loop has closed, and keep their gradients for the next take."""
    for job in tuple(core.coroutines):
        take = job.take  # Read it once, because another thread may be reclaiming the same job.
        if take is not None and job.is_orphan():
            core.state.abandoned.append(take)
            job.stop()
            reclaim_abandoned(core.state)
