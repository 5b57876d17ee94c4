"""The worker of a `SyncReplicas`, in a thread or in a process of its own."""

from __future__ import annotations

import contextlib
import logging
import os
from collections.abc import Callable, Iterator
from types import TracebackType
from typing import Any, Self, SupportsFloat, cast

from gradquorum.api.base import AbstractAccumulator
from gradquorum.api.internal import begin_at, offer, spec_of, target_of
from gradquorum.api.receiver import AbstractReceiver
from gradquorum.api.turns import turn
from gradquorum.api.workers import AbstractWorker
from gradquorum.core.errors import (
    CancelledError,
    ClosedError,
    DeadlineExceededError,
    GradientsLostError,
    ParametersClosedError,
)
from gradquorum.core.host.control import NumAccepted
from gradquorum.core.inputs.arguments import check_timeout
from gradquorum.core.system.clock import Deadline
from gradquorum.core.values.receipts import ApplyReceipt, ApplyStatus
from gradquorum.targets.futures import LongWait

_POLL_SECONDS = 0.5
"""Interval at which a waiting worker checks whether the round needs another gradient from it."""

_logger = logging.getLogger("gradquorum")


class ReplicaWorker(AbstractReceiver):
    """A worker of a `SyncReplicas`. Use it from one thread, in a ``with`` block; at its end the worker leaves.

    If the training is closed, the ``with`` block ends without an exception. Any other exception is raised as usual, and
    if it is an `Exception`, also by `SyncReplicas.run` if that is in the same process; if not, it is logged.
    `SystemExit`, `KeyboardInterrupt` and the like are not failures: the worker has simply left.

    Iterate over it for the steps; `SyncReplicas` has an example. If the loop's body offers no gradient, the loop
    repeats the step. To count for the quorum without rows, call ``apply({})`` in a group, else ``apply(([], []))``.
    """

    def __init__(
        self,
        group: AbstractAccumulator[Any],
        worker: int,
        max_per_worker: int,
        report: Callable[[int, Exception], None],
        before_step: Callable[[int, float | None], None] = lambda worker, timeout: None,
        on_leave: Callable[[int], None] = lambda worker: None,
    ) -> None:
        self._group, self._spec = group, spec_of(group)
        self._worker: AbstractWorker = group.worker(worker)  # type: ignore[attr-defined]  # all subclasses have it
        self._max_per_worker = max_per_worker
        self._report, self._before_step, self._on_leave = report, before_step, on_leave
        self._num_applied = 0
        """Gradients accepted for the step `_applied_step`."""
        self._applied_step: int | None = None
        self._wait_for: int | None = None
        """The step to wait for before the next gradient; None to begin at once."""
        self._has_warned = False
        """Whether the warning about gradients without `begin` has been logged."""
        self._left = False
        self._process = os.getpid()
        self._training_closed = False
        """Whether a call has failed because the training was closed."""

    @property
    def name(self) -> int:
        """The worker's number."""
        return cast(int, self._worker.name)

    @property
    def step(self) -> int:
        """The step of the parameters that this worker computes on, as returned by the last `begin`."""
        return self._worker.step

    def begin(self, *, timeout: float | None = None) -> int:
        """Wait until there are parameters to compute on, remember their step, and return it.

        After an accepted gradient (with `max_per_worker`, the last of them), this is the next step. After a stale one
        it is the step that made it stale, and otherwise the published one, without waiting. Twice a second, a waiting
        worker checks whether the round needs a gradient from it after all, as after a `discard`, a lowered step or an
        older state.

        Args:
            timeout: seconds, 0 or more; None for no limit.

        Raises:
            DeadlineExceededError: the chief did not publish the step in time.
            CancelledError: the training was closed during the wait.
            ClosedError: the training is closed, or this worker has left.
        """
        deadline = Deadline(check_timeout(timeout))
        turn.token = None
        with self._detect_close():
            self._before_step(self.name, deadline.timeout)
            while True:
                try:
                    step = self._begin(deadline)
                except GradientsLostError:
                    self._wait_for = None  # the round may need them still
                else:
                    turn.token = object()
                    return step

    def _begin(self, deadline: Deadline) -> int:
        published = None
        if self._wait_for is not None and os.getpid() == self._process:  # in a forked child `begin` raises
            published = self._wait(self._wait_for, deadline)
            self._wait_for = None
        return self._worker.begin() if published is None else begin_at(self._worker, published)

    def _wait(self, step: int, deadline: Deadline) -> int | None:
        """Wait until a step is published and return the published one; None if the round needs a gradient before."""
        wait = LongWait()
        while True:
            try:
                return self._group.wait_published(step, timeout=deadline.left(_POLL_SECONDS))
            except DeadlineExceededError as error:
                if self._is_wanted():
                    return None
                if deadline.passed:
                    raise DeadlineExceededError(
                        f"begin: have {error.have}, need {step} after {deadline.timeout} s", have=error.have, need=step
                    ) from None
                if wait.is_due():
                    _logger.warning(
                        "worker %d has waited %.0f s for step %d: the chief has published step %d",
                        self.name,
                        wait.seconds,
                        step,
                        error.have,
                    )

    def _is_wanted(self) -> bool:
        group = self._group
        if target_of(group).control(NumAccepted(self.name)) >= self._max_per_worker:
            return False
        step = group.global_step  # read in this order: the step is that of the round just checked, or later
        return group.published_step >= step

    def __iter__(self) -> Iterator[int]:
        """Begin again and again, and yield the step each time, until the training is closed."""
        while True:
            try:
                step = self.begin()
            except (CancelledError, ClosedError):
                if self._training_closed:
                    return
                raise
            yield step

    def apply(
        self, gradient: Any, *, weight: SupportsFloat = 1.0, copy: bool = True, timeout: float | None = None
    ) -> ApplyReceipt:
        """Offer a gradient computed on the parameters of `step`.

        Args:
            gradient: for a group a mapping, as for `AccumulatorGroup.apply`; for a sparse accumulator anything that
                `SparseConditionalAccumulator.apply_indexed_slices_grad` accepts, such as a tuple ``(indices, values)``;
                for a dense one an array.
            weight: for ``"MEAN_BY_WEIGHT"``, a finite number of 0 or more, or a 0-d array or tensor.
            copy: False lends the values.
            timeout: seconds to wait for memory with ``on_full="block"``.

        Returns:
            A receipt. A stale or skipped gradient is dropped; the batch may be tried again after `begin`.

        Raises:
            InvalidArgumentError: the gradient is invalid. Nothing has changed. Other errors are those of that method.
        """
        options = {"weight": weight, "copy": copy, "timeout": timeout}
        turn.token = None
        with self._detect_close():
            receipt = self._offer(gradient, options)
        if receipt.status is ApplyStatus.REFUSED and self._wait_for is not None and not self._has_warned:
            self._has_warned = True
            _logger.warning(
                "worker %d: a gradient was refused, because the round has %d from it, and no more count; apply no more "
                "in each turn of `for step in worker:`, or call begin() before the next",
                self.name,
                self._max_per_worker,
            )
        self._wait_for = self._next_step(receipt)
        return receipt

    def _receive(self, gradient: Any, /, **options: Any) -> ApplyReceipt:
        return self.apply(gradient, **options)

    def _offer(self, gradient: Any, options: dict[str, Any]) -> ApplyReceipt:
        while True:
            with contextlib.suppress(GradientsLostError):  # of earlier ones; `begin` finds out if they are needed
                return offer(self._worker, gradient, options)

    def _next_step(self, receipt: ApplyReceipt) -> int | None:
        """Return the step to wait for after this receipt; None to continue with the published one."""
        status, step = receipt.status, receipt.step
        if status in (ApplyStatus.STALE, ApplyStatus.DEFERRED):
            return step  # the chief may still be at its update
        if status is ApplyStatus.ACCEPTED:
            if step != self._applied_step:
                self._applied_step, self._num_applied = step, 0
            self._num_applied += 1
            return step + 1 if self._num_applied >= self._max_per_worker else None
        if status is ApplyStatus.REFUSED:  # by the open round or, if it was late, by the deferred gradients
            return step if receipt.lag > self._spec.policy.max_lag else step + 1
        return None

    @contextlib.contextmanager
    def _detect_close(self) -> Iterator[None]:
        """Record that the training was closed, unless the error comes from having left or from being a forked child."""
        try:
            yield
        except (CancelledError, ClosedError):
            self._training_closed = not self._left and os.getpid() == self._process
            raise

    def leave(self) -> None:
        """Leave the training; `num_required` then applies to the others. Leaving twice does nothing."""
        self._left, turn.token = True, None
        self._on_leave(self.name)
        with contextlib.suppress(ClosedError):
            self._worker.leave()

    def __enter__(self) -> Self:
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> bool:
        ended = self._training_closed and isinstance(error, (CancelledError, ClosedError))
        ended = ended or (isinstance(error, ParametersClosedError) and self._group.closed)
        if isinstance(error, Exception) and not ended:
            self._report(self.name, error)  # before leaving, which may wake the chief
        self.leave()
        return ended

    def __repr__(self) -> str:
        return f"<ReplicaWorker {self.name}: step {self.step}>"
