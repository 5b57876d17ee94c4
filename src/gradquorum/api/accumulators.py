"""The sparse and dense accumulators."""

from __future__ import annotations

import concurrent.futures
from abc import abstractmethod
from collections.abc import Generator, Mapping
from typing import Any, Generic, Literal, SupportsFloat, TypeVar

import numpy as np
from numpy.typing import NDArray

from gradquorum.api.argument_types import DeviceLike, DTypeLike, ShapeLike, SparseGradientLike, TargetLike, TensorLike
from gradquorum.api.base import AbstractAccumulator
from gradquorum.api.dense_weights import set_weight
from gradquorum.api.workers import AbstractWorker, DenseWorker, SparseWorker
from gradquorum.core.inputs.arguments import check_timeout
from gradquorum.core.inputs.devices import placed
from gradquorum.core.inputs.plain import plain_gradient
from gradquorum.core.inputs.slices import check_slices, split_slices
from gradquorum.core.inputs.specs import AccumulatorSpec, DenseSpec, Options, Reduction, SparseSpec
from gradquorum.core.inputs.staleness import Staleness
from gradquorum.core.inputs.validation import check_dense, check_sparse, check_step
from gradquorum.core.rounds.records import Merged
from gradquorum.core.values.gradients import IndexedSlices, SparseGradient
from gradquorum.core.values.receipts import ApplyReceipt
from gradquorum.targets.factory import is_local

R = TypeVar("R")


