"""Warnings of mistakes that a loop survives: it would only train slowly, badly or not at all."""

from __future__ import annotations

import logging
import weakref
from collections.abc import Mapping
from typing import Any

import torch
from torch.optim.optimizer import register_optimizer_step_pre_hook

_LARGE_TABLE = 1 << 20
"""Warn if an embedding with at least this many elements gets a dense gradient."""

_logger = logging.getLogger("gradquorum")

_seeds = weakref.WeakKeyDictionary[Any, int]()
"""For each model, the seed of its last pool that made a step 0."""


class Advisor:
    """Watches one pool, and logs each piece of advice once."""

    def __init__(self, model: Any, seed: int) -> None:
        self._model, self._seed, self._given = model, seed, set[str]()
        self._has_begun, self._with_gradient = False, set[int]()
        """The latter: the `id` of each parameter that got a gradient in this step, until an optimizer has had it."""
        before_step = weakref.WeakMethod(self._before_step)
        hook = register_optimizer_step_pre_hook(lambda optimizer, *_: (call := before_step()) and call(optimizer))
        self.close = weakref.finalize(self, hook.remove)

    def _advise(self, message: str) -> None:
        if message not in self._given:
            self._given.add(message)
            _logger.warning("%s", message)

    def after_backward(self, number: int, parameters: Mapping[str, Any], sums: Mapping[str, Any]) -> None:
        """Look at a step's gradients, once they are in `.grad`."""
        if not self._has_begun and number == 0:
            if _seeds.get(self._model) == self._seed:
                self._advise(
                    "this pool draws the same random numbers as the model's last pool, since both began at step 0 with "
                    "one seed; open one pool around all epochs, or set pool.step"
                )
            _seeds[self._model] = self._seed
        self._has_begun, self._with_gradient = True, {id(one) for one in parameters.values() if one.grad is not None}
        for name, gradient in sums.items():
            if type(gradient) is torch.Tensor and not gradient.is_sparse and gradient.numel() >= _LARGE_TABLE:
                module = self._model.get_submodule(name.rpartition(".")[0])
                if isinstance(module, torch.nn.Embedding | torch.nn.EmbeddingBag):
                    remedy = (
                        "penalise or score only the rows of the batch" if module.sparse else "make it with sparse=True"
                    )
                    self._advise(
                        f"{name} gets a dense gradient, so each batch costs as much as the whole table: {remedy}"
                    )

    def _before_step(self, optimizer: Any) -> None:
        ours = [one for group in optimizer.param_groups for one in group["params"] if id(one) in self._with_gradient]
        self._with_gradient.difference_update(map(id, ours))
        if ours and all(one.grad is None for one in ours):
            self._advise(
                "optimizer.step() has no gradients: the loop's body has cleared those of the pool. Delete the "
                "zero_grad() before it; the pool replaces .grad in each step"
            )
