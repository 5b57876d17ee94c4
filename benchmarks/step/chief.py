"""The main process of a comparison: it starts the workers, and runs one block of any system."""

from __future__ import annotations

import contextlib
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
from benchmarks.step import names
from benchmarks.step.models import MODELS
from benchmarks.step.setup import WARM_UP, Comparison, Start, states_of, step_all
from benchmarks.step.worker import Step, serve, train_alone
from gradquorum.torch import optim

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
        kind = optim.Adagrad if comparison.optimizer == "adagrad" else optim.SparseAdam
        self._ours = [kind(self._model.parameters(), comparison.lr)]
        self._ours[0].state.update(states_of(self._theirs))
        self._pipes = stack.enter_context(self._workers())
        self._server = stack.enter_context(gq.Server())
        self._merged: dict[int, float] = {}
        self._updated: list[float] = []

    def systems(self) -> dict[str, Callable[[int], Block]]:
        """Return by name the function that runs a block of each system; ours is the first."""
        everybody = self._comparison.num_workers
        systems = {names.OURS: self._with_torch_optim(names.OURS, 2), names.PARAMETERS: self._with_parameters()}
        if self._comparison.stragglers:
            systems[names.OURS_WAITING] = self._with_torch_optim(names.OURS_WAITING, everybody)
        systems[names.DDP] = lambda block: _block_of(self._ask("all_reduce", block), everybody)
        systems[names.HOGWILD] = self._hogwild
        if not self._comparison.stragglers:
            systems[names.ALONE] = functools.partial(self._alone, self._theirs)
            systems[names.OURS_ALONE] = functools.partial(self._alone, self._ours)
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

    def _ask(self, *call: Any, meanwhile: Callable[[], object] = bool) -> list[Any]:
        """Have all workers make a call, and return their answers."""
        for pipe in self._pipes:
            pipe.send(call)
        meanwhile()
        return [pipe.recv() for pipe in self._pipes]

    def _restore(self) -> None:
        self._start.restore_model(self._model, self._theirs)

    def _hogwild(self, block: int) -> Block:
        self._restore()
        return _block_of(self._ask("hogwild", block), self._comparison.num_workers)

    def _alone(self, optimizers: list[Any], block: int) -> Block:
        self._restore()
        return self._train_alone(self._model, optimizers)

    def _with_fbgemm(self) -> Callable[[int], Block]:
        from benchmarks.step.fbgemm import FbgemmModel

        model = FbgemmModel(self._model, self._batches, self._comparison.lr)

        def run(block: int) -> Block:
            model.restore(self._start)
            return self._train_alone(model, model.optimizers)

        return run

    def _train_alone(self, model: Any, optimizers: list[Any]) -> Block:
        steps = train_alone(model, optimizers, self._batches, [0.0] * len(self._batches), bool)
        return _block_of([steps], self._comparison.num_workers)

    def _group(self) -> gq.AccumulatorGroup:
        specs = gq.torch.module_specs(self._model, "MEAN_BY_COUNT")
        return self._server.group(specs, expected_workers=self._comparison.num_workers, max_per_worker=1)

    def _with_torch_optim(self, name: str, num_required: int) -> Callable[[int], Block]:
        parameters = dict(self._model.named_parameters())

        def update(gradients: Any, step: int) -> None:
            self._merged[step] = perf_counter()
            gq.torch.assign_grads(parameters, gradients)
            step_all(self._ours)
            self._updated.append(perf_counter())

        sync = gq.SyncReplicas(self._group(), num_required, num_workers=self._comparison.num_workers, update=update)
        self._ask("join", name, sync, None)
        return functools.partial(self._quorum, name, sync, self._restore)

    def _with_parameters(self) -> Callable[[int], Block]:
        def learning_rate(step: int) -> float:
            self._merged.setdefault(step, perf_counter())
            return self._comparison.lr

        group, kind = (
            self._group(),
            gq.optim.Adagrad if self._comparison.optimizer == "adagrad" else gq.optim.SparseAdam,
        )
        params = gq.Parameters(group, kind(learning_rate), init=dict(self._model.named_parameters()))
        tables = params._store._tables
        last = list(tables.values())[-1]

        def update_and_note(*arguments: Any, update: Any = last.update) -> None:
            update(*arguments)
            self._updated.append(perf_counter())

        def restore() -> None:
            for name, table in tables.items():
                for part in table.parts(len(table)):
                    shape = table.layout.spec.shape
                    values, *state = (torch.from_numpy(part[one]).view(shape) for one in table.layout.widths)
                    self._start.restore(name, values, state)
                table.num_updates = 0

        last.update = update_and_note
        sync = gq.SyncReplicas(group, 2, num_workers=self._comparison.num_workers, update=params)
        self._ask("join", names.PARAMETERS, sync, params)
        return functools.partial(self._quorum, names.PARAMETERS, sync, restore)

    def _quorum(self, name: str, sync: gq.SyncReplicas, restore: Callable[[], None], block: int) -> Block:
        restore()
        self._merged, self._updated, first = {}, [], sync.group.global_step
        run = functools.partial(sync.run, self._comparison.num_steps, timeout=120)
        workers = self._ask("quorum", name, block, first, meanwhile=run)
        rounds = [[steps[number] for steps in workers if number in steps] for number in range(len(self._updated))]
        paths = []
        for number in range(WARM_UP, len(rounds)):
            last, merged = max(rounds[number], key=lambda step: step.ended), self._merged[first + number]
            moments = self._updated[number - 1], last.began, last.computed, min(last.ended, merged), merged
            paths.append(np.diff([*moments, self._updated[number]]))
        phases = dict(zip(("wake-up", "gradient", "apply", "merge", "optimizer"), np.mean(paths, 0), strict=True))
        gradients = np.mean([len(steps) for steps in rounds[WARM_UP:]])
        return {"step": sum(phases.values()), "phases": phases, "gradients": gradients, "losses": _losses(rounds)}


def _block_of(processes: list[list[Step]], num_gradients: int) -> Block:
    """Return the block of processes that each make every step. DDP's gradient includes its all-reduce."""
    moments = np.array(processes)[:, WARM_UP:, :3]
    return {
        "step": np.ptp(moments) / moments.shape[1],
        "phases": dict(zip(("gradient", "optimizer"), np.diff(moments).mean((0, 1)), strict=True)),
        "gradients": num_gradients,
        "losses": _losses(zip(*processes, strict=True)),
    }


def _losses(rounds: Any) -> list[float]:
    return [float(np.mean([step.loss for step in steps])) for steps in rounds]