class ConditionalAccumulatorBase(AbstractAccumulator[R], Generic[R]):
    """Abstract base class of the sparse and dense accumulators.

    Source: the TensorFlow equivalent is `tf.compat.v1.ConditionalAccumulatorBase`. This class has no
    `accumulator_ref`, because there is no graph.
    """

    _member: SparseSpec | DenseSpec
    """The dtype, shape and reduction of the gradients."""

    def __init__(
        self, member: SparseSpec | DenseSpec, shared_name: str | None, name: str, arguments: Mapping[str, Any]
    ) -> None:
        """Open the accumulator. `arguments` holds the arguments of the subclass's constructor, by name."""
        spec = AccumulatorSpec(type(self).__name__, {"": member}, Options.among(arguments))
        target = arguments["target"]
        super().__init__(placed(spec, arguments["device"], is_local=is_local(target)), shared_name, name, target)

    @property
    def dtype(self) -> np.dtype[Any]:
        """The dtype of the gradients and of the result of `take_grad`."""
        return self._member.dtype

    @property
    def shape(self) -> tuple[int | None, ...] | None:
        """The declared shape, with None for unknown sizes, or None if the shape is unconstrained."""
        return self._member.shape or None

    @property
    def reduction_type(self) -> Reduction:
        """The reduction that combines the gradients of a round."""
        return self._member.reduction_type

    @abstractmethod
    def worker(self, name: int | str) -> AbstractWorker:
        """Register a worker, and return its handle. See `SparseConditionalAccumulator.worker`."""

    def take_grad(
        self, num_required: int, name: str | None = None, *, timeout: float | None = None, exact: bool = False
    ) -> R:
        """Block until `num_required` gradients have been accumulated, and return their mean or sum.

        The result includes every gradient that has been accumulated when the quorum (`num_required`) is reached. The
        accumulator's `global_step` then increases by one, so gradients that arrive later for the old step are stale.

        Args:
            num_required: the number of gradients to wait for, at least 1.
            name: ignored; for TensorFlow compatibility.
            timeout: the maximum wait in seconds. 0 does not block, and None waits indefinitely.
            exact: if True, take only the first `num_required` accepted gradients and leave the rest for the next round.
                Requires ``compact=False``.

        Returns:
            A `SparseGradient` with the distinct ids, one row of values per id, and the table's shape. A dense
            accumulator returns an array with the shape of the gradients. The values have the accumulator's dtype, and
            the caller owns them.

        Raises:
            InvalidArgumentError: `num_required` or `exact` is invalid. Nothing has changed.
            DeadlineExceededError: the quorum was not reached in time. Nothing has changed.
            UnavailableError: the remaining workers cannot reach the quorum. Nothing has changed.
            CancelledError: this handle was closed during the wait. Nothing has changed.
            ClosedError: this handle is closed.
            ResourceExhaustedError: the result could not be allocated. The whole round is kept for the next take. The
                same holds for any other exception that interrupts a take after its quorum was reached.

        Threads:
            Blocks, and can be interrupted with Ctrl-C. Concurrent takes are served strictly first in, first out.

        Example:
            >>> import gradquorum as gq
            >>> with gq.SparseConditionalAccumulator("float32", (5, 1)) as acc:
            ...     _ = acc.apply_grad([3, 1], [[30.0], [10.0]])
            ...     _ = acc.apply_grad([1], [[1.0]])
            ...     indices, values, shape = acc.take_grad(2)
            >>> indices, values.ravel()
            (array([1, 3]), array([ 5.5, 30. ], dtype=float32))

        Source:
            The TensorFlow equivalents are `SparseAccumulatorTakeGradient` and `AccumulatorTakeGradient`. Unlike in
            TensorFlow, the ids are always sorted and unique. Also, if a take is waiting, the round closes the moment
            it reaches its quorum. No later gradient joins the round, even if the waiting thread is slow to wake up.
        """
        if name is not None:
            self._check_take_name(name)
        number = self._check_take(num_required, exact)
        return self._client.take(number, None if timeout is None else check_timeout(timeout), exact, self._build)

    async def take_grad_async(
        self, num_required: int, name: str | None = None, *, timeout: float | None = None, exact: bool = False
    ) -> R:
        """Run `take_grad` without blocking the event loop.

        The arguments, result and errors are the same as for `take_grad`. Canceling the task loses no gradients: they
        are kept for the next take.
        """
        if name is not None:
            self._check_take_name(name)
        return await self._take_async(num_required, timeout, exact)

    def submit_take(
        self, num_required: int, name: str | None = None, *, timeout: float | None = None, exact: bool = False
    ) -> concurrent.futures.Future[R]:
        """Queue a take and return a future for the result of `take_grad`.

        The arguments are the same as for `take_grad`. The future can be canceled until a round has been assigned to it.
        The gradients are summed in a background thread.

        Raises:
            InvalidArgumentError: `num_required` or `exact` is invalid. Nothing has changed.
            ClosedError: this handle is closed.
        """
        if name is not None:
            self._check_take_name(name)
        return self._submit_take(num_required, timeout, exact)

    def rounds(
        self, num_required: int, *, num_rounds: int | None = None, timeout: float | None = None
    ) -> Generator[R, None, None]:
        """Yield the result of each round, and publish the next step after each iteration of the loop.

        Update the parameters in the loop body. After the body for step `s` finishes, the loop publishes step `s + 1`.
        This tells the workers that the new parameters are ready. If the body has already published a later step, for
        example after `set_global_step`, that later step stays published.

        The loop ends after `num_rounds` rounds, or when this handle is closed. If you leave it early, as with `break`,
        an exception or `islice`, the last iteration publishes nothing, and the workers keep waiting. To release them,
        start a new `rounds` loop in any process. The new loop first advances `published_step` to `global_step`.

        An interrupted take can finish a round without returning it (see `num_undelivered`). The parameters then lack
        that round's update, so a new loop yields the round before it publishes anything.

        Run only one loop at a time on an accumulator. A second loop that starts while the first is updating the
        parameters would publish a step whose parameters are not ready.

        Args:
            num_required: the number of gradients to wait for in each round.
            num_rounds: the number of rounds to take, or None for no limit.
            timeout: the maximum wait for each round in seconds, or None to wait indefinitely.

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
    """An accumulator that collects sparse gradients from many workers and returns their mean once enough have arrived.

    Workers call `apply_grad`, and the chief calls `take_grad`. Each row of the result is the sum of the round's rows
    for that id, divided according to `reduction_type`:

    * ``"MEAN"`` divides by the number of gradients that contain the id.
    * ``"MEAN_BY_COUNT"`` divides by the number of gradients in the round.
    * ``"MEAN_BY_WEIGHT"`` scales each gradient by the `weight` passed to `apply_grad`, and divides by the weights' sum.
    * ``"SUM"`` does not divide.

    This object is a *handle*: several handles, in one process or in many, can share the state of one accumulator.

    Args:
        dtype: the dtype of the gradients: float16, bfloat16, float32, float64, complex64 or complex128. ``"SUM"`` also
            supports int32 and int64. Pass a NumPy, PyTorch, JAX or TensorFlow dtype, or its name.
        shape: the shape of the table, `[rows, *row]`, where `row` is the shape of one row. Use None for unknown sizes.
            A shape of None, `()` or `[]` is unconstrained. No memory is allocated for the table.
        shared_name: handles with the same `target` and shared name share their state. Their dtype, shape, reduction
            and options must match.
        name: a label. The part after its last ``/`` becomes the `name` property.
        reduction_type: the reduction, as described above.
        target: the location of the accumulator's state. For this process, pass ``"local"``. For a server process, pass
            a `Server` or its address (a path that contains a ``/``). For Ray, pass ``"ray"`` or a
            `gradquorum.ray.Target`. None means this process, unless `gradquorum.connect` has set a default server.
        order: the order of summation. ``"arrival"`` sums gradients in the order in which they are accepted.
            ``"worker"`` sorts them by the `worker` and `sequence` arguments of `apply_grad`, so the result is bitwise
            identical for any order of arrival. ``"worker"`` keeps every gradient in memory until the take, and requires
            `worker` in every apply.
        compact: if True, accumulated gradients may be summed early to save memory. False keeps every gradient until the
            take, which ``take_grad(exact=True)`` requires.
        accumulate_dtype: the dtype in which to sum. Use ``"float64"`` for more precision with float16, bfloat16 or
            float32, and ``"complex128"`` with complex64.
        on_nonfinite: the handling of a gradient that contains NaN or infinity: ``"keep"``, ``"skip"`` or ``"raise"``.
        expected_workers: the number of workers that will join. Once all have joined, a take fails immediately if too
            few workers remain to reach its quorum. This check also requires `max_per_worker`.
        max_per_worker: the maximum number of gradients from one worker in a round. Further gradients get the status
            `REFUSED`. Requires `worker` in every apply.
        max_bytes: the memory budget for gradients that no take has returned yet.
        on_full: the behavior of an apply that would exceed `max_bytes`: ``"raise"``, or ``"block"`` to wait for memory.
        staleness: ``"strict"`` drops gradients from earlier steps. For other policies, see `gradquorum.Window`,
            `gradquorum.Weighted` and `gradquorum.Defer`.
        num_threads: the maximum number of threads that sum gradients. None uses all cores available to this process.
            Set it explicitly under a CPU quota, as in Kubernetes.
        engine: ``"native"`` (C++) or ``"reference"`` (NumPy). None selects the best one available.
        device: a GPU, such as ``"cuda"``, on which to keep and average the gradients. Results are then PyTorch tensors
            on that device. None or ``"cpu"`` means the host. `docs/gpu.md` has the details and limits.

    Raises:
        InvalidArgumentError: an argument is invalid, or the accumulator with that shared name has other options.
        InvalidDTypeError: the dtype is not supported, or not supported with this reduction or on this device.
        UnsupportedSystemError: `device` is a GPU, but this process has no GPU or no working Triton.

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
        The equivalent in TensorFlow 2.21 is `tf.compat.v1.SparseConditionalAccumulator`. With float32 or float64 and
        sorted, unique ids, the results are bitwise identical, except that TensorFlow flushes subnormal numbers to zero.
    """

    _member: SparseSpec

    def __init__(
        self,
        dtype: DTypeLike,
        shape: ShapeLike | None = None,
        shared_name: str | None = None,
        name: str = "sparse_conditional_accumulator",
        reduction_type: Literal["MEAN", "SUM", "MEAN_BY_COUNT", "MEAN_BY_WEIGHT"] = "MEAN",
        *,
        target: TargetLike | None = None,
        order: Literal["arrival", "worker"] = "arrival",
        compact: bool = True,
        accumulate_dtype: DTypeLike | None = None,
        on_nonfinite: Literal["keep", "skip", "raise"] = "keep",
        expected_workers: int | None = None,
        max_per_worker: int | None = None,
        max_bytes: int | None = None,
        on_full: Literal["raise", "block"] = "raise",
        staleness: Staleness = "strict",
        num_threads: int | None = None,
        engine: Literal["native", "reference"] | None = None,
        device: DeviceLike | None = None,
    ) -> None:
        super().__init__(SparseSpec(dtype, shape, reduction_type), shared_name, name, locals())

    def apply_grad(
        self,
        grad_indices: TensorLike,
        grad_values: TensorLike,
        grad_shape: ShapeLike | None = None,
        local_step: int | None = 0,
        name: str | None = None,
        *,
        worker: int | str | None = None,
        sequence: int | None = None,
        weight: SupportsFloat = 1.0,
        copy: bool = True,
        timeout: float | None = None,
    ) -> ApplyReceipt:
        """Add one gradient to the current round, unless it is stale.

        The gradient counts once toward the quorum, and once toward the mean of each row that it contains. Ids may be
        unsorted and may repeat; rows with the same id are summed. By default the arrays are copied, so you can reuse
        them as soon as this method returns.

        Args:
            grad_indices: the ids, `[n]`, of any integer dtype.
            grad_values: the rows, `[n, *row]`. An array must have the accumulator's dtype; a list is converted. If
                there are no ids, values of shape `[0]` are accepted as an empty gradient for any row shape.
            grad_shape: the shape of the whole table, with -1 or None for unknown sizes. It is validated against the
                sizes that are already known. An empty shape means the same as None.
            local_step: the step of the parameters that the gradient was computed from (see `published_step`), or None
                for the current step. A gradient whose step is below `global_step` is stale, and is dropped unless the
                `staleness` policy accepts it. Equal and later steps are accepted.
            name: ignored; for TensorFlow compatibility.
            worker: the worker's name, an int or a str.
            sequence: the worker's sequence number for this gradient, at least 0. Each (worker, sequence) pair is
                processed only once, so retries are safe. A number more than 64 below this worker's highest is an error,
                because the accumulator no longer knows whether it has seen that number.
            weight: the weight for ``"MEAN_BY_WEIGHT"``: a finite, non-negative number, or a 0-d array or tensor.
            copy: if False, and the ids are sorted and unique, the accumulator borrows the values (zero-copy). Do not
                modify them until the receipt's `released` is True.
            timeout: the maximum wait for memory with ``on_full="block"``, in seconds. None waits indefinitely.

        Returns:
            An `ApplyReceipt`, which is truthy if the gradient was accepted.

        Raises:
            InvalidArgumentError: the gradient is invalid. Nothing has changed.
            InvalidDTypeError: an array has the wrong dtype. Nothing has changed.
            ResourceExhaustedError: memory ran out, or the gradient would exceed `max_bytes`. Nothing has changed.
            DeadlineExceededError: the wait for memory timed out. Nothing has changed.
            CancelledError: this handle was closed during the wait. Nothing has changed.
            ClosedError: this handle is closed.

        Threads:
            This method does not wait for other threads to finish summing gradients.

        Example:
            >>> import gradquorum as gq
            >>> acc = gq.SparseConditionalAccumulator("float32", shape=(5, 1))
            >>> acc.set_global_step(3)
            >>> acc.apply_grad([0], [[1.0]], local_step=2)
            ApplyReceipt(STALE, step=3, num_accumulated=0, lag=1)

        Source:
            The TensorFlow equivalent is `SparseAccumulatorApplyGradient`, which drops stale gradients silently.
        """
        plain = plain_gradient(self._member, grad_indices, grad_values, grad_shape)
        receipt = self._apply_plain(plain, local_step, worker, sequence, weight, copy, timeout)
        if receipt is not None:
            return receipt
        gradient, step = check_sparse(self._member, "", grad_indices, grad_values, grad_shape, local_step)
        return self._apply((gradient,), step, worker, sequence, weight, copy, timeout)

    def apply_indexed_slices_grad(
        self,
        grad: SparseGradientLike,
        local_step: int | None = 0,
        name: str | None = None,
        *,
        worker: int | str | None = None,
        sequence: int | None = None,
        weight: SupportsFloat | None = None,
        copy: bool = True,
        timeout: float | None = None,
    ) -> ApplyReceipt:
        """Apply one gradient that is given as a single object, such as `IndexedSlices`.

        `grad` is `IndexedSlices` or any object with `values` `[n, *row]`, `indices` `[n]` and `dense_shape`; a tuple
        `(indices, values[, shape])`; a PyTorch sparse COO tensor; or a JAX BCOO matrix. It can also be a list of such
        parts. The parts are summed and count as one gradient. A list of several parts is always copied.

        The other arguments, the result and the errors are those of `apply_grad`. A `weight` of None means 1 or, for the
        result of `take_grad`, its `weight`.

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
        if weight is None:
            weight = self._weight_of(grad) if self._weight_dtypes else 1.0
        if not isinstance(grad, list):
            grad = split_slices("", grad)
            plain = plain_gradient(self._member, *grad)
            receipt = self._apply_plain(plain, local_step, worker, sequence, weight, copy, timeout)
            if receipt is not None:
                return receipt
        gradient, step = check_slices(self._member, "", grad, local_step)
        return self._apply((gradient,), step, worker, sequence, weight, copy, timeout)

    def take_indexed_slices_grad(
        self, num_required: int, name: str | None = None, *, timeout: float | None = None, exact: bool = False
    ) -> IndexedSlices:
        """Call `take_grad`, and return the result as `IndexedSlices(values, indices, dense_shape)`.

        The arguments and errors are the same as for `take_grad`.
        """
        if name is not None:
            self._check_take_name(name)
        number = self._check_take(num_required, exact)
        return self._client.take(number, check_timeout(timeout), exact, self._build_slices)

    def worker(self, name: int | str) -> SparseWorker:
        """Register a worker, and return an object that tracks its name, sequence number and step.

        A loop over that object yields each step once its parameters are ready. It ends when this handle is closed, or
        when another one calls ``close(for_all=True)``.

        Raises:
            InvalidDTypeError: `name` is neither an int nor a str.
            ClosedError: this handle is closed.

        Example:
            >>> import threading
            >>> import gradquorum as gq
            >>> acc = gq.SparseConditionalAccumulator("float32")
            >>> def work():
            ...     with acc.worker("a") as worker:
            ...         for step in worker:
            ...             worker.apply_grad([2], [[float(step)]], wait=True)
            >>> with acc:  # Closing ends the worker's loop, also after an exception.
            ...     threading.Thread(target=work).start()
            ...     [gradient.values.item() for gradient in acc.rounds(1, num_rounds=3)]
            [0.0, 1.0, 2.0]
        """
        return SparseWorker(self, name)

    def _receive(self, gradient: Any, /, **options: Any) -> ApplyReceipt:
        return self.apply_indexed_slices_grad(gradient, **options)

    def _build(self, merged: Merged) -> SparseGradient:
        return build_sparse(self._member, merged.members[0], merged)

    def _build_slices(self, merged: Merged) -> IndexedSlices:
        return self._build(merged).as_indexed_slices()


