"""The reference for pools: a single process that accumulates the gradients of the same batches."""

import contextlib
import itertools
import random
import types

import numpy as np
import torch


class PlainLoop:
    """An independent implementation of a pool's `backward`.

    With `on_workers`, only each step's first batch updates the statistics of `BatchNorm`, as in a pool's workers.
    """

    def __init__(self, model, batches_per_step, seed=0, on_workers=False):
        self.model, self.batches_per_step, self.seed, self.step = model, batches_per_step, seed, 0
        self.on_workers = on_workers

    def backward(self, loss_of, batches, weight=lambda batch: 1):
        batches = iter(batches)
        while drawn := list(itertools.islice(batches, self.batches_per_step)):
            self.model.zero_grad()
            shares, total = np.array([weight(batch) for batch in drawn]) / sum(map(weight, drawn)), 0.0
            outputs, states = [], [self._statistics()]
            for slot, (batch, share) in enumerate(zip(drawn, shares.tolist(), strict=True)):
                self._restore(states[0])
                with torch.random.fork_rng():
                    seeds = np.random.SeedSequence([self.seed, self.step, slot]).generate_state(3).tolist()
                    torch.manual_seed(seeds[0]), np.random.seed(seeds[1]), random.seed(seeds[2])
                    loss = loss_of(self.model, batch)
                    loss, output = loss if isinstance(loss, tuple) else (loss, None)
                    outputs.append(output)
                    loss = loss * share
                    loss.backward(retain_graph=True)  # The model may cache a part of the graph for the whole step.
                total, loss = total + loss.item(), None  # The graph would keep the parameters' old shapes.
                states.append(self._statistics())
            self._restore(states[1])
            self.step += 1
            yield types.SimpleNamespace(number=self.step - 1, loss=total, outputs=outputs)

    def _statistics(self):
        norms = [one for one in self.model.modules() if self.on_workers and hasattr(one, "running_mean")]
        return [(buffer, buffer.clone()) for norm in norms for buffer in norm.buffers()]

    def _restore(self, statistics):
        for buffer, values in statistics:
            buffer.data.copy_(values)


def in_one_process(model, optimizer):
    """Stand in for a pool with two batches per step."""
    loop = PlainLoop(model, 2)
    loop.gathered = contextlib.nullcontext
    return contextlib.nullcontext(loop)
