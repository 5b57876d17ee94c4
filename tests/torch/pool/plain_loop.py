"""The reference for pools: a single process that accumulates the gradients of the same batches."""

import contextlib
import copy
import itertools
import random
import types

import numpy as np
import torch


class PlainLoop:
    """An independent implementation of a pool's `backward`."""

    def __init__(self, model, batches_per_step, seed=0):
        self.model, self.batches_per_step, self.seed, self.step = model, batches_per_step, seed, 0

    def backward(self, loss_of, batches, weight=lambda batch: 1):
        batches = iter(batches)
        while drawn := list(itertools.islice(batches, self.batches_per_step)):
            self.model.zero_grad()
            shares, total = np.array([weight(batch) for batch in drawn]) / sum(map(weight, drawn)), 0.0
            before, outputs = self._state(), []
            for slot, (batch, share) in enumerate(zip(drawn, shares.tolist(), strict=True)):
                self._restore(before)
                with torch.random.fork_rng():
                    seeds = np.random.SeedSequence([self.seed, self.step, slot]).generate_state(3).tolist()
                    torch.manual_seed(seeds[0]), np.random.seed(seeds[1]), random.seed(seeds[2])
                    loss = loss_of(self.model, batch)
                    loss, output = loss if isinstance(loss, tuple) else (loss, None)
                    outputs.append(output)
                    loss = loss * share
                    loss.backward()
                total, loss = total + loss.item(), None  # The graph would keep the parameters' old shapes.
                kept = self._state() if slot == 0 else kept  # noqa: F821
            self._restore(kept)
            self.step += 1
            yield types.SimpleNamespace(number=self.step - 1, loss=total, outputs=outputs)

    def _state(self):
        """Return copies of all buffers and simple attributes. A tensor with a graph counts as None."""
        simple = type(None), bool, int, float, str, torch.Tensor
        return [
            (holder, name, None if getattr(value, "grad_fn", None) else copy.deepcopy(value))
            for module in self.model.modules()
            for holder in (vars(module), module._buffers)
            for name, value in holder.items()
            if isinstance(value, simple)
        ]

    def _restore(self, state):
        for holder, name, value in state:
            holder[name] = copy.deepcopy(value)


def in_one_process(model, optimizer):
    """Stand in for a pool with two batches per step."""
    loop = PlainLoop(model, 2)
    loop.gathered = contextlib.nullcontext
    return contextlib.nullcontext(loop)
