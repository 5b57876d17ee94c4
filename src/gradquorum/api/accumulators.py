"""The sparse and the dense accumulator."""

from __future__ import annotations

import concurrent.futures
from abc import abstractmethod
from collections.abc import Generator
from typing import Any, Generic, Literal, Self, SupportsFloat, TypeVar

import numpy as np
from numpy.typing import NDArray

from gradquorum.api.base import AbstractAccumulator, make_options
from gradquorum.api.workers import AbstractWorker, DenseWorker, SparseWorker
from gradquorum.core.inputs.arguments import check_timeout
from gradquorum.core.inputs.slices import check_slices
from gradquorum.core.inputs.specs import DenseSpec, Reduction, RoundSpec, SparseSpec
from gradquorum.core.inputs.staleness import Staleness
from gradquorum.core.inputs.validation import check_dense, check_sparse, check_step
from gradquorum.core.rounds.records import Merged
from gradquorum.core.values.gradients import IndexedSlices, SparseGradient
from gradquorum.core.values.receipts import ApplyReceipt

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
        return self._take(num_required, timeout, exact)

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


class SparseConditionalAccumulator(ConditionalAccumulatorBase[SparseGradient]):
    """Gathers sparse gradients from many workers and returns their mean once enough have arrived.

    Each row of the result is the sum of the rows offered for its id, divided by the number of gradients that touched
    that row (``"MEAN"``), by the number of gradients in the round (``"MEAN_BY_COUNT"``), by the sum of all their
    weights (``"MEAN_BY_WEIGHT"``), or not at all (``"SUM"``).

    Args:
        dtype: dtype of the gradients: float16, bfloat16, float32, float64, complex64 or complex128; with ``"SUM"`` also
            int32 or int64. Give a dtype of NumPy or of a loaded framework, or its name.
        shape: `[rows, *row]`; sizes may be None. None, `()` and `[]` mean no constraint. Rows are not allocated.
        shared_name: accumulators with the same target, shared name and spec share one round.
        name: its last path component becomes `.name`.
        reduction_type: see above.
        target: where the round lives: ``"local"`` for this process; a `Server` or its address (a path that contains a
            ``/``); ``"ray"`` or a `gradquorum.ray.Target`. None uses what `connect` has set, or else this process.
        order: ``"arrival"`` adds rows in order of acceptance. ``"worker"`` adds them in order of (worker, sequence),
            which gives the same bits for any order of arrival, but keeps every gradient until the take. Each apply
            then needs `worker`.
        compact: False keeps every gradient until the take, which `exact` takes need.
        accumulate_dtype: dtype of the sums; ``"float64"`` widens float16, bfloat16 and float32, ``"complex128"``
            complex64.
        on_nonfinite: what to do with a gradient with a NaN or an infinity: ``"keep"``, ``"skip"`` or ``"raise"``.
        expected_workers: number of named workers. With `max_per_worker`, a take fails at once if all of them have
            joined and those that remain cannot satisfy it.
        max_per_worker: most gradients of one worker in a round; further ones are `REFUSED`. Each apply then needs
            `worker`.
        max_bytes: memory budget for gradients that have not been delivered.
        on_full: ``"raise"``, or ``"block"`` to make an apply wait for memory.
        staleness: ``"strict"`` drops gradients of earlier steps; or a `Window`, `Weighted` or `Defer` policy.
        num_threads: threads that a merge may use; None for all cores of this process. Give it under a CPU quota, as in
            Kubernetes.
        engine: ``"native"`` or ``"reference"``; None for the best one available.

    Raises:
        InvalidArgumentError: an argument is invalid, or the round with that shared name has another spec.
        InvalidDTypeError: the dtype is not supported, or not with this reduction.

    Example:
        >>> import gradquorum as gq
        >>> acc = gq.SparseConditionalAccumulator("float32", shape=(10, 2))
        >>> acc.apply_grad([7, 7, 1], [[1, 1], [2, 2], [3, 3]])  # unsorted, with a repeat
        ApplyReceipt(ACCEPTED, step=0, num_accumulated=1)
        >>> acc.take_grad(1).values
        array([[3., 3.],
               [3., 3.]], dtype=float32)
        >>> acc.close()
        0

    Source:
        `tf.compat.v1.SparseConditionalAccumulator` of TensorFlow 2.21. For float32 and float64 and ids that ascend
        without repeats, the results are the same bit for bit, except for subnormals, which TensorFlow flushes.
    """

    _member: SparseSpec

    def __init__(
        self,
        dtype: Any,
        shape: Any = None,
        shared_name: str | None = None,
        name: str = "sparse_conditional_accumulator",
        reduction_type: Literal["MEAN", "SUM", "MEAN_BY_COUNT", "MEAN_BY_WEIGHT"] = "MEAN",
        *,
        target: Any = None,
        order: Literal["arrival", "worker"] = "arrival",
        compact: bool = True,
        accumulate_dtype: Any = None,
        on_nonfinite: Literal["keep", "skip", "raise"] = "keep",
        expected_workers: int | None = None,
        max_per_worker: int | None = None,
        max_bytes: int | None = None,
        on_full: Literal["raise", "block"] = "raise",
        staleness: Staleness = "strict",
        num_threads: int | None = None,
        engine: Literal["native", "reference"] | None = None,
    ) -> None:
        super().__init__(SparseSpec(dtype, shape, reduction_type), shared_name, name, locals())

    def apply_grad(
        self,
        grad_indices: Any,
        grad_values: Any,
        grad_shape: Any = None,
        local_step: int | None = 0,
        name: str | None = None,
        *,
        worker: int | str | None = None,
        sequence: int | None = None,
        weight: SupportsFloat = 1.0,
        copy: bool = True,
        timeout: float | None = None,
    ) -> ApplyReceipt:
        """Offer one gradient. It counts once for the round, and once for each row it touches.

        Ids may come in any order and may repeat: rows with the same id are summed. The arrays may be reused as soon as
        this returns.

        Args:
            grad_indices: ids `[n]`, integers of any width.
            grad_values: `[n, *row]`, an array of the accumulator's dtype or a list, which is converted. Without any
                ids, values of shape `[0]` are an empty gradient of any row shape.
            grad_shape: shape of the whole table, -1 or None where unknown; checked against what is known.
            local_step: step of the parameters the gradient was computed on (`published_step`). If it is below the
                round's step, the gradient is late, and dropped unless `staleness` says otherwise; equal and later steps
                are accepted. None means the current step.
            name: ignored; for TensorFlow compatibility.
            worker: name of the worker, an int or a str.
            sequence: its number for this gradient, 0 or more. Each (worker, sequence) pair is judged once. One that is
                more than 64 below the worker's highest is an error.
            weight: for ``"MEAN_BY_WEIGHT"``, a finite number of 0 or more, or a 0-d array or tensor.
            copy: False lends the values, if the ids ascend without repeats: do not write to them until the receipt's
                `released` is True.
            timeout: seconds to wait for memory with ``on_full="block"``; None for no limit.

        Returns:
            The gradient's receipt, which is true if it was accepted.

        Raises:
            InvalidArgumentError: the gradient is invalid. Nothing has changed.
            InvalidDTypeError: an array has the wrong dtype. Nothing has changed.
            ResourceExhaustedError: there is no memory, or no room within `max_bytes`. Nothing has changed.
            DeadlineExceededError: there was no room in time. Nothing has changed.
            CancelledError: this handle was closed during the wait. Nothing has changed.
            ClosedError: this handle is closed.

        Threads:
            Never waits for the arithmetic of a take or of another apply.

        Example:
            >>> import gradquorum as gq
            >>> acc = gq.SparseConditionalAccumulator("float32", shape=(5, 1))
            >>> acc.set_global_step(3)
            >>> acc.apply_grad([0], [[1.0]], local_step=2)
            ApplyReceipt(STALE, step=3, num_accumulated=0, lag=1)

        Source:
            TensorFlow's `SparseAccumulatorApplyGradient`, which drops stale gradients silently.
        """
        if grad_shape is None:
            receipt = self._apply_plain(grad_indices, grad_values, local_step, worker, sequence, weight, copy, timeout)
            if receipt is not None:
                return receipt
        gradient, step = check_sparse(self._member, "", grad_indices, grad_values, grad_shape, local_step)
        return self._apply((gradient,), step, worker, sequence, weight, copy, timeout)

    def apply_indexed_slices_grad(
        self,
        grad: Any,
        local_step: int | None = 0,
        name: str | None = None,
        *,
        worker: int | str | None = None,
        sequence: int | None = None,
        weight: SupportsFloat = 1.0,
        copy: bool = True,
        timeout: float | None = None,
    ) -> ApplyReceipt:
        """Offer one gradient given as slices, or as a list of parts, which are summed and count once.

        Args:
            grad: `IndexedSlices` or any object with `values` `[n, *row]`, `indices` `[n]` and `dense_shape`; a tuple
                `(indices, values[, shape])`; a torch sparse COO tensor; or a list of these.
            local_step: as for `apply_grad`, like all arguments below.
            name: ignored; for TensorFlow compatibility.
            worker: name of the worker.
            sequence: its number for this gradient.
            weight: for ``"MEAN_BY_WEIGHT"``, a finite number of 0 or more, or a 0-d array or tensor.
            copy: False lends the values; several parts are always copied.
            timeout: seconds to wait for memory.

        Returns:
            The gradient's receipt.

        Raises:
            InvalidArgumentError: the gradient is invalid, or as for `apply_grad`. Nothing has changed.

        Example:
            >>> import gradquorum as gq
            >>> acc = gq.SparseConditionalAccumulator("float32", reduction_type="SUM")
            >>> first = gq.IndexedSlices([[1.0], [1.0]], [1, 2])
            >>> second = gq.IndexedSlices([[1.0], [1.0]], [2, 3])
            >>> acc.apply_indexed_slices_grad([first, second]).num_accumulated
            1
            >>> acc.take_grad(1).values.ravel()
            array([1., 2., 1.], dtype=float32)
        """
        gradient, step = check_slices(self._member, "", grad, local_step)
        return self._apply((gradient,), step, worker, sequence, weight, copy, timeout)

    def take_indexed_slices_grad(
        self, num_required: int, name: str | None = None, *, timeout: float | None = None, exact: bool = False
    ) -> IndexedSlices:
        """Do the same as `take_grad`, but return `IndexedSlices(values, indices, dense_shape)`.

        Arguments and errors are those of `take_grad`.
        """
        number = self._check_take(num_required, exact)
        return self._target.take(number, check_timeout(timeout), exact, self._build_slices)

    def worker(self, name: int | str) -> SparseWorker:
        """Register a worker as live and return its handle, which keeps its name, sequence number and step.

        Raises:
            InvalidDTypeError: `name` is neither an int nor a str.
            ClosedError: this handle is closed.

        Example:
            >>> import gradquorum as gq
            >>> acc = gq.SparseConditionalAccumulator("float32")
            >>> with acc.worker("a") as worker:
            ...     step = worker.begin()
            ...     receipt = worker.apply_grad([2], [[1.0]])
            >>> receipt
            ApplyReceipt(ACCEPTED, step=0, num_accumulated=1)
        """
        return SparseWorker(self, name)

    def _receive(self, gradient: Any, /, **options: Any) -> ApplyReceipt:
        return self.apply_indexed_slices_grad(gradient, **options)

    def _build(self, merged: Merged) -> SparseGradient:
        return build_sparse(self._member, merged.members[0], merged)

    def _build_slices(self, merged: Merged) -> IndexedSlices:
        return self._build(merged).as_indexed_slices()


