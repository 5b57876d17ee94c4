"""`SyncReplicas`: waits for N of M workers; a chief takes, updates and publishes."""

from __future__ import annotations

import functools
import logging
import os
import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from traceback import format_exception
from typing import Any, Self

from gradquorum.api.base import AbstractAccumulator
from gradquorum.api.internal import close_training, take_with_step, target_of
from gradquorum.api.parameters import Parameters
from gradquorum.api.turns import turn
from gradquorum.core.errors import (
    CancelledError,
    ClosedError,
    DeadlineExceededError,
    InvalidArgumentError,
    ParametersClosedError,
    UnavailableError,
)
from gradquorum.core.host.control import GetRecording, NumAccepted
from gradquorum.core.inputs.arguments import check_count, check_timeout
from gradquorum.core.inputs.arrays import as_integer
from gradquorum.core.rounds.stats import heard_since_publication
from gradquorum.core.system.clock import Deadline, monotonic
from gradquorum.core.system.locks import new_lock, try_acquire
from gradquorum.targets.futures import LongWait
from gradquorum.training.assigns import Assigns
from gradquorum.training.requirement import check_membership, check_requirement
from gradquorum.training.updates import AbstractUpdate, make_update
from gradquorum.training.worker import ReplicaWorker

_POLL_SECONDS = 0.1
"""Interval at which a waiting chief rechecks the live workers and their failures."""

_CHECK_BACKUPS_SECONDS = 1.0

_logger = logging.getLogger("gradquorum")


class _Closed(Exception):
    """The training was closed during a call of the chief. It ends `run` normally."""


@contextmanager
def _until_closed() -> Iterator[None]:
    try:
        yield
    except (CancelledError, ClosedError):
        raise _Closed from None


