"""The model `towers` in a `gq.torch.WorkerPool`, with the training loop from the manual."""

from __future__ import annotations

import contextlib
import itertools
import time
from collections.abc import Callable
from typing import Any

import numpy as np
import torch

import gradquorum as gq
from benchmarks.ray_step.actors import INIT, TABLES
from benchmarks.ray_step.blocks import Block
from benchmarks.step.models import DIM
from benchmarks.step.setup import WARM_UP, Comparison
from gradquorum.ray import Target


def loss_of(model: Any, batch: tuple[torch.Tensor, ...]) -> torch.Tensor:
    users, items, labels = batch
    logits = (model.user(users) * model.item(items)).sum(1)
    return torch.nn.functional.binary_cross_entropy_with_logits(logits, labels)


def with_pool(comparison: Comparison, batch_size: int, stack: contextlib.ExitStack) -> Callable[[int], Block]:
    """Return the function that runs a block with a pool and one shard, on the other systems' batches."""
    num_workers = comparison.num_workers
    steps = zip(*map(comparison.batches, range(num_workers)), strict=True)
    batches = [tuple(one[:batch_size] for one in (*batch.ids, batch.labels)) for batch in itertools.chain(*steps)]
    model = torch.nn.ModuleDict({name: torch.nn.Embedding(comparison.num_rows, DIM, device="meta") for name in TABLES})
    optimizer = torch.optim.Adagrad(model.parameters(), comparison.lr)
    options = {"target": Target(1), "optimizer": optimizer, "worker_options": {"num_cpus": 0}}
    pool = stack.enter_context(gq.torch.WorkerPool(model, num_workers, batches_per_step=num_workers, **options))
    for column, name in enumerate(TABLES):  # The touched rows get the same initial values as in the other systems.
        torch.nn.init.zeros_(model[name].weight)
        ids = torch.cat([batch[column] for batch in batches]).unique().numpy()
        pool.parameters.assign(f"{name}.weight", ids, INIT.draw(0, name, ids, DIM).astype(np.float32))

    def run(block: int) -> Block:
        moments, losses, began = [], [], time.process_time()
        for step in pool.backward(loss_of, batches):
            computed = time.perf_counter()
            optimizer.step()
            moments.append((computed, time.perf_counter()))
            losses.append(step.loss)
        computed, updated = np.array(moments[WARM_UP:]).T
        return {
            "step": np.diff(updated).mean(),
            "phases": {"backward": (computed[1:] - updated[:-1]).mean(), "update": (updated - computed)[1:].mean()},
            "gradients": num_workers,
            "losses": losses,
            "cpu": {"chief": (time.process_time() - began) / len(losses)},
        }

    return run