class ConditionalAccumulator(ConditionalAccumulatorBase[NDArray[Any]]):
    """Gathers dense gradients from many workers and returns their mean once enough have arrived.

    Arguments, options and errors are those of `SparseConditionalAccumulator`; `shape` is that of the whole gradient.
    ``"MEAN"`` divides by the number of gradients. Only one running sum is kept, unless ``order="worker"`` or
    ``compact=False`` is set. If all weights of a round are 0, the result is zeros, or a scalar 0 without a `shape`.

    Example:
        >>> import gradquorum as gq
        >>> with gq.ConditionalAccumulator("float32", shape=(2,)) as acc:
        ...     _ = acc.apply_grad([1.0, 2.0])
        ...     _ = acc.apply_grad([3.0, 4.0])
        ...     acc.take_grad(2)
        array([2., 3.], dtype=float32)

    Source:
        `tf.compat.v1.ConditionalAccumulator` of TensorFlow 2.21.
    """

    _member: DenseSpec

    def __init__(
        self,
        dtype: Any,
        shape: Any = None,
        shared_name: str | None = None,
        name: str = "conditional_accumulator",
        reduction_type: Literal["MEAN", "SUM", "MEAN_BY_COUNT", "MEAN_BY_WEIGHT"] = "MEAN",
        *,
        target: Any = None,
        order: Literal["arrival", "worker"] = "arrival",
        compact: bool = True,
        accumulate_dtype: Any = None,
        on_nonfinite: Literal["keep", "skip", "raise"] = "keep",
        expected_workers: int | None = None,
        max_per_worker: int | None = None,
        max_bytes: int | None = None,
        on_full: Literal["raise", "block"] = "raise",
        staleness: Staleness = "strict",
        num_threads: int | None = None,
        engine: Literal["native", "reference"] | None = None,
    ) -> None:
        super().__init__(DenseSpec(dtype, shape, reduction_type), shared_name, name, locals())

    def apply_grad(
        self,
        grad: Any,
        local_step: int | None = 0,
        name: str | None = None,
        *,
        worker: int | str | None = None,
        sequence: int | None = None,
        weight: SupportsFloat = 1.0,
        copy: bool = True,
        timeout: float | None = None,
    ) -> ApplyReceipt:
        """Offer one gradient, which is converted to the accumulator's dtype.

        Args:
            grad: an array, a list or a scalar, of the declared shape.
            local_step: as for `SparseConditionalAccumulator.apply_grad`, like all arguments below.
            name: ignored; for TensorFlow compatibility.
            worker: name of the worker.
            sequence: its number for this gradient.
            weight: for ``"MEAN_BY_WEIGHT"``, a finite number of 0 or more, or a 0-d array or tensor.
            copy: False lends the array, if it is C-contiguous and has the accumulator's dtype.
            timeout: seconds to wait for memory.

        Returns:
            The gradient's receipt.

        Raises:
            InvalidArgumentError: the shape differs from that of the accumulator or of the round. Nothing has changed.
            InvalidDTypeError: the conversion would lose the kind of number (complex to real). Nothing has changed.
        """
        step = check_step(local_step, "for (indices, values) make a SparseConditionalAccumulator")
        gradient = check_dense(self._member, "", grad)
        return self._apply((gradient,), step, worker, sequence, weight, copy, timeout)

    def worker(self, name: int | str) -> DenseWorker:
        """Register a worker as live and return its handle, which keeps its name, sequence number and step.

        Raises:
            InvalidDTypeError: `name` is neither an int nor a str.
            ClosedError: this handle is closed.
        """
        return DenseWorker(self, name)

    def _receive(self, gradient: Any, /, **options: Any) -> ApplyReceipt:
        return self.apply_grad(gradient, **options)

    def _build(self, merged: Merged) -> NDArray[Any]:
        array: NDArray[Any] = merged.members[0]
        return array


def build_sparse(spec: SparseSpec, member: Any, merged: Merged) -> SparseGradient:
    """Return the sparse gradient of one member of a merged round."""
    indices, values, counts = member
    rows = spec.shape[0] if spec.shape else None
    shape = -1 if rows is None else rows, values.shape
    return SparseGradient(indices, values, shape, merged.num_gradients, merged.step, counts, merged.workers)
