"""Detects a leftover `zero_grad()`, which clears a pool's gradients before the optimizer has applied them."""

from __future__ import annotations

import logging
import math
import weakref
from collections.abc import Iterable, Sequence

import torch
from torch import Tensor
from torch.optim import Optimizer

from gradquorum.core.errors import InvalidArgumentError

_MAX_CLEARED = 20
"""Raise in `optimizer.step()` once this many steps in a row were cleared. A loop may skip a few steps on purpose."""
_MAX_CLEARED_AT_END = 2
"""The same limit at the end of a loop, so that a short loop does not escape the check."""
_CURE = (
    "Delete the zero_grad() call before optimizer.step(); the pool replaces .grad in each step. To skip an update on "
    "purpose, do not call optimizer.step()"
)

_logger = logging.getLogger("gradquorum")


class ClearedGradients:
    """Watches each optimizer until it has applied one of the pool's gradients.

    A leftover `zero_grad()` clears every step. So an optimizer that has trained once skips its steps on purpose, and so
    does a loop that clears non-finite gradients.
    """

    def __init__(self) -> None:
        self._trained = weakref.WeakSet[Optimizer]()
        self._pending: dict[int, Tensor] = {}
        """The parameters that got a gradient in this step, by `id`."""
        self._usable: set[int] = set()
        """The `id` of each parameter whose gradient was measured to be nonzero, if all gradients were finite."""
        self._is_first_step = True
        self._is_suspicious = False
        """Whether an optimizer has found no gradients since the last update. Only then are all steps measured."""
        self._is_applied = False
        """Whether an optimizer has applied gradients in this step."""
        self._has_warned = False
        self._num_cleared = 0

    def after_backward(self, parameters: Iterable[Tensor]) -> None:
        """Record the gradients that the pool has just assigned."""
        self._pending = {id(one): one for one in parameters if one.grad is not None}
        self._usable = set()
        self._is_applied = False
        if self._is_first_step or self._is_suspicious:
            norms = {key: norm_of_gradient(one) for key, one in self._pending.items()}
            if all(map(math.isfinite, norms.values())):
                self._usable = {key for key, norm in norms.items() if norm}
        self._is_first_step = False

    def after_last_step(self) -> None:
        """Raise if the loop has ended, and its steps were cleared."""
        self._check_count(_MAX_CLEARED_AT_END)

    def before_update(self, optimizer: Optimizer, has_closure: bool) -> None:
        """Raise if the loop keeps clearing the gradients before its updates."""
        # A closure computes its gradients after this hook has run.
        if not has_closure and optimizer not in self._trained:
            ours = [one for group in optimizer.param_groups for one in group["params"] if id(one) in self._pending]
            if not ours:
                return
            if not any(map(norm_of_gradient, ours)):
                self._report_cleared(ours)
                return
            self._trained.add(optimizer)
        self._is_applied = True
        self._is_suspicious = False
        self._num_cleared = 0

    def _report_cleared(self, parameters: Sequence[Tensor]) -> None:
        """Handle an optimizer's step in which its `parameters` have no gradients, or only zeros."""
        self._is_suspicious = not self._is_applied
        if self._usable.isdisjoint(map(id, parameters)):
            return
        # Clearing only a part of the model is a way to freeze that part, so it never raises.
        if not self._is_applied and not any(map(norm_of_gradient, self._pending.values())):
            self._usable = set()  # Count the step once, even if it has several optimizers.
            self._num_cleared += 1
            self._check_count(_MAX_CLEARED)
        if not self._has_warned:
            self._has_warned = True
            _logger.warning("optimizer.step() has no gradients, because the loop's body has cleared them. %s", _CURE)

    def _check_count(self, limit: int) -> None:
        if (count := self._num_cleared) >= limit:
            self._num_cleared = 0
            raise InvalidArgumentError(
                f"optimizer.step(): expected the pool's gradients, but the loop's body cleared them in all {count} "
                f"steps, so nothing was trained. {_CURE}"
            )


def norm_of_gradient(parameter: Tensor) -> float:
    """Return the norm of a parameter's gradient, or 0 if it has none."""
    gradient = parameter.grad
    if gradient is None:
        return 0.0
    if type(gradient) is not Tensor:
        return float(gradient.norm())
    with torch.inference_mode():  # The values of a sparse tensor from this mode can be read only in it.
        gradient = gradient.detach()
        return float((gradient.coalesce().values() if gradient.is_sparse else gradient).norm())
