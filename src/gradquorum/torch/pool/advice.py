"""The chief's warnings about mistakes in the use of a pool that make training slow, inaccurate or ineffective."""

from __future__ import annotations

import collections
import contextlib
import logging
import weakref
from collections.abc import Iterator, Mapping
from time import monotonic, thread_time
from typing import Any

import torch
from torch.optim.optimizer import register_optimizer_step_pre_hook

from gradquorum.torch.pool.local.following import ChiefDeferredUpdates
from gradquorum.torch.pool.state import ASSIGN_A_COPY, Change, Key, ModelState
from gradquorum.torch.pool.totals import Growth, is_metric
from gradquorum.torch.report import ledger
from gradquorum.torch.weights.sparsified import SparsifiedWeight

_LARGE_TABLE = 1 << 20
"""Warn if an embedding with at least this many elements gets a dense gradient."""
_SLOW_SECONDS = 0.001
_SLOW_SHARE = 0.05
_SLOW_SENDS = 10
"""Warn after this many consecutive slow sends of one model attribute to the workers.

A send is slow if pickling takes at least `_SLOW_SECONDS`, and at least `_SLOW_SHARE` of the time since the last send.
Transferring and unpickling the attribute also take time, but the chief can measure only the pickling.
"""

_logger = logging.getLogger("gradquorum")

_seeds = weakref.WeakKeyDictionary[Any, int]()
"""For each model, the seed of its last pool that started at step 0. Reusing the seed repeats the random numbers."""


class Advisor:
    """Monitors one pool, and logs each warning once."""

    def __init__(self, model: Any, seed: int) -> None:
        self._model, self._seed, self._given = model, seed, set[str]()
        self._has_begun, self._with_gradient = False, set[int]()
        """`_with_gradient` holds the `id` of each parameter whose new gradient the optimizer has not applied yet."""
        self._growths: dict[str, Growth] = {}
        """For each buffer or attribute, a detector that tells whether it changes like a running total."""
        self._sent_at: dict[str, float] = {}
        self._num_slow_sends = collections.Counter[str]()
        before_step = weakref.WeakMethod(self._before_step)
        hook = register_optimizer_step_pre_hook(lambda optimizer, *_: (call := before_step()) and call(optimizer))
        self.close = weakref.finalize(self, hook.remove)

    def _advise(self, message: str) -> None:
        if message not in self._given:
            self._given.add(message)
            _logger.warning("%s", message)

    def after_backward(self, number: int, parameters: Mapping[str, Any], sums: Mapping[str, Any]) -> None:
        """Check `sums`, the gradients of step `number`, after they have been assigned to `.grad`."""
        if not self._has_begun and number == 0:
            if _seeds.get(self._model) == self._seed:
                self._advise(
                    "this pool draws the same random numbers as the model's last pool, because both started at step "
                    "0 with the same seed; open one pool around all epochs, or set pool.step"
                )
            _seeds[self._model] = self._seed
        is_first_step = not self._has_begun
        self._has_begun, self._with_gradient = True, {id(one) for one in parameters.values() if one.grad is not None}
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

    def before_state_changes(self, state: ModelState, changes: Mapping[Key, Change]) -> None:
        """Warn if `loss_of` seems to keep a running total in a buffer or attribute.

        Such a total would miss batches, because the chief keeps only the `changes` made by each step's first batch.
        """
        for key, change in changes.items():
            name = state.name_of(key)
            module = state.module_of(key)
            if name not in self._growths:
                self._growths[name] = Growth(module)
            if is_metric(module):
                self._warn_of_total(name.rpartition(".")[0])
            elif self._growths[name].shows_total(state.get(key), change.value):
                self._warn_of_total(name)

    def _warn_of_total(self, name: str) -> None:
        self._advise(
            f"loss_of adds to {name}, a running total, but the pool keeps only the change made by the first batch "
            "of each step. To count all batches, write `return loss, values` in loss_of, and sum the values in the "
            "loop's body: `for values in step.outputs: ...`"
        )

    @contextlib.contextmanager
    def sending(self, name: str) -> Iterator[None]:
        """Time the pickling of a changed attribute or buffer, and warn if it is consistently slow."""
        began = thread_time()
        yield
        cost = thread_time() - began
        now = monotonic()
        period = now - self._sent_at.get(name, now)
        self._sent_at[name] = now
        if cost < max(_SLOW_SECONDS, _SLOW_SHARE * period):
            self._num_slow_sends[name] = 0
            return
        self._num_slow_sends[name] += 1
        if self._num_slow_sends[name] == _SLOW_SENDS:
            self._advise(
                f"{name} slows the steps down, because all of it is sent to the workers whenever it changes. If "
                "loss_of does not read it, keep it outside the model, and fill it from step.outputs"
            )

    def after_loop(self, state: ModelState) -> None:
        """Warn if the pool missed an in-place change to a large buffer or attribute.

        The workers never received such a change. We do not raise, because a change after the last step is harmless.
        """
        for name in state.unseen_changes():
            self._advise(
                f"{name} was modified in place, and is too large for the pool to check completely in each "
                f"step. Any steps of this loop after that write used the old values; {ASSIGN_A_COPY}"
            )

    def _before_step(self, optimizer: Any) -> None:
        """Warn if the loop has cleared the pool's gradients before `optimizer.step()`."""
        ours = [one for group in optimizer.param_groups for one in group["params"] if id(one) in self._with_gradient]
        self._with_gradient.difference_update(map(id, ours))
        if ours and all(one.grad is None for one in ours):
            self._advise(
                "optimizer.step() has no gradients: the loop's body has cleared the gradients that the pool "
                "computed. Delete the zero_grad() call before optimizer.step(); the pool replaces .grad in each step"
            )
