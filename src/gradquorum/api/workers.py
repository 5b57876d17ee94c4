"""Worker handles, which `accumulator.worker(name)` returns.

A handle labels each gradient with the worker's name, a sequence number, and a `local_step`.
"""

from __future__ import annotations

import logging
from collections.abc import Mapping
from typing import Any, NoReturn, Self, SupportsFloat

from gradquorum.api.argument_types import ShapeLike, SparseGradientLike, TensorLike
from gradquorum.api.base import AbstractAccumulator
from gradquorum.api.receiver import AbstractReceiver
from gradquorum.core.errors import ClosedError, InvalidArgumentError
from gradquorum.core.inputs.arguments import check_worker
from gradquorum.core.inputs.plain import PlainGradient, plain_gradient
from gradquorum.core.inputs.slices import check_group, check_slices, plain_group, split_slices
from gradquorum.core.inputs.specs import DenseSpec, SparseSpec
from gradquorum.core.inputs.validation import CheckedGradient, check_dense, check_sparse
from gradquorum.core.rounds.dedup import WINDOW
from gradquorum.core.values.receipts import ApplyReceipt, ApplyStatus

_logger = logging.getLogger("gradquorum")


class AbstractWorker(AbstractReceiver):
    """A worker's handle to an accumulator or a group.

    If an apply raises, you can safely retry it. The retry has the same sequence number, so the gradient counts once.
    Exiting a ``with`` block calls `leave`.

    Use a handle from one thread at a time, and use only one handle per name. Two handles with the same name use the
    same sequence numbers, so their gradients may be dropped as duplicates.

    A handle cannot be pickled, copied or used in a forked child. Call `worker(name)` in the worker's own process, so
    that the accumulator notices when that process exits.
    """

    def __init__(self, accumulator: AbstractAccumulator[Any], name: int | str) -> None:
        self._accumulator, self._spec, self._member = accumulator, accumulator._spec, accumulator._member
        self._name = name = check_worker(name)
        self._target = accumulator._target
        """The connection to the accumulator's state.

        `_check_live` uses it to detect a forked child, in which `accumulator._target` has been replaced.
        """
        if self._target.join(name):
            _logger.warning(
                "worker %r is already active on another connection, possibly from another process. Unless that process "
                "is about to exit, give each worker a unique name, or their gradients may be dropped as duplicates",
                name,
            )
        self._live = True
        self._step = accumulator.published_step
        self._has_begun = False
        self._sequence = accumulator.last_sequence(name) + 1
        accumulator._newest_workers[name] = self

    @property
    def name(self) -> int | str:
        """The worker's name."""
        return self._name

    @property
    def step(self) -> int:
        """The step of the parameters that this worker is using, as returned by the last `begin`."""
        return self._step

    @property
    def sequence(self) -> int:
        """The sequence number of the next gradient."""
        return self._sequence

    def begin(self) -> int:
        """Return the latest published step, and use it as the `local_step` of the following gradients.

        Raises:
            ClosedError: this worker has left. If the accumulator is closed, `begin` may still succeed. The next apply
                then raises.
        """
        self._check_live()
        return self._begin_at(self._accumulator.published_step)

    def _begin_at(self, step: int) -> int:
        self._check_live()
        self._step, self._has_begun = step, True
        return step

    def leave(self) -> None:
        """Unregister the worker.

        If too few workers remain to reach the quorum, `take_grad` raises. This check requires the accumulator's options
        `expected_workers` and `max_per_worker` (the most gradients that one worker may add to a round).

        Leaving again is a no-op. If you call `worker(name)` twice on one accumulator object, the newer handle takes
        over. While the newer handle exists and has not left, the older handle cannot unregister the worker.
        """
        if self._live:
            newest = self._accumulator._newest_workers.get(self._name, self)
            if newest is self or not newest._live:
                self._target.leave(self._name)
            self._live = False  # Set this last, so that `leave` can be retried if Ctrl-C interrupts it.

    def _check_live(self) -> None:
        if not self._live:
            raise ClosedError(f"worker {self._name!r} has left; create a new handle with worker({self._name!r})")
        if self._target is not self._accumulator._target:
            raise ClosedError(
                f"the handle of worker {self._name!r} cannot be used in a forked child; call worker({self._name!r}) in "
                "the child instead"
            )

    def _apply_plain(
        self, gradient: PlainGradient | None, weight: SupportsFloat, copy: bool, timeout: float | None
    ) -> ApplyReceipt | None:
        """Try the fast path of `_apply_next`. Return None, without side effects, if `_apply_next` must run."""
        accumulator = self._accumulator
        if not self._live or self._target is not accumulator._target:
            return None
        return accumulator._apply_plain(gradient, self._step, self._name, self._sequence, weight, copy, timeout, False)

    def _apply_next(
        self, gradients: CheckedGradient, weight: SupportsFloat, copy: bool, timeout: float | None
    ) -> ApplyReceipt:
        """Apply with the next sequence number."""
        self._check_live()
        options = self._name, self._sequence, weight, copy, timeout
        try:
            return self._accumulator._apply(gradients, self._step, *options, warn_stale=False)
        except InvalidArgumentError:
            # The accumulator rejects a sequence number that is more than `WINDOW` below the highest one that it has
            # seen from this worker. Retry only in that case.
            if self._accumulator.last_sequence(self._name) <= self._sequence + WINDOW:
                raise
        self._skip_used_sequences()
        return self._apply_next(gradients, weight, copy, timeout)

    def _skip_used_sequences(self) -> None:
        """Skip the sequence numbers that the accumulator has already seen, for example in a loaded checkpoint."""
        self._sequence = max(self._sequence, self._accumulator.last_sequence(self._name) + 1)

    def _record(self, receipt: ApplyReceipt) -> ApplyReceipt:
        """Advance the sequence number, and warn if the gradient is stale because `begin` was never called."""
        self._sequence += 1
        if receipt:
            return receipt
        if receipt.status is ApplyStatus.DUPLICATE:
            self._skip_used_sequences()
        if not self._has_begun and receipt.status is ApplyStatus.STALE:
            self._accumulator._warn_stale(
                receipt,
                f"a gradient of worker {self._name!r}, which has never called begin(),",
                "Call begin() each time before you read the parameters.",
            )
        return receipt

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *exception: object) -> None:
        self.leave()

    def __reduce__(self) -> NoReturn:
        raise TypeError(
            f"the handle of worker {self._name!r} cannot be pickled or copied; send the accumulator instead, and call "
            f"worker({self._name!r}) in the receiving process"
        )

    def __repr__(self) -> str:
        state = f"step {self._step}, sequence {self._sequence}" if self._live else "left"
        return f"<{type(self).__name__} {self._name!r}: {state}>"


