"""What the sparse and the dense accumulator have in common: one member, and takes of a merged round."""

from __future__ import annotations

import concurrent.futures
from abc import abstractmethod
from collections.abc import Generator
from typing import Any, Generic, Self, TypeVar

import numpy as np

from gradquorum.api.base import AbstractAccumulator, make_options
from gradquorum.api.workers import AbstractWorker
from gradquorum.core.inputs.arguments import check_timeout
from gradquorum.core.inputs.specs import DenseSpec, Reduction, RoundSpec, SparseSpec

__all__ = ["ConditionalAccumulatorBase"]

R = TypeVar("R")


class ConditionalAccumulatorBase(AbstractAccumulator[R], Generic[R]):
    """Abstract base class of the sparse and the dense accumulator.

    Source: `tf.compat.v1.ConditionalAccumulatorBase`. `accumulator_ref` is not offered, as there is no graph.
    """

    _member: SparseSpec | DenseSpec

    def __init__(
        self, member: SparseSpec | DenseSpec, shared_name: str | None, name: str, arguments: dict[str, Any]
    ) -> None:
        self._member = member
        spec = RoundSpec(type(self).__name__, {"": member}, make_options(arguments))
        super().__init__(spec, shared_name, name, arguments["target"])

    @classmethod
    def _attached(cls, spec: RoundSpec, shared_name: str | None, name: str, target: object) -> Self:
        self = super()._attached(spec, shared_name, name, target)
        self._member = spec.members[""]
        return self

    @property
    def dtype(self) -> np.dtype[Any]:
        """The dtype of the gradients and of what a take returns."""
        return self._member.dtype

    @property
    def shape(self) -> tuple[int | None, ...] | None:
        """The declared shape, with None for unknown sizes; None if there is no constraint."""
        return self._member.shape or None

    @property
    def reduction_type(self) -> Reduction:
        """How the gradients of a round are combined into one."""
        return self._member.reduction_type

    @abstractmethod
    def worker(self, name: int | str) -> AbstractWorker:
        """Register a worker as live and return its handle, which keeps its name, sequence number and step.

        Raises:
            InvalidDTypeError: `name` is neither an int nor a str.
            ClosedError: this handle is closed.
        """

    def take_grad(
        self, num_required: int, name: str | None = None, *, timeout: float | None = None, exact: bool = False
    ) -> R:
        """Wait until the round holds enough gradients, and return them combined into one.

        It takes everything accumulated when the quorum is reached. The step then advances by one, and gradients of the
        old step that arrive later are stale.

        Args:
            num_required: gradients to wait for, 1 or more.
            name: ignored; for TensorFlow compatibility.
            timeout: seconds, 0 (do not wait) or more; None for no limit.
            exact: take only the first `num_required` accepted gradients and leave the rest for the next round. Requires
                ``compact=False``.

        Returns:
            A `SparseGradient` with indices `[r]`, values `[r, *row]` and shape, or for a dense accumulator an array of
            the gradients' shape; in the accumulator's dtype, owned by the caller.

        Raises:
            InvalidArgumentError: `num_required` or `exact` is invalid. Nothing has changed.
            DeadlineExceededError: the quorum was not reached in time. Nothing has changed.
            UnavailableError: the remaining workers cannot reach the quorum. Nothing has changed.
            CancelledError: this handle was closed during the wait. Nothing has changed.
            ClosedError: this handle is closed.
            ResourceExhaustedError: there is no memory for the result. The whole round is kept for the next take, as
                after any exception that interrupts a take once its quorum has been reached.

        Threads:
            Blocks; waiting takes are served strictly in order. Ctrl-C interrupts it.

        Example:
            >>> import gradquorum as gq
            >>> with gq.SparseConditionalAccumulator("float32", (5, 1)) as acc:
            ...     _ = acc.apply_grad([3, 1], [[30.0], [10.0]])
            ...     _ = acc.apply_grad([1], [[1.0]])
            ...     indices, values, shape = acc.take_grad(2)
            >>> indices, values.ravel()
            (array([1, 3]), array([ 5.5, 30. ], dtype=float32))

        Source:
            TensorFlow's `SparseAccumulatorTakeGradient` and `AccumulatorTakeGradient`. Unlike there, ids always come
            back ascending and unique, and the call that completes the quorum decides what is taken.
        """
        number = self._check_take(num_required, exact)
        if timeout is not None:
            timeout = check_timeout(timeout)
        return self._target.take(number, timeout, exact, self._build)

    async def take_grad_async(
        self, num_required: int, name: str | None = None, *, timeout: float | None = None, exact: bool = False
    ) -> R:
        """Do the same as `take_grad` without blocking the event loop.

        Arguments, result and errors are those of `take_grad`. If the task is cancelled, nothing is lost, as with any
        interrupted take.
        """
        return await self._take_async(num_required, timeout, exact)

    def submit_take(
        self, num_required: int, name: str | None = None, *, timeout: float | None = None, exact: bool = False
    ) -> concurrent.futures.Future[R]:
        """Queue a take and return a future for the result of `take_grad`.

        Arguments are those of `take_grad`. The future can be cancelled until a round is set aside for it. The merge
        runs in a thread of the library.

        Raises:
            InvalidArgumentError: `num_required` or `exact` is invalid. Nothing has changed.
            ClosedError: this handle is closed.
        """
        return self._submit_take(num_required, timeout, exact)

    def rounds(
        self, num_required: int, *, num_rounds: int | None = None, timeout: float | None = None
    ) -> Generator[R, None, None]:
        """Take one round after another, and publish the next step each time the loop body ends.

        That step, one more than the gradient's, belongs to the parameters the body has updated. The published step is
        only ever raised, so a body that sets the step can publish it itself. The loop ends after `num_rounds`, or when
        this handle is closed. If something else ends it, such as `break`, an exception, `zip` or `islice`, nothing is
        published for its last round. The next `rounds`, here or in another process, begins by publishing the current
        step, unless a later one is: the parameters as they are then belong to it. So let one loop at a time run for a
        round: a second one that begins while the body of the first is at its update would publish parameters that are
        not there yet.

        Args:
            num_required: gradients to wait for in each round.
            num_rounds: rounds to take, 1 or more; None for no limit.
            timeout: seconds to wait for each round; None for no limit.

        Raises:
            InvalidArgumentError: `num_required` or `num_rounds` is invalid.
            DeadlineExceededError: a quorum was not reached in time.

        Example:
            >>> import gradquorum as gq
            >>> acc = gq.SparseConditionalAccumulator("float32")
            >>> _ = acc.apply_grad([2], [[1.0]])
            >>> for gradient in acc.rounds(1, num_rounds=1):
            ...     print(gradient.indices, acc.published_step)
            [2] 0
            >>> acc.published_step
            1
        """
        return self._rounds(num_required, num_rounds, timeout)
