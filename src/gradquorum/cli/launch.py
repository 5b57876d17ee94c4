"""Launching the workers of a command as threads, processes or Ray tasks."""

from __future__ import annotations

import contextlib
import importlib.util
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import Executor, Future, ProcessPoolExecutor, ThreadPoolExecutor
from multiprocessing import active_children
from multiprocessing.context import SpawnContext, SpawnProcess
from threading import Timer
from typing import Any, Literal

import click

import gradquorum as gq
from gradquorum.api.base import AbstractAccumulator
from gradquorum.cli.memory import CURE, brief_shortages, explain_shortage, on_thread_shortage
from gradquorum.targets.ray.local_cluster import local_cluster

Place = gq.Server | Literal["ray"] | None
"""Location of the round and its workers: a server, a local Ray cluster, or this process (None)."""

_OPTIONS = [
    click.option("--workers", type=click.IntRange(1, 64), show_default="4", help="Number of worker threads."),
    click.option(
        "--processes", type=click.IntRange(1, 64), metavar="N", help="Use N worker processes instead of threads."
    ),
    click.option("--ray", "on_ray", is_flag=True, help="Run the workers as tasks of a Ray cluster on this machine."),
]


def worker_options(command: Callable[..., Any]) -> Callable[..., Any]:
    """Give a command the options `workers`, `processes` and `on_ray`."""
    for option in reversed(_OPTIONS):
        command = option(command)
    return command


def count_workers(workers: int | None, processes: int | None, on_ray: bool) -> int:
    """Return how many workers the options ask for.

    Raises:
        click.BadParameter: they contradict each other, or Ray is not installed.
    """
    if workers is not None and processes is not None:
        raise click.BadParameter(
            "the workers are threads or processes: give one of the two", param_hint="'--processes'"
        )
    if on_ray and processes is not None:
        raise click.BadParameter("it goes with --workers, not with --processes", param_hint="'--ray'")
    if on_ray and importlib.util.find_spec("ray") is None:
        raise click.BadParameter("it needs Ray: pip install ray", param_hint="'--ray'")
    return processes or workers or 4


@contextlib.contextmanager
def open_place(processes: int | None, on_ray: bool) -> Iterator[Place]:
    """Start the server or the Ray cluster that the options ask for, if any."""
    if not on_ray and processes is None:
        yield None
        return
    with local_cluster() if on_ray else gq.Server() as server:
        try:
            yield "ray" if on_ray else server
        except gq.UnavailableError as error:  # a server has no thread for a worker, or Ray has killed an actor
            line = explain_shortage(error) or f"{error}; perhaps it is out of memory: {CURE}"
            raise click.ClickException(line) from None


def describe_workers(number: int, place: Place) -> str:
    """Describe the number and kind of workers."""
    if place is None:
        return f"{number} workers"
    return f"{number} {'tasks on Ray' if place == 'ray' else 'worker processes'}"


@contextlib.contextmanager
def launch_workers(
    workers: Sequence[Callable[[], Any]], place: Place, accumulator: AbstractAccumulator[Any], seconds: float | None
) -> Iterator[list[Future[Any]]]:
    """Start the workers and yield their futures once all have joined; stop them at the end of the block.

    A worker begins by `accumulator.worker(name)`, and returns when the accumulator is closed. That happens at the end
    of the block, after so many seconds, and as soon as a worker fails or dies.

    Raises:
        Exception: whatever a worker failed with. All threads and processes have ended by then.
    """
    failures: list[BaseException] = []

    def close() -> None:
        accumulator.close(for_all=True)

    def fail(error: BaseException | None) -> None:
        if error is not None:
            failures.append(error)
            close()

    timer = Timer(seconds or 0.0, close)
    with on_thread_shortage(fail), _executor(len(workers), place) as executor:
        try:
            futures = [executor.submit(worker) for worker in workers]
            for future in futures:
                future.add_done_callback(lambda done: fail(done.exception()))
            # The pool's watching thread lists the processes when it is woken, perhaps before the last one has started:
            # it would miss the death of that one. Now that all have started, this wakes it again.
            executor.submit(bool)
            with contextlib.suppress(gq.CancelledError, gq.ClosedError):
                accumulator.wait_for_workers(len(workers))
            if seconds is not None:
                timer.start()
            yield futures
        except gq.GradQuorumError:
            if not failures:  # else it follows from the first failure
                raise
        finally:
            timer.cancel()
            close()
    if failures:
        raise failures[0]
    for future in futures:
        future.result()


def _executor(number: int, place: Place) -> contextlib.AbstractContextManager[Executor]:
    if place is None:
        return ThreadPoolExecutor(number)
    if place == "ray":
        return _RayExecutor()
    return _process_pool(number)


@contextlib.contextmanager
def _process_pool(number: int) -> Iterator[Executor]:
    """Open a pool that leaves no process behind, even if its own threads could not start or have died."""
    try:
        with ProcessPoolExecutor(number, _WorkerContext()) as pool:
            yield pool
    finally:
        for child in active_children():
            if isinstance(child, _WorkerProcess):
                child.kill()
                child.join()


class _WorkerProcess(SpawnProcess):
    """A process of the pool. If it cannot receive its task, it ends quietly, and the chief reports the cause."""

    def run(self) -> None:
        try:
            with brief_shortages():
                super().run()
        except (gq.ClosedError, gq.UnavailableError):  # another worker has failed, or the server has no thread for it
            raise SystemExit(1) from None
        except Exception as error:
            if explain_shortage(error) is None:
                raise
            raise SystemExit(1) from None


class _WorkerContext(SpawnContext):
    Process = _WorkerProcess


class _RayExecutor(Executor):
    """Runs each call as a task."""

    def submit(self, call: Callable[..., Any], /, *arguments: Any, **options: Any) -> Future[Any]:
        """Start a task and return a future of its result."""
        import ray

        future: Future[Any] = ray.remote(_call).options(num_cpus=0).remote(call, arguments, options).future()
        return future


def _call(call: Callable[..., Any], arguments: tuple[Any, ...], options: dict[str, Any]) -> Any:
    """Run a call inside a Ray task."""
    return call(*arguments, **options)