class SparseWorker(AbstractWorker):
    """A worker of a `SparseConditionalAccumulator`."""

    _member: SparseSpec

    def apply_grad(
        self,
        grad_indices: TensorLike,
        grad_values: TensorLike,
        grad_shape: ShapeLike | None = None,
        *,
        weight: SupportsFloat = 1.0,
        copy: bool = True,
        timeout: float | None = None,
    ) -> ApplyReceipt:
        """Apply a gradient, with `self.step` as its `local_step`.

        The arguments, result and errors are the same as for `SparseConditionalAccumulator.apply_grad`.
        """
        plain = plain_gradient(self._member, grad_indices, grad_values, grad_shape)
        receipt = self._apply_plain(plain, weight, copy, timeout)
        if receipt is None:
            self._check_live()
            gradient, _ = check_sparse(self._member, "", grad_indices, grad_values, grad_shape)
            receipt = self._apply_next((gradient,), weight, copy, timeout)
        return self._record(receipt)

    def apply_indexed_slices_grad(
        self, grad: SparseGradientLike, *, weight: SupportsFloat = 1.0, copy: bool = True, timeout: float | None = None
    ) -> ApplyReceipt:
        """Apply a gradient, with `self.step` as its `local_step`.

        `grad` is an object such as `IndexedSlices` or a sparse COO tensor. A list of such objects is summed, and counts
        as one gradient.
        """
        receipt = None
        if not isinstance(grad, list):
            grad = split_slices("", grad)
            receipt = self._apply_plain(plain_gradient(self._member, *grad), weight, copy, timeout)
        if receipt is None:
            gradient, _ = check_slices(self._member, "", grad, 0)
            receipt = self._apply_next((gradient,), weight, copy, timeout)
        return self._record(receipt)

    def _receive(self, gradient: Any, /, **options: Any) -> ApplyReceipt:
        return self.apply_indexed_slices_grad(gradient, **options)


class DenseWorker(AbstractWorker):
    """A worker of a `ConditionalAccumulator`."""

    _member: DenseSpec

    def apply_grad(
        self, grad: TensorLike, *, weight: SupportsFloat = 1.0, copy: bool = True, timeout: float | None = None
    ) -> ApplyReceipt:
        """Apply a gradient, with `self.step` as its `local_step`."""
        return self._record(self._apply_next((check_dense(self._member, "", grad),), weight, copy, timeout))

    def _receive(self, gradient: Any, /, **options: Any) -> ApplyReceipt:
        return self.apply_grad(gradient, **options)


class GroupWorker(AbstractWorker):
    """A worker of an `AccumulatorGroup`."""

    def __init__(self, group: AbstractAccumulator[Any], name: int | str) -> None:
        super().__init__(group, name)  # This override only renames the first argument.

    def apply(
        self,
        gradients: Mapping[str, object],
        *,
        weight: SupportsFloat = 1.0,
        copy: bool = True,
        timeout: float | None = None,
    ) -> ApplyReceipt:
        """Apply the gradients of the group's parameters, given by name, with `self.step` as their `local_step`."""
        receipt = self._apply_plain(plain_group(self._spec.members, gradients), weight, copy, timeout)
        if receipt is None:
            receipt = self._apply_next(check_group(self._spec.members, gradients), weight, copy, timeout)
        return self._record(receipt)

    def _receive(self, gradient: Any, /, **options: Any) -> ApplyReceipt:
        return self.apply(gradient, **options)