class ConditionalAccumulator(ConditionalAccumulatorBase[NDArray[Any]]):
    """An accumulator that collects dense gradients from many workers and returns their mean once enough have arrived.

    The arguments, options and errors are those of `SparseConditionalAccumulator`, except that `shape` is the shape of
    the whole gradient, and ``"MEAN"`` divides by the number of gradients.

    The accumulator keeps only a running sum, unless you set ``order="worker"`` or ``compact=False``.

    With ``"MEAN_BY_WEIGHT"``, a round whose gradients all have ``weight=0`` gives an array of zeros, or a scalar 0 if
    no `shape` was declared.

    Example:
        >>> import gradquorum as gq
        >>> with gq.ConditionalAccumulator("float32", shape=(2,)) as acc:
        ...     _ = acc.apply_grad([1.0, 2.0])
        ...     _ = acc.apply_grad([3.0, 4.0])
        ...     acc.take_grad(2)
        array([2., 3.], dtype=float32)

    Source:
        The equivalent in TensorFlow 2.21 is `tf.compat.v1.ConditionalAccumulator`.
    """

    _member: DenseSpec

    def __init__(
        self,
        dtype: DTypeLike,
        shape: ShapeLike | None = None,
        shared_name: str | None = None,
        name: str = "conditional_accumulator",
        reduction_type: Literal["MEAN", "SUM", "MEAN_BY_COUNT", "MEAN_BY_WEIGHT"] = "MEAN",
        *,
        target: TargetLike | None = None,
        order: Literal["arrival", "worker"] = "arrival",
        compact: bool = True,
        accumulate_dtype: DTypeLike | None = None,
        on_nonfinite: Literal["keep", "skip", "raise"] = "keep",
        expected_workers: int | None = None,
        max_per_worker: int | None = None,
        max_bytes: int | None = None,
        on_full: Literal["raise", "block"] = "raise",
        staleness: Staleness = "strict",
        num_threads: int | None = None,
        engine: Literal["native", "reference"] | None = None,
        device: DeviceLike | None = None,
    ) -> None:
        super().__init__(DenseSpec(dtype, shape, reduction_type), shared_name, name, locals())

    def apply_grad(
        self,
        grad: TensorLike,
        local_step: int | None = 0,
        name: str | None = None,
        *,
        worker: int | str | None = None,
        sequence: int | None = None,
        weight: SupportsFloat | None = None,
        copy: bool = True,
        timeout: float | None = None,
    ) -> ApplyReceipt:
        """Convert one gradient to the accumulator's dtype and add it to the current round, unless it is stale.

        `grad` is an array, a list or a scalar with the declared shape. With ``copy=False``, the array is borrowed
        (zero-copy) only if it is C-contiguous and has the accumulator's dtype.

        The other arguments, the result and further errors are those of `SparseConditionalAccumulator.apply_grad`. A
        `weight` of None means 1 or, for the very array that `take_grad` has returned, the weight of its round.

        Raises:
            InvalidArgumentError: the shape differs from the declared shape, or from the other gradients in the round.
                Nothing has changed.
            InvalidDTypeError: the dtype cannot be converted, as from complex to real. Nothing has changed.
        """
        step = check_step(local_step, "for (indices, values), use a SparseConditionalAccumulator")
        gradient = check_dense(self._member, "", grad)
        if weight is None:
            weight = self._weight_of(grad) if self._weight_dtypes else 1.0
        return self._apply((gradient,), step, worker, sequence, weight, copy, timeout)

    def worker(self, name: int | str) -> DenseWorker:
        """Register a worker, and return its handle. See `SparseConditionalAccumulator.worker`."""
        return DenseWorker(self, name)

    def _receive(self, gradient: Any, /, **options: Any) -> ApplyReceipt:
        return self.apply_grad(gradient, **options)

    def _build(self, merged: Merged) -> NDArray[Any]:
        array: NDArray[Any] = merged.members[0]
        set_weight(array, float(merged.num_gradients) if merged.weight is None else merged.weight)
        return array


def build_sparse(
    spec: SparseSpec, member: tuple[NDArray[np.int64], NDArray[Any], NDArray[np.int64]], merged: Merged
) -> SparseGradient:
    """Convert one table's part of a take's result to a `SparseGradient`.

    `member` holds the ids, their reduced rows, and the number of gradients that contained each id.
    """
    indices, values, counts = member
    rows = spec.shape[0] if spec.shape else None
    shape = -1 if rows is None else rows, values.shape
    return SparseGradient(
        indices, values, shape, merged.num_gradients, merged.step, counts, merged.workers, merged.weight, merged.metrics
    )
