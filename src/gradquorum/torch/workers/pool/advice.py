"""The chief's checks for mistakes in the use of a pool, and its warnings about slow training."""

from __future__ import annotations

import logging
import weakref
from collections.abc import Mapping, Sequence
from typing import Any

import torch
from torch.optim.optimizer import Optimizer, register_optimizer_step_pre_hook

from gradquorum.pool.mirror.costs import SlowValues
from gradquorum.torch.report import ledger
from gradquorum.torch.weights.sparsified.weight import SparsifiedWeight
from gradquorum.torch.workers.pool.cleared import ClearedGradients
from gradquorum.torch.workers.pool.local.following import ChiefDeferredUpdates
from gradquorum.torch.workers.pool.skipped import SkippedSteps

_LARGE_TABLE = 1 << 20
"""Warn if an embedding with at least this many elements gets a dense gradient."""
_SLOW_SHARE = 0.05
"""Warn if pickling one value takes this share of the steps. The chief cannot measure the rest of a send."""

_logger = logging.getLogger("gradquorum")


class Advisor:
    """Monitors one pool, and logs each warning once."""

    def __init__(self, model: Any) -> None:
        self._model, self._given = model, set[str]()
        self._has_begun = False
        self._cleared = ClearedGradients()
        self.skipped = SkippedSteps()
        self.sending = SlowValues(_SLOW_SHARE, self._warn_of_slow_sends).timing
        """Times the pickling of a changed value."""
        # The hook must not keep the pool's parameters alive.
        before_update = weakref.WeakMethod(self._before_update)

        def hook(optimizer: Optimizer, args: Sequence[object], kwargs: Mapping[str, object]) -> None:
            if (method := before_update()) is not None:
                method(optimizer, any(map(callable, (*args[1:], *kwargs.values()))))

        self.close = weakref.finalize(self, register_optimizer_step_pre_hook(hook).remove)

    def _before_update(self, optimizer: Optimizer, has_closure: bool) -> None:
        self._cleared.before_update(optimizer, has_closure)
        self.skipped.before_update(optimizer)

    def after_last_step(self) -> None:
        """Raise if a loop that has ended did not apply its gradients."""
        self._cleared.after_last_step()
        self.skipped.after_last_step()

    def _advise(self, message: str) -> None:
        if message not in self._given:
            self._given.add(message)
            _logger.warning("%s", message)

    def after_backward(self, parameters: Mapping[str, Any], sums: Mapping[str, Any]) -> None:
        """Check `sums`, the gradients of a step, after they have been assigned to `.grad`."""
        self._cleared.after_backward(parameters.values())
        self.skipped.after_backward(parameters.values())
        is_first_step = not self._has_begun
        self._has_begun = True
        for name, gradient in sums.items():
            if type(gradient) is torch.Tensor and not gradient.is_sparse and gradient.numel() >= _LARGE_TABLE:
                module = self._model.get_submodule(name.rpartition(".")[0])
                if isinstance(module, torch.nn.Embedding | torch.nn.EmbeddingBag):
                    weight = parameters[name]
                    # Under `gradquorum run`, the gradient is dense only until the first optimizer step, so do not warn.
                    if ledger.is_enabled and is_first_step:
                        continue
                    remedy = "create the embedding with sparse=True, or on one machine call gq.torch.sparsify(model)"
                    if module.sparse or (
                        type(weight) is SparsifiedWeight and type(weight.deferred) is ChiefDeferredUpdates
                    ):
                        remedy = "the loss reads the whole table, so penalize or score only the rows of the batch"
                    self._advise(
                        f"{name} gets a dense gradient, so each batch costs as much as the whole table: {remedy}"
                    )

    def _warn_of_slow_sends(self, name: str) -> None:
        self._advise(
            f"{name} slows the steps down, because all of it is sent to the workers whenever it changes. If "
            "loss_of does not read it, keep it in a variable that loss_of does not refer to"
        )
