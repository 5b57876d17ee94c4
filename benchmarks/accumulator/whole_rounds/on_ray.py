"""The systems on Ray, which must be initialized. `systems.py` says what a system is."""

from __future__ import annotations

import asyncio
import contextlib
import os
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from functools import partial

import ray

from benchmarks.accumulator.cases import Case, Gradient
from benchmarks.accumulator.whole_rounds.sums import Sum
from benchmarks.accumulator.whole_rounds.systems import TIMEOUT, Rounds, Start, accumulator, rounds_of
from benchmarks.harness.ray_actors import actors_of


class _Runner:
    def run(self, jobs: Sequence[Callable[[], object]]) -> None:
        with ThreadPoolExecutor(len(jobs)) as threads:
            for result in [threads.submit(job) for job in jobs]:
                result.result()


@contextlib.contextmanager
def workers(number: int) -> Iterator[Start]:
    """Start actors, and give a function that spreads jobs over them, each in a thread. It needs a job for each actor.

    All systems share the actors, since they start slowly.
    """
    runners = [ray.remote(_Runner).options(num_cpus=0, max_concurrency=2).remote() for _ in range(number)]

    @contextlib.contextmanager
    def start(jobs: Sequence[Callable[[], object]]) -> Iterator[None]:
        results = [runner.run.remote(jobs[index::number]) for index, runner in enumerate(runners)]
        yield
        ray.get(results, timeout=TIMEOUT)

    try:
        yield start
    finally:
        for runner in runners:
            ray.kill(runner)


def ours(case: Case, engine: str, start: Start) -> Rounds:
    yield from rounds_of(accumulator(case, engine, "ray"), case, start)


def process_of(shared_name: str, role: str) -> int:
    """Return the process id of an accumulator's coordinator, or of its only shard."""
    (actor,) = actors_of(shared_name)[role]
    return ray.get(actor.__ray_call__.remote(lambda _: os.getpid()))


class _Summer:
    """The rival: an async actor, which a worker calls once in each round."""

    def __init__(self, sum_of: Sum) -> None:
        self._sum_of = sum_of
        self._arrived: asyncio.Queue[Gradient] = asyncio.Queue()
        self._next_step = asyncio.Event()

    async def apply(self, gradient: Gradient) -> None:
        self._arrived.put_nowait(gradient)
        await self._next_step.wait()

    async def take(self, num_required: int) -> Gradient:
        return self._sum_of([await self._arrived.get() for _ in range(num_required)])

    async def publish(self) -> None:
        self._next_step.set()
        self._next_step = asyncio.Event()


def _send(summer: ray.actor.ActorHandle, gradient: Gradient) -> None:
    with contextlib.suppress(ray.exceptions.RayActorError):  # The chief kills the actor at the end.
        while True:
            ray.get(summer.apply.remote(gradient))


def one_actor(case: Case, start: Start, sum_of: Sum) -> Rounds:
    summer = ray.remote(_Summer).options(num_cpus=0, enable_task_events=False).remote(sum_of)
    jobs = [partial(_send, summer, gradient) for gradient in case.gradients()]
    with start(jobs), contextlib.suppress(GeneratorExit), contextlib.ExitStack() as stack:
        stack.callback(ray.kill, summer)
        while True:
            yield ray.get(summer.take.remote(len(jobs)), timeout=TIMEOUT)
            summer.publish.remote()