class SyncReplicas:
    """Trains with M workers but waits for only N of them: the rest are backups, whose late gradients are dropped.

    In each round the chief, `run`, waits for the required gradients, updates the parameters, and publishes the next
    step. Each worker, `worker`, waits for parameters, computes a gradient, and applies it. A worker that is late for a
    round goes straight on to the next one. One that leaves, normally or by an exception, is no longer waited for. No
    order of events leaves a worker without a next step.

    The same code serves threads and processes. With a group on a server or on Ray it can be pickled; in the other
    process it has `worker`, but not `run`. A process that got the group by `attach` makes its own with ``update=None``.
    Call `worker` in the worker's own process, and with each number in one process at a time: else many gradients are
    dropped, and the second process logs a warning.

    To change the quorum while the workers go on, `run` another `SyncReplicas` on the same group, without a ``with``
    block, which would close the group.

    Args:
        group: an `AccumulatorGroup` or an accumulator, made with ``expected_workers=num_workers`` and the same
            `max_per_worker`, so that the round itself knows which workers are still to come, wherever it lives.
        num_required: how many gradients a round waits for: a number N; ``"all"``, one from every worker that is there
            or has not joined yet; or ``"all-b"``, b fewer than that, but at least 1. The last two adapt within 0.1 s
            when workers leave and come back.
        num_workers: M. Workers are numbered from 0 to M - 1.
        update: what to do with a merged gradient:

            * `Parameters` of this group. Each round is one call of their `update`.
            * a function ``update(gradient)`` or ``update(gradient, step)``. The gradient is what a take of `group`
              returns. A second argument that is required or named ``step`` gets the step of the parameters on which it
              was computed.
            * a torch optimizer, or a list of them. Each member's gradient becomes the ``.grad`` of the parameter with
              its name, a coalesced sparse tensor or a dense one; then come ``step()`` and ``zero_grad()``. Make it with
              ``model.named_parameters()``; those of `gradquorum.torch.optim` are the fastest. A parameter that all
              workers left out, or that is frozen in the chief's model, is not stepped; freeze it in the workers as
              well, to save work. Store complex embeddings as real pairs (`torch.view_as_complex`): PyTorch's `Adagrad`
              steps wrongly by sparse complex gradients.
            * an optax transformation, with `params`. It gets dense gradients, because optax works on dense trees, so
              the cost of a step grows with the size of the table, which is logged once from 16 MiB on. Members that
              were left out get zeros, so momentum and weight decay still move them. NumPy arrays and shared tables in
              `params` are changed in place; others are replaced in `SyncReplicas.params`, all at once.
            * None, in a process that only has workers.
        max_per_worker: most gradients of one worker that count in a round.
        params: the parameters by member, or the one array for an accumulator. Required for optax; for torch it replaces
            the lookup by name, for an optimizer that was made without names.

    Raises:
        InvalidArgumentError: an argument is invalid or does not fit the group. Nothing has changed.

    Threads:
        `run` may be called by one thread at a time, `worker` and `close` by any. No thread is started.

    Example:
        >>> import threading
        >>> import numpy as np
        >>> import gradquorum as gq
        >>> table = np.ones((4, 1), np.float32)
        >>> def update(gradient):
        ...     table[gradient.indices] -= 0.5 * gradient.values
        >>> def work(sync, index):
        ...     with sync.worker(index) as worker:
        ...         for step in worker:  # waits for parameters; ends when the training is closed
        ...             worker.apply(([index], table[[index]]))
        >>> acc = gq.SparseConditionalAccumulator("float32", (4, 1), expected_workers=3, max_per_worker=1)
        >>> with gq.SyncReplicas(acc, "all", num_workers=3, update=update) as sync:
        ...     threads = [threading.Thread(target=work, args=(sync, index)) for index in range(3)]
        ...     for thread in threads:
        ...         thread.start()
        ...     sync.run(2, timeout=60)
        2
        >>> for thread in threads:
        ...     thread.join()
        >>> table.ravel()
        array([0.25, 0.25, 0.25, 1.  ], dtype=float32)

    Source:
        `tf.compat.v1.train.SyncReplicasOptimizer` (``replicas_to_aggregate`` = N, ``total_num_replicas`` = M) and Chen
        et al., "Revisiting Distributed Synchronous SGD", 2016. There tables move one by one, a worker may use another's
        token and count several times, and a retry counts twice. `docs/from-tensorflow.md` compares them point by point.
    """

    def __init__(
        self,
        group: AbstractAccumulator[Any],
        num_required: int | str,
        *,
        num_workers: int,
        update: Any,
        max_per_worker: int = 1,
        params: Any = None,
    ) -> None:
        if not isinstance(group, AbstractAccumulator):
            raise InvalidArgumentError(f"group: expected an AccumulatorGroup or an accumulator, got {group!r}")
        self._num_workers = check_count("num_workers", num_workers)
        self._max_per_worker = check_count("max_per_worker", max_per_worker)
        self._declared = num_required
        self._requirement = check_requirement(num_required, self._num_workers, self._max_per_worker)
        check_membership(group, self._num_workers, self._max_per_worker)
        self._group: AbstractAccumulator[Any] = group
        self._update = None if update is None else make_update(group, update, params)
        self._assigns = Assigns.of(self._update) if isinstance(self._update, Parameters) else None
        self._process = os.getpid()
        self._running = new_lock()
        self._failures: list[tuple[int, Exception]] = []
        """Failures of workers in this process, oldest first. Appended to by any thread."""
        self._has_backups = False
        self._backups_checked_at = 0.0
        """Monotonic time of the last check for backup workers. Guarded by _running, like `_has_backups`."""
        self._taken: tuple[Any, int] | None = None
        """A merged round and its step until `update` is given it: after Ctrl-C the next `run` begins with it.

        Guarded by _running.
        """
        num_found = 0 if self._update is None or self._has_shards else target_of(group).num_workers_found
        if num_found:
            _logger.warning(
                "%d workers were here before this chief's group was opened. If they are those of a chief that was "
                "killed, they train on its parameters: end its round by attach(shared_name, "
                "target).close(for_all=True), and begin anew",
                num_found,
            )

    # Workers

    def worker(self, worker: int) -> ReplicaWorker:
        """Return a handle for one worker, which is waited for from now on.

        Use it in a ``with`` block: `for step in worker:` compute a gradient and call `worker.apply(gradient)`.

        Args:
            worker: 0 to `num_workers` - 1. A worker that left or died comes back with the same number.

        Raises:
            InvalidArgumentError: there is no worker with that number.
            ClosedError: the training is closed.
        """
        number = as_integer("worker", worker)
        if not 0 <= number < self._num_workers:
            raise InvalidArgumentError(f"worker: expected 0 to {self._num_workers - 1}, got {number}")
        if self._assigns is not None:
            self._assigns.threads[number] = threading.get_ident()
        return ReplicaWorker(
            self._group, number, self._max_per_worker, self._on_failure, self._before_step, self._on_leave
        )

    def _before_step(self, worker: int, timeout: float | None) -> None:
        """Let a chief that is also a worker drop the older gradients before it adds a new one."""
        if self._assigns is not None and self._is_chief:
            thread = self._assigns.threads[worker] = threading.get_ident()
            if thread == self._assigns.chief:
                self._drop_before_assign(timeout)

    def _on_leave(self, worker: int) -> None:
        if self._assigns is not None:
            self._assigns.threads[worker] = None

    def _on_failure(self, worker: int, error: Exception) -> None:
        if self._is_chief:
            self._failures.append((worker, error))
        else:  # no `run` raises it, and what started this process may keep it until somebody asks
            _logger.error("worker %d of SyncReplicas has failed\n%s", worker, "".join(format_exception(error)))

    # The chief

    @property
    def _is_chief(self) -> bool:
        """Whether `update` was given in this process. A forked child only has workers, like one that unpickled this."""
        return self._update is not None and self._process == os.getpid()

    @property
    def _has_shards(self) -> bool:
        """Whether the parameters are on Ray, where they outlive a chief, and their coordinator publishes the steps."""
        return isinstance(self._update, Parameters) and target_of(self._group).keeps_tables

    def run(self, rounds: int | None, *, timeout: float | None = None) -> int:
        """Run rounds: wait for the required gradients, update the parameters, publish the next step.

        First it publishes the current step, if necessary: the parameters as they are now belong to it. So workers
        continue from there if the step was lowered or an older state loaded since the last run. The training stays
        open: workers wait for the next `run` until `close` or the end of the ``with`` block.

        If `Parameters.assign` was called since the last run, it first waits for the gradients that are being computed,
        and drops them with the open round; the workers compute new ones. Backups get 10 seconds more than the others.

        Args:
            rounds: number of rounds; None to continue until the remaining workers cannot complete another one. Then it
                keeps what is accumulated, and logs at INFO who has left.
            timeout: seconds to wait for each round, 0 or more; None for no limit. After 60 seconds, and then every 10
                minutes, it logs which workers are missing.

        Returns:
            The number of rounds completed: fewer than `rounds` only if the training was closed meanwhile.

        Raises:
            DeadlineExceededError: the required gradients did not arrive in time. The error says who has not been heard
                from, `have`, `need`, and how many gradients came too late. Nothing has changed, and `run` can be called
                again.
            UnavailableError: all workers have joined, those that remain cannot provide them, and the error says who has
                left; or the server is gone. With ``rounds=None`` only the latter. Nothing has changed.
            Exception: a worker in this process failed with it; it is raised after the current round or within a tenth
                of a second, with a note that names the worker. (A worker that ends by `SystemExit` or
                `KeyboardInterrupt` has left, not failed.) Or `update` raised it: then its round is used up, and the
                next step has not been published, so workers wait.
            InvalidArgumentError: an argument is invalid, another `run` is active, or there is no `update`.
            ClosedError: the training is closed.

        Threads:
            Blocks. Ctrl-C interrupts it; a round that `update` has not been given by then is kept for the next `run`.
        """
        if self._update is None or not self._is_chief:
            raise InvalidArgumentError("run: expected to be called where update= was given: the chief's process")
        if rounds is not None:
            rounds = check_count("rounds", rounds, 0, or_none=True)
        timeout = check_timeout(timeout)
        if self.closed:
            raise ClosedError("the training has been closed; make a new group and a new SyncReplicas")
        [acquired] = try_acquire(self._running)
        if not acquired:
            raise InvalidArgumentError("run: expected one at a time, and another one is at work")
        try:
            return self._run(self._update, rounds, timeout)
        finally:
            self._running.release()

    def _run(self, update: AbstractUpdate | Parameters, rounds: int | None, timeout: float | None) -> int:
        made, turn.token = 0, None  # this thread may be a worker, too
        self._forget_outdated()
        if not self._has_shards:
            self._publish_current()
        take = functools.partial(self._take_for, update)
        try:
            with _until_closed():
                self._drop_before_assign(timeout)
            while rounds is None or made < rounds:
                if self._taken is None:
                    if rounds is not None:
                        with _until_closed():
                            self._check_backups()
                    try:
                        self._wait(take, timeout)
                    except UnavailableError as error:
                        if rounds is not None or error.live is None:  # the latter: the server is gone
                            raise
                        _logger.info("run: ended after %d rounds: %s", made, error)
                        break
                if isinstance(update, Parameters):
                    made += 1
                    continue
                assert self._taken is not None
                gradient, step = self._taken
                self._taken = None  # a round is never given to `update` twice
                update(gradient, step)
                made += 1
                del gradient  # so that the next round can reuse its memory
                with _until_closed():
                    self._group.publish(step + 1)
        except _Closed:
            pass
        self._raise_failure()
        return made

    def _take_for(self, update: AbstractUpdate | Parameters, num_required: int, timeout: float) -> None:
        """Take a round. `Parameters` apply it and publish the step in the same call; for others `_taken` keeps it."""
        if isinstance(update, Parameters):
            try:
                update.update(num_required, timeout=timeout)
            except ParametersClosedError:
                if self._group.closed:
                    raise
                raise InvalidArgumentError(
                    "run: expected open Parameters as update, got closed ones; close them after the training"
                ) from None
        else:
            self._taken = take_with_step(self._group, num_required, timeout)

    def _drop_before_assign(self, timeout: float | None) -> None:
        if self._assigns is not None and isinstance(self._update, Parameters):
            self._assigns.chief = threading.get_ident()
            self._assigns.drop_older(self._update, self._group, self._requirement, self._max_per_worker, timeout)

    def _forget_outdated(self) -> None:
        """Drop the round kept by an interrupted `run` if the step was set since: it belongs to other parameters."""
        if self._taken is not None and self._taken[1] + 1 != self._group.global_step:
            _logger.warning("run: dropped a round of step %d, taken before the step was set", self._taken[1])
            self._taken = None

    def _publish_current(self) -> None:
        """Publish the step of the parameters as they are, unless a round is still to be applied to them."""
        step = self._group.global_step
        if self._group.published_step != step and not self._group.num_undelivered and self._taken is None:
            self._group.publish(step)

    def _wait(self, take: Callable[[int, float], None], timeout: float | None) -> None:
        """Call `take` until it gets a round, adapting the quorum to the live workers."""
        deadline, wait = Deadline(timeout), LongWait()
        while True:
            self._raise_failure()
            try:
                with _until_closed():
                    self._requirement.take(self._group, take, deadline.left(_POLL_SECONDS))
                return
            except DeadlineExceededError as error:
                if deadline.passed:
                    raise self._deadline_error(error, f"after {timeout} s") from None
                if wait.is_due():
                    _logger.warning("%s", self._deadline_error(error, f"for {wait.seconds:.0f} s now"))
            except UnavailableError:
                self._raise_failure()  # a worker's exception says more than its absence
                raise

    def _check_backups(self) -> None:
        """Warn when the last backup worker is gone. Checks at most once a second."""
        need, now = self._requirement.fixed, monotonic()
        if need is None or now - self._backups_checked_at < _CHECK_BACKUPS_SECONDS:
            return
        self._backups_checked_at, had_backups = now, self._has_backups
        live = self._group.num_workers
        self._has_backups = live * self._max_per_worker > need
        if had_backups and not self._has_backups:
            _logger.warning(
                "run: %d of %d workers are left, and each round needs %d gradients: one more loss ends the training",
                live,
                self._num_workers,
                need,
            )

    def _deadline_error(self, error: DeadlineExceededError, how_long: str) -> DeadlineExceededError:
        """Return a timeout error that names the missing workers."""
        with _until_closed():
            target = target_of(self._group)
            heard = heard_since_publication(target.control(GetRecording()))
            silent = [worker for worker in range(self._num_workers) if worker not in heard]
            missing = tuple(worker for worker in silent if not target.control(NumAccepted(worker)))
        names = ", ".join(map(str, missing)) or "nobody"
        return DeadlineExceededError(
            f"run: have {error.have}, need {error.need} ({self._declared!r} of {self._num_workers}) at step "
            f"{error.step} {how_long}; {self._group.num_workers} workers live, not heard from since that step was "
            f"published: {names}; {error.num_stale} dropped as stale since the round began",
            have=error.have,
            need=error.need,
            step=error.step,
            num_stale=error.num_stale,
            missing=missing,
        )

    def _raise_failure(self) -> None:
        """Raise the oldest failure of a worker, once."""
        if self._failures:
            worker, error = self._failures.pop(0)
            error.add_note(f"raised by worker {worker} of SyncReplicas")
            raise error

    # State

    @property
    def group(self) -> Any:
        """The group or accumulator."""
        return self._group

    @property
    def params(self) -> Any:
        """The current parameters: the `Parameters`, or in the form in which `params` was given; None for a function.

        Each step creates a new mapping; with NumPy arrays and torch, the arrays in it stay the same objects.
        """
        return self._update.params if isinstance(self._update, AbstractUpdate) else self._update

    @property
    def closed(self) -> bool:
        """Whether the training is closed."""
        return self._group.closed

    def close(self) -> int:
        """End the training: `run` returns and the workers' loops end, in all processes. Closing twice does nothing.

        The chief closes the group with all its handles. A process that only has workers closes its own handle.

        Returns:
            The number of accepted gradients that were discarded. A round that an interrupted `run` has kept is not
            among them: the log says that it was dropped.
        """
        if not self._is_chief:
            return self._group.close()
        discarded = close_training(self._group)
        [acquired] = try_acquire(self._running)
        if acquired:  # else `run` goes on with it
            try:
                if self._taken is not None:
                    _logger.warning("close: dropped a round of step %d that no run has applied", self._taken[1])
                    self._taken = None
            finally:
                self._running.release()
        return discarded

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *exception: object) -> None:
        self.close()

    def __reduce__(self) -> tuple[object, ...]:
        return _rebuild, (self._group, self._declared, self._num_workers, self._max_per_worker)

    def __repr__(self) -> str:
        return f"<SyncReplicas {self._declared!r} of {self._num_workers} on {self._group!r}>"


def _rebuild(group: Any, num_required: int | str, num_workers: int, max_per_worker: int) -> SyncReplicas:
    return SyncReplicas(group, num_required, num_workers=num_workers, max_per_worker=max_per_worker, update=None)
