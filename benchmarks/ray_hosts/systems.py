"""The systems that train a case on the cluster of `hosts.py`. Each is a context manager that gives a `System`."""

from __future__ import annotations

import asyncio
import contextlib
import os
import tempfile
from collections.abc import Callable, Iterator, Sequence
from functools import partial
from typing import Any

import numpy as np
import ray
import scipy.sparse
from ray.actor import ActorHandle

import gradquorum as gq
from benchmarks.accumulator.rivals.numpy_reduceat import grouped
from benchmarks.accumulator.whole_rounds.systems import TIMEOUT
from benchmarks.ray_hosts import hosts
from benchmarks.ray_hosts.cases import Arrays, Case, Sparse
from benchmarks.ray_hosts.timing import System, timed

_INLINE_BYTES = 100_000
"""Ray sends a reply up to this size directly, and a larger one through its object store."""


class _Worker:
    """A process that serves one system in all cases, since processes start slowly."""

    def __init__(self, index: int, host: int) -> None:
        self._index = index
        self._rank: Any = None
        os.environ["GLOO_SOCKET_IFNAME"] = hosts.interface_of(host)

    def run(self, job: Callable[[int], None]) -> None:
        job(self._index)

    def join_group(self, case: Case, store: str) -> None:
        from benchmarks.ray_hosts.with_gloo import Rank  # Only Gloo's workers import PyTorch.

        self._rank = Rank(case, self._index, store)

    def turn(self, num_steps: int) -> float:
        return timed(self._rank.step, num_steps)

    def read(self, ids: Arrays) -> Arrays:
        return self._rank.read(ids)

    def leave_group(self) -> None:
        self._rank.close()
        self._rank = None


def start_workers(number: int, places: Sequence[int]) -> list[ActorHandle]:
    """Start workers, and spread them evenly over these hosts."""
    chosen = [places[index % len(places)] for index in range(number)]
    return [_start(_Worker, host, index, host) for index, host in enumerate(chosen)]


def _start(kind: type, host: int, *arguments: object) -> ActorHandle:
    return ray.remote(kind).options(num_cpus=0, enable_task_events=False, resources=hosts.on(host)).remote(*arguments)


@contextlib.contextmanager
def _running(workers: Sequence[ActorHandle], job: Callable[[int], None], stop: Callable[[], None]) -> Iterator[None]:
    """Run a job in each worker until the ``with`` block ends. `stop` must make the jobs return."""
    results = [worker.run.remote(job) for worker in workers]
    try:
        yield
    finally:
        stop()
        ray.get(results, timeout=TIMEOUT)  # A worker's exception is more informative than the chief's timeout.


def _work(group: gq.AccumulatorGroup, params: gq.Parameters, case: Case, index: int) -> None:
    sparse, dense = case.gradient(index)
    wanted = {name: ids for name, (ids, _) in sparse.items()} | dict.fromkeys(dense)
    gradient = sparse | dense
    with group.worker(index) as worker:
        for _ in worker:
            params.lookup(wanted)
            worker.apply(gradient, wait=True)


@contextlib.contextmanager
def ours(case: Case, workers: Sequence[ActorHandle], *, engine: str, direct: bool) -> Iterator[System]:
    """The workers run the manual's loop. The coordinator and all shards are on the head, like the rival's actor."""
    members = {name: gq.SparseSpec("float32", shape, "MEAN_BY_COUNT") for name, shape in case.table_shapes.items()}
    members |= {name: gq.DenseSpec("float32", (size,)) for name, size in case.dense_sizes.items()}
    target = gq.ray.Target(num_shards=case.num_shards, resources=hosts.on(hosts.HEAD), direct=direct)
    group = gq.AccumulatorGroup(members, target=target, engine=engine)
    with (
        gq.Parameters(group, gq.optim.SGD(1.0)) as params,
        _running(workers, partial(_work, group, params, case), partial(group.close, for_all=True)),
    ):
        step = partial(params.update, case.num_workers, timeout=TIMEOUT)
        yield System(partial(timed, step), lambda ids: params.lookup(ids | dict.fromkeys(case.dense_sizes)))


