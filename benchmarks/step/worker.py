"""A worker process. The chief calls its methods through a pipe to run one block of steps at a time."""

from __future__ import annotations

import copy
import time
import warnings
from collections.abc import Callable
from time import perf_counter  # On Linux, all processes share this clock.
from typing import Any, NamedTuple

import torch
import torch.distributed

import gradquorum as gq
from benchmarks.harness import tuning
from benchmarks.step.models import Batch, Model
from benchmarks.step.setup import BATCHES_PER_STEP, WARM_UP, Comparison, Start, states_of, step_all


class Step(NamedTuple):
    """The timestamps and the loss of one step in one process."""

    began: float
    computed: float
    ended: float
    loss: float


def train_alone(
    model: Callable[[Batch], Any],
    optimizers: list[Any],
    batches: list[Batch],
    delays: list[float],
    meet: Callable[[], Any],
) -> list[Step]:
    """Run a plain PyTorch training loop. Call `meet` when the warm-up ends."""
    steps = []
    for number, (batch, delay) in enumerate(zip(batches, delays, strict=False)):
        if number == WARM_UP:
            meet()
        began = perf_counter()
        loss = _backward(model(batch), delay)
        computed = perf_counter()
        step_all(optimizers)
        steps.append(Step(began, computed, perf_counter(), loss))
    return steps


def _backward(loss: Any, delay: float) -> float:
    if delay:
        time.sleep(delay)
    loss.backward()
    return loss.item()


class Worker:
    def __init__(
        self, comparison: Comparison, index: int, model: Model, optimizers: list[Any], start: Start, rendezvous: str
    ) -> None:
        self._comparison, self._index, self._start = comparison, index, start
        self._model, self._optimizers = model, optimizers  # Both are in shared memory.
        self._batches = comparison.batches(index)
        self._handles: dict[str, Any] = {}
        if index == BATCHES_PER_STEP:  # Only `SyncReplicas` uses the backup worker.
            return
        for state in states_of(optimizers).values():  # Touch the pages, so that the first blocks have no page faults.
            for tensor in filter(torch.is_tensor, state.values()):
                tensor.mul_(1)
        torch.distributed.init_process_group("gloo", rendezvous, rank=index, world_size=BATCHES_PER_STEP)
        self._own = copy.deepcopy(model)
        self._theirs = comparison.torch_optimizers(self._own)
        self._ours = [comparison.our_optimizer(self._own, map(states_of(self._theirs).get, self._own.parameters()))]
        self._replica = torch.nn.parallel.DistributedDataParallel(self._own, init_sync=False)

    def join(self, name: str, sync: gq.SyncReplicas) -> None:
        self._handles[name] = sync.worker(self._index), self._model.fused()

    def all_reduce(self, block: int, with_ours: bool) -> list[Step]:
        optimizers = self._ours if with_ours else self._theirs
        self._start.restore_model(self._own, optimizers)
        delays = self._comparison.delays(self._index, block)
        return train_alone(self._replica, optimizers, self._batches, delays, torch.distributed.barrier)

    def hogwild(self, block: int) -> list[Step]:
        for state in states_of(self._optimizers).values():
            state["step"] *= 0 if isinstance(state["step"], int) else 1  # The chief has reset the shared counters.
        delays = self._comparison.delays(self._index, block)
        return train_alone(self._model, self._optimizers, self._batches, delays, torch.distributed.barrier)

    def quorum(self, name: str, block: int, first_step: int) -> dict[int, Step]:
        """Return the steps whose gradients were accepted, by their index in the block."""
        handle, model = self._handles[name]
        steps = {}
        delays = iter(self._comparison.delays(self._index, block))
        for step in handle:
            if step - first_step >= len(self._batches):
                return steps
            began, batch = perf_counter(), self._batches[step - first_step]
            loss = _backward(model(batch), next(delays))
            computed = perf_counter()
            receipt = gq.torch.apply_grad(handle, model)
            model.zero_grad()
            if receipt:
                steps[step - first_step] = Step(began, computed, perf_counter(), loss)
        raise RuntimeError("`SyncReplicas` was closed during a block")


def serve(pipe: Any, *arguments: Any) -> None:
    tuning.flush_subnormals()
    torch.set_num_threads(1)
    warnings.filterwarnings("ignore", "Sparse invariant checks")
    worker = Worker(*arguments)
    for method, *rest in iter(pipe.recv, None):
        pipe.send(getattr(worker, method)(*rest))
    if torch.distributed.is_initialized():
        torch.distributed.destroy_process_group()
