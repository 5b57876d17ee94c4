"""The main process of a comparison: it starts the workers, and runs one block of any system."""

from __future__ import annotations

import contextlib
import copy
import functools
import importlib.util
import os
import tempfile
from collections.abc import Callable, Iterator
from time import perf_counter
from typing import Any

import numpy as np
import torch
import torch.multiprocessing

import gradquorum as gq
from benchmarks.step import names, pool
from benchmarks.step.models import MODELS
from benchmarks.step.setup import BATCHES_PER_STEP, WARM_UP, Comparison, Start, states_of, step_all
from benchmarks.step.worker import Step, serve, train_alone

Block = dict[str, Any]
"""A block's mean `step` time and `phases` in seconds, its mean `gradients` per step, and the `losses` of all steps."""


class Chief:
    """The driver. It keeps a model in shared memory, and a private copy so that one process can use huge pages."""

    def __init__(self, comparison: Comparison, stack: contextlib.ExitStack) -> None:
        torch.manual_seed(0)
        self._comparison, self._batches = comparison, comparison.joined_batches()
        self._model = MODELS[comparison.model](comparison.num_rows).share_memory()
        self._start = Start(self._model, self._batches)
        self._theirs = comparison.torch_optimizers(self._model)
        for state in states_of(self._theirs).values():
            for tensor in filter(torch.is_tensor, state.values()):
                tensor.share_memory_()
        self._own = copy.deepcopy(self._model)
        self._own_theirs = comparison.torch_optimizers(self._own)
        self._states = [states_of(self._own_theirs)[parameter] for parameter in self._own.parameters()]
        self._ours = [comparison.our_optimizer(self._model, self._states)]
        self._stack = stack
        self._pipes = stack.enter_context(self._workers())
        self._server = stack.enter_context(gq.Server())
        self._merged: dict[int, float] = {}
        self._updated: list[float] = []

    def systems(self) -> dict[str, Callable[[int], Block]]:
        """Return a function that runs one block for each system, by name. Our pool is first."""
        systems = {names.OURS: self._with_pool(), names.SYNC: self._with_torch_optim(names.SYNC, BATCHES_PER_STEP)}
        systems[names.DDP] = lambda block: _block_of(self._ask("all_reduce", block, False))
        systems[names.HOGWILD] = self._hogwild
        if self._comparison.stragglers:
            systems[names.BACKUP] = self._with_torch_optim(names.BACKUP, self._comparison.num_workers)
        else:
            systems[names.OURS_DDP] = lambda block: _block_of(self._ask("all_reduce", block, True))
            systems[names.ALONE] = functools.partial(self._alone, self._own_theirs)
            ours = [self._comparison.our_optimizer(self._own, self._states)]
            systems[names.OURS_ALONE] = functools.partial(self._alone, ours)
            systems[names.FUSED] = functools.partial(self._alone, ours, model=self._own.fused())
            if self._comparison.optimizer == "adagrad" and importlib.util.find_spec("fbgemm_gpu"):
                systems[names.FBGEMM] = self._with_fbgemm()
        return systems

    @contextlib.contextmanager
    def _workers(self) -> Iterator[list[Any]]:
        os.environ["GLOO_SOCKET_IFNAME"] = "lo"
        spawn, pipes, processes = torch.multiprocessing.get_context("spawn"), [], []
        with tempfile.TemporaryDirectory() as folder:
            for index in range(self._comparison.num_workers):
                ours, theirs = spawn.Pipe()
                arguments = (
                    theirs,
                    self._comparison,
                    index,
                    self._model,
                    self._theirs,
                    self._start,
                    f"file://{folder}/gloo",
                )
                processes.append(spawn.Process(target=serve, args=arguments, daemon=True))
                processes[-1].start()
                theirs.close()
                pipes.append(ours)
            yield pipes
            for pipe in pipes:
                pipe.send(None)
            for process in processes:
                process.join()

    def _ask(
        self, *call: Any, num_workers: int = BATCHES_PER_STEP, meanwhile: Callable[[], object] = bool
    ) -> list[Any]:
        """Call a method on the workers, and return their results."""
        for pipe in self._pipes[:num_workers]:
            pipe.send(call)
        meanwhile()
        return [pipe.recv() for pipe in self._pipes[:num_workers]]

    def _with_pool(self) -> Callable[[int], Block]:
        comparison, model = self._comparison, copy.deepcopy(self._model)
        optimizer = comparison.our_optimizer(model, self._states)
        steps = zip(*map(comparison.batches, range(BATCHES_PER_STEP)), strict=True)
        batches = [batch for step in steps for batch in step]
        workers = gq.torch.WorkerPool(model, BATCHES_PER_STEP, batches_per_step=BATCHES_PER_STEP)
        self._stack.enter_context(workers)

        def run(block: int) -> Block:
            self._start.restore_model(model, [optimizer])
            return _block_of([pool.train(workers, optimizer, batches, comparison, block)])

        return run

    def _restore(self) -> None:
        self._start.restore_model(self._model, self._theirs)
        self._start.restore_model(self._own, self._own_theirs)

    def _hogwild(self, block: int) -> Block:
        self._restore()
        return _block_of(self._ask("hogwild", block))

    def _alone(self, optimizers: list[Any], block: int, model: Any = None) -> Block:
        self._restore()
        return self._train_alone(model or self._own, optimizers)

    def _with_fbgemm(self) -> Callable[[int], Block]:
        from benchmarks.step.fbgemm import FbgemmModel

        model = FbgemmModel(self._model, self._batches, self._comparison.lr)

        def run(block: int) -> Block:
            model.restore(self._start)
            return self._train_alone(model, model.optimizers)

        return run

    def _train_alone(self, model: Any, optimizers: list[Any]) -> Block:
        steps = train_alone(model, optimizers, self._batches, [0.0] * len(self._batches), bool)
        return _block_of([steps])

    def _group(self, num_workers: int) -> gq.AccumulatorGroup:
        specs = gq.torch.module_specs(self._model)
        return self._server.group(specs, expected_workers=num_workers, max_per_worker=1)

    def _with_torch_optim(self, name: str, num_workers: int) -> Callable[[int], Block]:
        parameters = dict(self._model.named_parameters())

        def update(gradients: Any, step: int) -> None:
            self._merged[step] = perf_counter()
            gq.torch.assign_grads(parameters, gradients)
            step_all(self._ours)
            self._updated.append(perf_counter())

        sync = gq.SyncReplicas(self._group(num_workers), BATCHES_PER_STEP, num_workers=num_workers, update=update)
        self._ask("join", name, sync, num_workers=num_workers)
        return functools.partial(self._quorum, name, sync, num_workers)

    def _quorum(self, name: str, sync: gq.SyncReplicas, num_workers: int, block: int) -> Block:
        self._restore()
        self._merged, self._updated, first = {}, [], sync.group.global_step
        run = functools.partial(sync.run, self._comparison.num_steps, timeout=120)
        workers = self._ask("quorum", name, block, first, num_workers=num_workers, meanwhile=run)
        rounds = [[steps[number] for steps in workers if number in steps] for number in range(len(self._updated))]
        paths = []
        for number in range(WARM_UP, len(rounds)):
            last, merged = max(rounds[number], key=lambda step: step.ended), self._merged[first + number]
            moments = self._updated[number - 1], last.began, last.computed, min(last.ended, merged), merged
            paths.append(np.diff([*moments, self._updated[number]]))
        phases = dict(zip(("wake-up", "gradient", "apply", "merge", "optimizer"), np.mean(paths, 0), strict=True))
        gradients = np.mean([len(steps) for steps in rounds[WARM_UP:]])
        return {"step": sum(phases.values()), "phases": phases, "gradients": gradients, "losses": _losses(rounds)}


def _block_of(processes: list[list[Step]]) -> Block:
    """Summarize a block in which every process ran every step. The phase "gradient" includes all communication."""
    moments = np.array(processes)[:, WARM_UP:, :3]
    return {
        "step": np.ptp(moments) / moments.shape[1],
        "phases": dict(zip(("gradient", "optimizer"), np.diff(moments).mean((0, 1)), strict=True)),
        "gradients": BATCHES_PER_STEP,
        "losses": _losses(zip(*processes, strict=True)),
    }


def _losses(rounds: Any) -> list[float]:
    return [float(np.mean([step.loss for step in steps])) for steps in rounds]
