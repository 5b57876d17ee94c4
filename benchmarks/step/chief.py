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
from types import SimpleNamespace
from typing import Any

import numpy as np
import torch
import torch.multiprocessing

import gradquorum as gq
from benchmarks.step import names, pool
from benchmarks.step.models import MODELS, Batch
from benchmarks.step.setup import BATCHES_PER_STEP, WARM_UP, Comparison, Start, states_of, step_all
from benchmarks.step.worker import Step, serve, train_alone
from gradquorum import _native

Block = dict[str, Any]
"""The means of a block: `step` and its `phases` in seconds, and `gradients` in a step; the `losses` of all steps."""


class Chief:
    """Holds one model in shared memory, on which all systems but those with tables of their own take turns."""

    def __init__(self, comparison: Comparison, stack: contextlib.ExitStack) -> None:
        torch.manual_seed(0)
        self._comparison, self._batches = comparison, comparison.joined_batches()
        self._model = MODELS[comparison.model](comparison.num_rows).share_memory()
        self._start = Start(self._model, self._batches)
        self._theirs = comparison.torch_optimizers(self._model)
        for state in states_of(self._theirs).values():
            for tensor in filter(torch.is_tensor, state.values()):
                tensor.share_memory_()
        self._states = [states_of(self._theirs)[parameter] for parameter in self._model.parameters()]
        self._ours = [comparison.our_optimizer(self._model, self._states)]
        self._stack = stack
        self._pipes = stack.enter_context(self._workers())
        self._server = stack.enter_context(gq.Server())
        self._merged: dict[int, float] = {}
        self._updated: list[float] = []

    def systems(self) -> dict[str, Callable[[int], Block]]:
        """Return by name the function that runs a block of each system; ours is the first."""
        systems = {names.OURS: self._with_pool(), names.SYNC: self._with_torch_optim(names.SYNC, BATCHES_PER_STEP)}
        systems[names.DDP] = lambda block: _block_of(self._ask("all_reduce", block, False))
        systems[names.HOGWILD] = self._hogwild
        if self._comparison.stragglers:
            systems[names.BACKUP] = self._with_torch_optim(names.BACKUP, self._comparison.num_workers)
        else:
            systems[names.OURS_DDP] = lambda block: _block_of(self._ask("all_reduce", block, True))
            systems[names.PARAMETERS] = self._with_parameters()
            systems[names.ALONE] = functools.partial(self._alone, self._theirs)
            systems[names.OURS_ALONE] = functools.partial(self._alone, self._ours)
            systems[names.FUSED] = functools.partial(self._alone, self._ours, model=self._model.fused())
            systems[names.OWN_THREADS] = self._on_own_threads
            systems[names.HEAD] = self._with_head()
            if self._comparison.optimizer == "adagrad":  # with Adam's state, their tables would not fit
                systems[names.REPLICA] = self._with_replica()
                if importlib.util.find_spec("fbgemm_gpu"):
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
        """Have the workers make a call, and return their answers."""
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

    def _hogwild(self, block: int) -> Block:
        self._restore()
        return _block_of(self._ask("hogwild", block))

    def _alone(self, optimizers: list[Any], block: int, model: Any = None) -> Block:
        self._restore()
        return self._train_alone(model or self._model, optimizers)

    def _on_own_threads(self, block: int) -> Block:
        _native._allow_openmp(False)
        try:
            return self._alone(self._ours, block)
        finally:
            _native._allow_openmp(True)

    def _with_head(self) -> Callable[[int], Block]:
        """The limit of any library for tables: their outputs are there, and nobody uses the gradient of those."""
        vectors = [one.detach() for one in self._model.embed(self._batches[0])]

        def head(batch: Batch) -> Any:
            return self._model.head(batch, [one.detach().requires_grad_() for one in vectors])

        return functools.partial(self._alone, self._ours, model=head)

    def _with_replica(self) -> Callable[[int], Block]:
        group, params = gq.torch.make_parameters(self._model, gq.optim.Adagrad(self._comparison.lr))
        replica = gq.torch.make_replica(self._model, params)

        def step() -> None:
            gq.torch.apply_grad(group, replica, local_step=params.step)
            params.update(1)

        def run(block: int) -> Block:
            self._restore_parameters(params)
            return self._train_alone(replica.with_fetch, [SimpleNamespace(step=step, zero_grad=replica.zero_grad)])

        return run

    def _restore_parameters(self, params: gq.Parameters) -> None:
        for name, table in params._store._tables.items():
            for part in table.parts(len(table)):
                shape = table.layout.spec.shape
                values, *state = (torch.from_numpy(part[one]).view(shape) for one in table.layout.widths)
                self._start.restore(name, values, state)
            table.num_updates = 0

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
        specs = gq.torch.module_specs(self._model, "MEAN_BY_COUNT")
        return self._server.group(specs, expected_workers=num_workers, max_per_worker=1)

    def _with_torch_optim(self, name: str, num_workers: int) -> Callable[[int], Block]:
        parameters = dict(self._model.named_parameters())

        def update(gradients: Any, step: int) -> None:
            self._merged[step] = perf_counter()
            gq.torch.assign_grads(parameters, gradients)
            step_all(self._ours)
            self._updated.append(perf_counter())

        sync = gq.SyncReplicas(self._group(num_workers), BATCHES_PER_STEP, num_workers=num_workers, update=update)
        self._ask("join", name, sync, None, num_workers=num_workers)
        return functools.partial(self._quorum, name, sync, num_workers, self._restore)

    def _with_parameters(self) -> Callable[[int], Block]:
        def learning_rate(step: int) -> float:
            self._merged.setdefault(step, perf_counter())
            return self._comparison.lr

        group, kind = (
            self._group(BATCHES_PER_STEP),
            gq.optim.Adagrad if self._comparison.optimizer == "adagrad" else gq.optim.SparseAdam,
        )
        params = gq.Parameters(group, kind(learning_rate), init=dict(self._model.named_parameters()))
        last = list(params._store._tables.values())[-1]

        def update_and_note(*arguments: Any, update: Any = last.update) -> None:
            update(*arguments)
            self._updated.append(perf_counter())

        last.update = update_and_note
        sync = gq.SyncReplicas(group, BATCHES_PER_STEP, num_workers=BATCHES_PER_STEP, update=params)
        self._ask("join", names.PARAMETERS, sync, params)
        restore = functools.partial(self._restore_parameters, params)
        return functools.partial(self._quorum, names.PARAMETERS, sync, BATCHES_PER_STEP, restore)

    def _quorum(
        self, name: str, sync: gq.SyncReplicas, num_workers: int, restore: Callable[[], None], block: int
    ) -> Block:
        restore()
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
    """Return the block of processes that each make every step. The gradient includes all communication."""
    moments = np.array(processes)[:, WARM_UP:, :3]
    return {
        "step": np.ptp(moments) / moments.shape[1],
        "phases": dict(zip(("gradient", "optimizer"), np.diff(moments).mean((0, 1)), strict=True)),
        "gradients": BATCHES_PER_STEP,
        "losses": _losses(zip(*processes, strict=True)),
    }


def _losses(rounds: Any) -> list[float]:
    return [float(np.mean([step.loss for step in steps])) for steps in rounds]
