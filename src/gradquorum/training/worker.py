"""One worker of `SyncReplicas`. The worker runs in a thread or a separate process.

A worker's *turn* lasts from its `begin` to its `apply`. Our PyTorch integration caches dense parameters during a turn.
The thread-local `turn.token` identifies the turn, so changing the token invalidates that cache.
"""

from __future__ import annotations

import contextlib
import os
from collections.abc import Callable, Iterator
from types import TracebackType
from typing import Any, Self, SupportsFloat, cast

from gradquorum.api.argument_types import GradientLike
from gradquorum.api.base import AbstractAccumulator
from gradquorum.api.internal import begin_next, offer, paced_worker, set_barrier, spec_of, steps_of
from gradquorum.api.receiver import AbstractReceiver
from gradquorum.api.turns import turn
from gradquorum.api.workers import AbstractWorker
from gradquorum.core.errors import CancelledError, ClosedError, ParametersClosedError
from gradquorum.core.inputs.arguments import check_timeout
from gradquorum.core.values.receipts import ApplyReceipt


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
        max_per_worker: int,  # The group has the same limit, and enforces it.
        report: Callable[[int, Exception], None],
        before_step: Callable[[int, float | None], None] = lambda worker, timeout: None,
        on_leave: Callable[[int], None] = lambda worker: None,
    ) -> None:
        self._group, self._spec = group, spec_of(group)
        self._worker = paced_worker(group, worker)
        self._report, self._before_step, self._on_leave = report, before_step, on_leave
        """Callbacks that tell `SyncReplicas` when this worker fails, begins a step, or leaves."""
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

        The wait also ends if the current round has needed another gradient from this worker for half a second. That
        happens if the program calls `discard`, lowers the step, or loads an older checkpoint.

        Args:
            timeout: the maximum wait in seconds, or None to wait indefinitely.

        Raises:
            DeadlineExceededError: the chief did not publish the step in time.
            CancelledError: training was closed during the wait.
            ClosedError: training has been closed, or this worker has left.
        """
        timeout = check_timeout(timeout)
        turn.token = None
        try:
            self._before_step(self.name, timeout)
            step = begin_next(self._worker, timeout)
        except (CancelledError, ClosedError):
            self._note_close()
            raise
        turn.token = object()
        return step

    def __iter__(self) -> Iterator[int]:
        """Call `begin` repeatedly and yield each step, until training is closed."""
        return steps_of(self._worker, self.begin)

    def apply(
        self,
        gradient: GradientLike,
        *,
        weight: SupportsFloat = 1.0,
        copy: bool = True,
        timeout: float | None = None,
        wait: bool = False,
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
                It also limits the wait of ``wait=True``, after which you still get the receipt.
            wait: if True, return only once this worker may begin its next step. `begin` then needs no call of its own,
                which is faster on a server and on Ray. Do not pass it if the worker has other work to do meanwhile, or
                if this thread is also the chief.

        Returns:
            A receipt that says whether the gradient was accepted. If the gradient was dropped because it was stale or
            not finite, you can retry the batch after `begin`.

        Raises:
            InvalidArgumentError: the gradient is invalid. Nothing has changed. Other errors are the same as for the
                accumulator's own apply method.
        """
        options = {"weight": weight, "copy": copy, "timeout": timeout}
        if wait is not False:  # A subclass of the accumulator's worker may not know this argument.
            options["wait"] = wait
        turn.token = None
        try:
            return offer(self._worker, gradient, options)
        except (CancelledError, ClosedError):
            self._note_close()
            raise

    def _receive(self, gradient: Any, /, **options: Any) -> ApplyReceipt:
        return self.apply(gradient, **options)

    def _current_worker(self) -> AbstractWorker:
        return self._worker

    def _set_barrier(self, barrier: Callable[[], None]) -> None:
        set_barrier(self._group, barrier)

    def _note_close(self) -> None:
        """Record that a call has raised `CancelledError` or `ClosedError`.

        The calls of a worker that has left, or is in a forked child, fail although training may still be open.
        """
        self._training_closed = not self._left and os.getpid() == self._process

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
