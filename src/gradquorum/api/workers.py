"""Worker handles, which keep a worker's name, next sequence number and step."""

from __future__ import annotations

import logging
from collections.abc import Mapping
from typing import Any, NoReturn, Self, SupportsFloat

from gradquorum.api.base import AbstractAccumulator
from gradquorum.api.receiver import AbstractReceiver
from gradquorum.core.errors import ClosedError, InvalidArgumentError
from gradquorum.core.inputs.arguments import check_worker
from gradquorum.core.inputs.slices import check_group, check_slices
from gradquorum.core.inputs.specs import DenseSpec, SparseSpec
from gradquorum.core.inputs.validation import CheckedGradient, check_dense, check_sparse
from gradquorum.core.rounds.dedup import WINDOW
from gradquorum.core.values.receipts import ApplyReceipt, ApplyStatus

_logger = logging.getLogger("gradquorum")


class AbstractWorker(AbstractReceiver):
    """A worker of an accumulator or group. It numbers its gradients, so that a retry never counts twice.

    Use a handle from one thread at a time, and only one per name: a newer one continues the numbering, so gradients
    offered through the older one may be dropped as duplicates. After an exception, offer the same gradient again: the
    next one offered has its number. A ``with`` block ends with `leave`.

    A handle cannot be pickled, copied or used in a forked child: call `worker(name)` in the process that is the worker,
    which is then known to have left when it ends.
    """

    def __init__(self, accumulator: AbstractAccumulator[Any], name: int | str) -> None:
        self._accumulator, self._spec, self._member = accumulator, accumulator._spec, accumulator._member
        self._name = name = check_worker(name)
        self._target = accumulator._target
        """The one over which it joined. In a forked child the accumulator has another."""
        if self._target.join(name):
            _logger.warning(
                "worker %r is live over another connection, too, which may be that of another process. If that is not "
                "about to end, give each a name of its own: gradients of both may be dropped as duplicates",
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
        """The step of the parameters that this worker computes on, as returned by the last `begin`."""
        return self._step

    @property
    def sequence(self) -> int:
        """The sequence number of the next gradient."""
        return self._sequence

    def begin(self) -> int:
        """Remember the published step, to apply the next gradients with it, and return it.

        Raises:
            ClosedError: this worker has left. (If its accumulator is closed, the next apply says so.)
        """
        self._check_live()
        return self._begin_at(self._accumulator.published_step)

    def _begin_at(self, step: int) -> int:
        self._check_live()
        self._step, self._has_begun = step, True
        return step

    def leave(self) -> None:
        """Leave the round. A take that cannot be satisfied without this worker ends. Leaving twice does nothing.

        If the same accumulator object has since given out another handle of this name, which is still in use, only this
        handle ends: a worker that was replaced does not take its successor along.
        """
        if self._live:
            newest = self._accumulator._newest_workers.get(self._name, self)
            if newest is self or not newest._live:
                self._target.leave(self._name)
            self._live = False  # last, so that the next call finishes one that Ctrl-C interrupted

    def _check_live(self) -> None:
        if not self._live:
            raise ClosedError(f"worker {self._name!r} has left; ask for a new handle with worker({self._name!r})")
        if self._target is not self._accumulator._target:
            raise ClosedError(
                f"the handle of worker {self._name!r} belongs to the process that made it and this is a forked child "
                f"of that one; call worker({self._name!r}) in the child instead"
            )

    def _offer(
        self, gradients: CheckedGradient, weight: SupportsFloat, copy: bool, timeout: float | None
    ) -> ApplyReceipt:
        """Apply with the next sequence number."""
        self._check_live()
        options = self._name, self._sequence, weight, copy, timeout
        try:
            return self._accumulator._apply(gradients, self._step, *options, warn_stale=False)
        except InvalidArgumentError:
            if self._accumulator.last_sequence(self._name) <= self._sequence + WINDOW:
                raise
        self._catch_up()
        return self._offer(gradients, weight, copy, timeout)

    def _catch_up(self) -> None:
        """Skip the sequence numbers that are already used, as after a later state was loaded."""
        self._sequence = max(self._sequence, self._accumulator.last_sequence(self._name) + 1)

    def _judged(self, receipt: ApplyReceipt) -> ApplyReceipt:
        """Advance the sequence number; warn if the gradient is stale because `begin` was never called."""
        self._sequence += 1
        if receipt:
            return receipt
        if receipt.status is ApplyStatus.DUPLICATE:
            self._catch_up()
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
            f"the handle of worker {self._name!r} belongs to whoever made it and cannot be pickled or copied; send the "
            f"accumulator, and call its worker({self._name!r}) there"
        )

    def __repr__(self) -> str:
        state = f"step {self._step}, sequence {self._sequence}" if self._live else "left"
        return f"<{type(self).__name__} {self._name!r}: {state}>"


