"""One worker of `SyncReplicas`. The worker runs in a thread or a separate process.

A worker's *turn* lasts from its `begin` to its `apply`. Our PyTorch integration caches dense parameters during a turn.
The thread-local `turn.token` identifies the turn, so changing the token invalidates that cache.
"""

from __future__ import annotations

import contextlib
import logging
import os
from collections.abc import Callable, Iterator
from types import TracebackType
from typing import Any, Self, SupportsFloat, cast

from gradquorum.api.argument_types import GradientLike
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
"""The interval at which a waiting worker checks whether the current round needs another gradient from it."""

_logger = logging.getLogger("gradquorum")


class ReplicaWorker(AbstractReceiver):
    """A worker of `SyncReplicas`. Use it from one thread, in a ``with`` block. On exit, the worker leaves training.

    Iterate over the worker to get the steps; see the example in `SyncReplicas`. If the loop body applies no gradient,
    the loop repeats the step. To count toward the quorum without sending rows, call ``apply(([], []))`` for a sparse
    accumulator. For an `AccumulatorGroup`, call ``apply({})``.

    When training is closed, the ``with`` block exits without an exception. Any other exception propagates as usual,
    and is also reported. If the worker is in the chief's process, `SyncReplicas.run` re-raises the exception.
    Otherwise, the exception is logged. `SystemExit` and `KeyboardInterrupt` are not reported: the worker simply leaves.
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
        """Callbacks that tell `SyncReplicas` when this worker fails, begins a step, or leaves."""
        self._num_applied = 0
        """The number of gradients accepted for the step `_applied_step`."""
        self._applied_step: int | None = None
        self._wait_for: int | None = None
        """The step to wait for before the next gradient, or None to begin immediately."""
        self._has_warned = False
        """Whether this worker has been warned that it applied too many gradients without calling `begin`."""
        self._left = False
        self._process = os.getpid()
        self._training_closed = False
        """Whether a call has failed because training was closed."""

    @property
    def name(self) -> int:
        """The worker's number."""
        return cast(int, self._worker.name)

    @property
    def step(self) -> int:
        """The step of the parameters that this worker is using, as returned by the last `begin`."""
        return self._worker.step

    def begin(self, *, timeout: float | None = None) -> int:
        """Wait until the parameters for the next gradient are ready, and return their step.

        A worker may add at most `max_per_worker` gradients to a round. At that limit, `begin` waits for the next step.
        After a gradient that was too late for its round, `begin` waits until the current step is published. In other
        cases, it does not wait.

        While waiting, the worker checks twice a second whether the current round needs another gradient from it. The
        round needs one if the program calls `discard`, lowers the step, or loads an older checkpoint.

        Args:
            timeout: the maximum wait in seconds, or None to wait indefinitely.

        Raises:
            DeadlineExceededError: the chief did not publish the step in time.
            CancelledError: training was closed during the wait.
            ClosedError: training has been closed, or this worker has left.
        """
        deadline = Deadline(check_timeout(timeout))
        turn.token = None
        with self._detect_close():
            self._before_step(self.name, deadline.timeout)
            while True:
                try:
                    step = self._begin(deadline)
                except GradientsLostError:
                    self._wait_for = None  # The accumulator lost this worker's gradients, so the step may be repeated.
                else:
                    turn.token = object()
                    return step

    def _begin(self, deadline: Deadline) -> int:
        published = None
        # A forked child cannot use this worker. It skips the wait, so that `self._worker.begin()` raises at once.
        if self._wait_for is not None and os.getpid() == self._process:
            published = self._wait(self._wait_for, deadline)
            self._wait_for = None
        return self._worker.begin() if published is None else begin_at(self._worker, published)

    def _wait(self, step: int, deadline: Deadline) -> int | None:
        """Wait for `step` and return the published step, or return None if the round needs another gradient first."""
        wait = LongWait()
        while True:
            try:
                return self._group.wait_published(step, timeout=deadline.left(_POLL_SECONDS))
            except DeadlineExceededError as error:
                if self._round_needs_gradient():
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

    def _round_needs_gradient(self) -> bool:
        """Return whether the current step is published, and this worker may still add a gradient to it."""
        group = self._group
        if target_of(group).control(NumAccepted(self.name)) >= self._max_per_worker:
            return False
        # Read the count first, then the step. If a new round has just reset the count, we then see that round's step.
        step = group.global_step
        return group.published_step >= step

    def __iter__(self) -> Iterator[int]:
        """Call `begin` repeatedly and yield each step, until training is closed."""
        while True:
            try:
                step = self.begin()
            except (CancelledError, ClosedError):
                if self._training_closed:
                    return
                raise
            yield step

    def apply(
        self, gradient: GradientLike, *, weight: SupportsFloat = 1.0, copy: bool = True, timeout: float | None = None
    ) -> ApplyReceipt:
        """Submit a gradient that was computed from the parameters of `self.step`.

        Args:
            gradient: for an `AccumulatorGroup`, a mapping as in its `apply`. For a sparse accumulator, any form that
                `SparseConditionalAccumulator.apply_indexed_slices_grad` accepts, such as ``(indices, values)``. For a
                dense accumulator, an array.
            weight: the gradient's weight, if the accumulator computes a weighted mean (``"MEAN_BY_WEIGHT"``). It is a
                finite, non-negative number, or a 0-d array or tensor.
            copy: if False, the values may be used without a copy. Do not modify them until the receipt's `released`
                is True.
            timeout: the maximum wait in seconds if the accumulator is full and was created with ``on_full="block"``.

        Returns:
            A receipt that says whether the gradient was accepted. If the gradient was dropped because it was stale or
            not finite, you can retry the batch after `begin`.

        Raises:
            InvalidArgumentError: the gradient is invalid. Nothing has changed. Other errors are the same as for the
                accumulator's own apply method.
        """
        options = {"weight": weight, "copy": copy, "timeout": timeout}
        turn.token = None
        with self._detect_close():
            receipt = self._apply_with_retry(gradient, options)
        if receipt.status is ApplyStatus.REFUSED and self._wait_for is not None and not self._has_warned:
            self._has_warned = True
            _logger.warning(
                "worker %d: a gradient was refused, because the round already has its limit of %d from this worker; "
                "stay within it in each iteration of `for step in worker:`, or call begin() before the next gradient",
                self.name,
                self._max_per_worker,
            )
        self._wait_for = self._next_step(receipt)
        return receipt

    def _receive(self, gradient: Any, /, **options: Any) -> ApplyReceipt:
        return self.apply(gradient, **options)

    def _apply_with_retry(self, gradient: Any, options: dict[str, Any]) -> ApplyReceipt:
        while True:
            # If earlier gradients were lost, submit this one again. `begin` repeats the step if needed.
            with contextlib.suppress(GradientsLostError):
                return offer(self._worker, gradient, options)

    def _next_step(self, receipt: ApplyReceipt) -> int | None:
        """Return the step to wait for after this receipt, or None to continue with the published step."""
        status, step = receipt.status, receipt.step
        if status in (ApplyStatus.STALE, ApplyStatus.DEFERRED):
            return step  # The gradient was late, and the chief may still be updating the parameters for `step`.
        if status is ApplyStatus.ACCEPTED:
            if step != self._applied_step:
                self._applied_step, self._num_applied = step, 0
            self._num_applied += 1
            return step + 1 if self._num_applied >= self._max_per_worker else None
        if status is ApplyStatus.REFUSED:
            # The worker has reached `max_per_worker`, so it normally waits for the next step. But a late gradient
            # (`lag > max_lag`) was meant to be kept for the next round, so only the next round's limit was reached.
            # The worker may then still contribute to `step`.
            return step if receipt.lag > self._spec.policy.max_lag else step + 1
        return None

    @contextlib.contextmanager
    def _detect_close(self) -> Iterator[None]:
        """Set `_training_closed` if the block raises `CancelledError` or `ClosedError`.

        Do not set the flag if the worker has left or is in a forked child. Its calls then fail although training may
        still be open.
        """
        try:
            yield
        except (CancelledError, ClosedError):
            self._training_closed = not self._left and os.getpid() == self._process
            raise

    def leave(self) -> None:
        """Leave training, so that the chief stops waiting for this worker. Leaving again is a no-op."""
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
            self._report(self.name, error)  # Report before leaving, because leaving may wake up the chief.
        self.leave()
        return ended

    def __repr__(self) -> str:
        return f"<ReplicaWorker {self.name}: step {self.step}>"
