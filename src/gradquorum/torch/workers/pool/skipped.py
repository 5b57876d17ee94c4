"""Detects leftover gradient accumulation. A pool replaces `.grad`, so only the batches before an update would train."""

from __future__ import annotations

import math
import weakref
from collections.abc import Callable, Iterable

from torch import Tensor
from torch.optim import Optimizer

from gradquorum.core.errors import InvalidArgumentError
from gradquorum.torch.workers.pool.cleared import norm_of_gradient

_MAX_GAPS = 3
"""Raise in `optimizer.step()` at this many updates that each follow unused gradients."""
_MAX_GAPS_AT_END = 2
"""The same limit at the end of a loop, so that a short loop does not escape the check."""


class SkippedSteps:
    """Watches each loop until an update follows no unused gradients. Such a loop skips steps only on purpose.

    Gradients are unused if they are finite, and the loop's body has neither applied nor cleared them.
    """

    def __init__(self) -> None:
        self._is_watching = True
        self._gradients: list[tuple[Tensor, Callable[[Tensor], bool]]] = []
        """Each parameter with a test for the gradient that it got in this step, until an optimizer has stepped."""
        self._num_steps = 0
        self._has_unused = False
        """Whether a step since the last update has left its gradients unused."""
        self._num_gaps = 0

    def begin_loop(self) -> None:
        """Watch again, because each loop may have another body. The counts carry over, so that short loops add up."""
        if not self._is_watching:
            self._is_watching = True
            self._num_steps = 0

    def after_backward(self, parameters: Iterable[Tensor]) -> None:
        """Record the gradients that the pool has just assigned."""
        if self._is_watching:
            self._gradients = [(one, _recognizer(one.grad)) for one in parameters if one.grad is not None]
            self._num_steps += 1

    def after_body(self) -> None:
        """Note whether the loop's body has left the gradients unused."""
        if self._gradients and not self._has_unused and self._are_in_place():
            norms = [norm_of_gradient(one) for one, _ in self._gradients]
            self._has_unused = any(norms) and all(map(math.isfinite, norms))
        self._gradients = []

    def before_update(self, optimizer: Optimizer) -> None:
        """Raise if the loop keeps leaving gradients unused between its updates."""
        if not self._gradients:
            return
        own = {id(one) for group in optimizer.param_groups for one in group["params"]}
        if not any(id(one) in own for one, _ in self._gradients):
            return
        # A loop that assigns other gradients has summed them itself.
        is_after_gap = self._has_unused and self._are_in_place()
        self._gradients = []
        self._has_unused = False
        if is_after_gap:
            self._num_gaps += 1
            self._check_count(_MAX_GAPS)
        elif self._num_steps > 1:
            self._is_watching = False
            self._num_gaps = 0

    def after_last_step(self) -> None:
        """Raise if the loop has ended, and each of its updates followed unused gradients."""
        self._check_count(_MAX_GAPS_AT_END)

    def _are_in_place(self) -> bool:
        return all(one.grad is not None and is_same(one.grad) for one, is_same in self._gradients)

    def _check_count(self, limit: int) -> None:
        if self._num_gaps >= limit:
            self._num_gaps = 0
            raise InvalidArgumentError(
                "optimizer.step(): expected an update in each step of the pool, but the loop's body has left steps "
                "out before every update. The pool replaces .grad in each step, so their batches were not trained. To "
                "accumulate gradients, raise batches_per_step, and call optimizer.step() in every step. To skip a "
                "step on purpose, call optimizer.zero_grad() instead. If you have used the gradients yourself, call "
                "zero_grad() afterwards"
            )


def _recognizer(gradient: Tensor) -> Callable[[Tensor], bool]:
    """Return a function that recognizes a gradient, even after clipping, without keeping it alive."""
    if type(gradient) is Tensor and gradient.is_sparse:  # Clipping replaces such a tensor.
        num_rows = gradient._nnz()
        return lambda other: other.is_sparse and other._nnz() == num_rows
    reference = weakref.ref(gradient)
    return lambda other: other is reference()