class SparseWorker(AbstractWorker):
    """A worker of a `SparseConditionalAccumulator`."""

    _member: SparseSpec

    def apply_grad(
        self,
        grad_indices: Any,
        grad_values: Any,
        grad_shape: Any = None,
        *,
        weight: SupportsFloat = 1.0,
        copy: bool = True,
        timeout: float | None = None,
    ) -> ApplyReceipt:
        """Offer a gradient computed on the parameters of `step`.

        Arguments, result and errors are those of `SparseConditionalAccumulator.apply_grad`.
        """
        self._check_live()
        receipt = None
        if grad_shape is None:
            receipt = self._accumulator._apply_plain(
                grad_indices,
                grad_values,
                self._step,
                self._name,
                self._sequence,
                weight,
                copy,
                timeout,
                warn_stale=False,
            )
        if receipt is None:
            gradient, _ = check_sparse(self._member, "", grad_indices, grad_values, grad_shape)
            receipt = self._offer((gradient,), weight, copy, timeout)
        return self._judged(receipt)

    def apply_indexed_slices_grad(
        self, grad: Any, *, weight: SupportsFloat = 1.0, copy: bool = True, timeout: float | None = None
    ) -> ApplyReceipt:
        """Offer a gradient, whole or in parts, computed on the parameters of `step`."""
        gradient, _ = check_slices(self._member, "", grad, 0)
        return self._judged(self._offer((gradient,), weight, copy, timeout))

    def _receive(self, gradient: Any, /, **options: Any) -> ApplyReceipt:
        return self.apply_indexed_slices_grad(gradient, **options)


class DenseWorker(AbstractWorker):
    """A worker of a `ConditionalAccumulator`."""

    _member: DenseSpec

    def apply_grad(
        self, grad: Any, *, weight: SupportsFloat = 1.0, copy: bool = True, timeout: float | None = None
    ) -> ApplyReceipt:
        """Offer a gradient computed on the parameters of `step`."""
        return self._judged(self._offer((check_dense(self._member, "", grad),), weight, copy, timeout))

    def _receive(self, gradient: Any, /, **options: Any) -> ApplyReceipt:
        return self.apply_grad(gradient, **options)


class GroupWorker(AbstractWorker):
    """A worker of an `AccumulatorGroup`."""

    def __init__(self, group: AbstractAccumulator[Any], name: int | str) -> None:
        super().__init__(group, name)  # its argument has another name

    def apply(
        self,
        gradients: Mapping[str, Any],
        *,
        weight: SupportsFloat = 1.0,
        copy: bool = True,
        timeout: float | None = None,
    ) -> ApplyReceipt:
        """Offer a gradient with a part for each member, computed on the parameters of `step`."""
        return self._judged(self._offer(check_group(self._spec.members, gradients), weight, copy, timeout))

    def _receive(self, gradient: Any, /, **options: Any) -> ApplyReceipt:
        return self.apply(gradient, **options)
