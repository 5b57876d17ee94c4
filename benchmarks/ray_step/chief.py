"""The driver of a comparison: it starts the actors, runs one block of any system, and measures their memory."""

from __future__ import annotations

import contextlib
import functools
import os
import re
import tempfile
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any

import numpy as np
import ray

import gradquorum as gq
from benchmarks.harness.ray_actors import SHARD, actors_of
from benchmarks.ray_step.actors import INIT, TABLES, Bare, Step, Worker, specs_of
from benchmarks.ray_step.blocks import Block, name_of
from benchmarks.step.models import DIM
from benchmarks.step.setup import WARM_UP, Comparison
from gradquorum.ray import Target

Roles = dict[str, list[Any]]
"""Actors by their role."""


class Chief:
    """The driver. All systems share the workers, but each has its own tables, with the same initial values."""

    def __init__(self, comparison: Comparison, batch_size: int, stack: contextlib.ExitStack) -> None:
        self._comparison, self._stack = comparison, stack
        self._workers = [_start(Worker, comparison, index, batch_size) for index in range(comparison.num_workers)]

    def with_bare(self) -> Callable[[int], Block]:
        """Return the function that runs a block with the bare actor."""
        bare = _start(Bare, self._comparison)

        def run(block: int) -> list[list[Step]]:
            return ray.get([worker.with_bare.remote(bare, block) for worker in self._workers])

        return functools.partial(self._measure, run, {"actor": [bare]})

    def with_parameters(self, num_required: int, num_shards: int) -> Callable[[int], Block]:
        """Return the function that runs a block with `gq.Parameters`."""
        name, sync = self._open(num_required, num_shards, gq.optim.Adagrad(self._comparison.lr))
        return functools.partial(self._measure, functools.partial(self._train, name, sync), actors_of(name))

    def memory(self, num_shards: int) -> dict[str, int]:
        """Train for one block and save. Return the maximum resident bytes among the processes of each role."""

        class Idle:  # This class is local, so that its actor does not import this module.
            pass

        optimizer = gq.optim.Adagrad(initial_accumulator_value=0.1)  # A nonzero value makes all state pages resident.
        name, sync = self._open(self._comparison.num_workers, num_shards, optimizer)
        idle = [_start(Idle)]
        self._train(name, sync, 0)
        shards = actors_of(name)[SHARD]
        training = _resident_bytes(shards, "VmRSS")
        with tempfile.TemporaryDirectory() as folder:
            sync.params.save(folder)
        return {
            "worker": _resident_bytes(self._workers, "VmHWM"),
            "chief": _status_bytes(os.getpid(), "VmHWM"),
            "idle": _resident_bytes(idle, "VmRSS"),
            "shard": training,
            "shard_peak": _resident_bytes(shards, "VmHWM"),
            "share": len(TABLES) * self._comparison.num_rows * DIM * 4 * 2 // num_shards,  # Rows and state are float32.
        }

    def _open(self, num_required: int, num_shards: int, optimizer: Any) -> tuple[str, gq.SyncReplicas]:
        num_workers = self._comparison.num_workers
        name = name_of(num_required, num_workers, num_shards)
        group = gq.AccumulatorGroup(
            specs_of(self._comparison.num_rows),
            shared_name=name,
            target=Target(num_shards),
            expected_workers=num_workers,
            max_per_worker=1,
        )
        self._stack.enter_context(group)
        params = self._stack.enter_context(gq.Parameters(group, optimizer, init=INIT))
        sync = self._stack.enter_context(gq.SyncReplicas(group, num_required, num_workers=num_workers, update=params))
        ray.get([worker.join.remote(name, sync, params) for worker in self._workers])
        return name, sync

    def _train(self, name: str, sync: gq.SyncReplicas, block: int) -> list[list[Step]]:
        first_step = sync.group.global_step
        calls = [worker.with_parameters.remote(name, block, first_step) for worker in self._workers]
        try:
            sync.run(self._comparison.num_steps, timeout=30)
        except gq.DeadlineExceededError:
            ray.get(ray.wait(calls, timeout=0)[0])  # A worker's exception is more informative than the timeout.
            raise
        return ray.get(calls)

    def _measure(self, run: Callable[[int], list[list[Step]]], roles: Roles, block: int) -> Block:
        roles = {"worker": self._workers, **roles}
        before = _cpu_seconds(roles)
        steps = [step for worker in run(block) for step in worker]
        after, num_steps = _cpu_seconds(roles), self._comparison.num_steps
        return _block_of(steps, num_steps) | {"cpu": {role: (after[role] - before[role]) / num_steps for role in after}}


def _block_of(steps: list[Step], num_steps: int) -> Block:
    """Return a block's means. A step ends when a worker has the next step's rows, so the last step is not timed."""
    used = [[step for step in steps if step.number == number and step.is_used] for number in range(num_steps)]
    beginnings = [min(step.rows_arrived for step in round_) for round_ in used[WARM_UP:]]
    timed = [step for step in steps if WARM_UP <= step.number < num_steps - 1]
    return {
        "step": np.diff(beginnings).mean(),
        "phases": {name: np.mean([step.phases[name] for step in timed]) for name in timed[0].phases},
        "gradients": np.mean([len(round_) for round_ in used[WARM_UP:-1]]),
        "bytes": np.mean([step.num_bytes for step in timed]),
        "losses": [np.mean([step.loss for step in round_]) for round_ in used],
    }


def _start(kind: type, *arguments: Any) -> Any:
    return ray.remote(kind).options(num_cpus=0).remote(*arguments)


def _call_in(actors: list[Any], function: Callable[[], Any]) -> list[Any]:
    return ray.get([actor.__ray_call__.remote(lambda _: function()) for actor in actors])


def _cpu_seconds(roles: Roles) -> dict[str, float]:
    """Return the mean CPU time of each role's processes. This process has the role "chief"."""
    seconds = {role: np.mean(_call_in(actors, time.process_time)) for role, actors in roles.items()}
    return seconds | {"chief": time.process_time()}


def _resident_bytes(actors: list[Any], field: str) -> int:
    return max(_status_bytes(pid, field) for pid in _call_in(actors, os.getpid))


def _status_bytes(pid: int, field: str) -> int:
    """Return a size from Linux's status of a process. `VmRSS` is the resident size, and `VmHWM` is its peak."""
    (kibibytes,) = re.findall(rf"{field}:\s*(\d+)", Path(f"/proc/{pid}/status").read_text())
    return int(kibibytes) << 10