class _Holder:
    """The rival: an async actor with all parameters, but no quorum, validation or recovery."""

    def __init__(self, case: Case) -> None:
        self._case = case
        self._tables = {name: np.zeros(shape, np.float32) for name, shape in case.table_shapes.items()}
        self._dense = {name: np.zeros(size, np.float32) for name, size in case.dense_sizes.items()}
        self._published: Arrays | ray.ObjectRef = self._dense
        self._arrived: asyncio.Queue[tuple[Sparse, Arrays]] = asyncio.Queue()
        self._updated = asyncio.Event()

    async def exchange(self, sparse: Sparse, dense: Arrays) -> tuple[Arrays, Arrays | ray.ObjectRef]:
        """Receive a gradient, wait for the update, and return the parameters for the next step."""
        self._arrived.put_nowait((sparse, dense))
        await self._updated.wait()
        return {name: self._tables[name][ids] for name, (ids, _) in sparse.items()}, self._published

    async def update(self) -> None:
        gradients = [await self._arrived.get() for _ in range(self._case.num_workers)]
        share = np.float32(1 / len(gradients))
        for name, table in self._tables.items():
            all_ids, rows = map(np.concatenate, zip(*(sparse[name] for sparse, _ in gradients), strict=True))
            order, ids, starts, _ = grouped(all_ids, None)
            selector = np.full(len(order), share), order, np.append(starts, len(order))
            table[ids] -= scipy.sparse.csr_array(selector, (len(ids), len(order))) @ rows
        for name, values in self._dense.items():
            for _, dense in gradients:
                values -= share * dense[name]
        if self._case.dense_bytes > _INLINE_BYTES:  # One copy in the object store serves all workers.
            self._published = ray.put(self._dense)
        self._updated.set()
        self._updated = asyncio.Event()

    async def read(self, ids: Arrays) -> Arrays:
        return {name: table[ids[name]] for name, table in self._tables.items()} | self._dense


def _exchange(holder: ActorHandle, case: Case, index: int) -> None:
    gradient = case.gradient(index)
    with contextlib.suppress(ray.exceptions.RayActorError, ray.exceptions.ObjectLostError):  # The chief kills it.
        while True:
            _, dense = ray.get(holder.exchange.remote(*gradient))
            if isinstance(dense, ray.ObjectRef):
                ray.get(dense)


@contextlib.contextmanager
def one_actor(case: Case, workers: Sequence[ActorHandle]) -> Iterator[System]:
    """Each worker and the chief make one call in each step, to an actor on the head."""
    holder = _start(_Holder, hosts.HEAD, case)

    def step() -> None:
        ray.get(holder.update.remote(), timeout=TIMEOUT)

    with _running(workers, partial(_exchange, holder, case), partial(ray.kill, holder)):
        yield System(partial(timed, step), lambda ids: ray.get(holder.read.remote(ids), timeout=TIMEOUT))


@contextlib.contextmanager
def gloo(case: Case, workers: Sequence[ActorHandle]) -> Iterator[System]:
    """Each worker has the whole model. The workers time themselves, so no call of Ray is part of a step."""

    def turn(num_steps: int) -> float:
        return ray.get([worker.turn.remote(num_steps) for worker in workers], timeout=TIMEOUT)[0]

    with tempfile.TemporaryDirectory() as folder:
        ray.get([worker.join_group.remote(case, f"{folder}/store") for worker in workers], timeout=TIMEOUT)
        yield System(turn, lambda ids: ray.get(workers[-1].read.remote(ids), timeout=TIMEOUT))
        ray.get([worker.leave_group.remote() for worker in workers], timeout=TIMEOUT)
