"""Launches the workers of `gradquorum demo` and `gradquorum bench` as threads, processes or Ray actors."""

from __future__ import annotations

import contextlib
import importlib.util
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from threading import Timer
from typing import Any, Literal

import click

import gradquorum as gq
from gradquorum.api.base import AbstractAccumulator
from gradquorum.cli.memory import REMEDY, brief_memory_errors, explain_out_of_memory, on_thread_out_of_memory
from gradquorum.core.system.support import require_processes, require_ray
from gradquorum.pool.actors import ActorBackend
from gradquorum.pool.backend import worker_environment
from gradquorum.pool.calls import call_each
from gradquorum.pool.processes import ProcessBackend
from gradquorum.targets.ray.local_cluster import local_cluster

Place = gq.Server | Literal["ray"] | None
"""Where the accumulator lives: on a server, on Ray, or in this process (None).

The workers are then processes, Ray actors or threads, respectively.
"""

_OPTIONS = [
    click.option("--workers", type=click.IntRange(1, 64), show_default="4", help="Number of worker threads."),
    click.option(
        "--processes", type=click.IntRange(1, 64), metavar="N", help="Use N worker processes instead of threads."
    ),
    click.option("--ray", "on_ray", is_flag=True, help="Run the workers as actors of a Ray cluster on this machine."),
]


def worker_options(command: Callable[..., Any]) -> Callable[..., Any]:
    """Add the options `workers`, `processes` and `on_ray` to a command."""
    for option in reversed(_OPTIONS):
        command = option(command)
    return command


def count_workers(workers: int | None, processes: int | None, on_ray: bool) -> int:
    """Return how many workers the options ask for.

    Raises:
        click.BadParameter: the options conflict, or Ray is not installed.
    """
    if workers is not None and processes is not None:
        raise click.BadParameter("pass either --workers or --processes, not both", param_hint="'--processes'")
    if on_ray and processes is not None:
        raise click.BadParameter("this option works with --workers, not with --processes", param_hint="'--ray'")
    if processes is not None:
        require_processes("--processes", "use --workers, which starts threads")
    if on_ray:
        require_ray()
    if on_ray and importlib.util.find_spec("ray") is None:
        raise click.BadParameter("this option needs Ray: pip install ray", param_hint="'--ray'")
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
        except gq.UnavailableError as error:
            # The server could not start a thread for a worker, or Ray killed an actor. Low memory can cause either.
            line = explain_out_of_memory(error) or f"{error}; perhaps it is out of memory: {REMEDY}"
            raise click.ClickException(line) from None


def describe_workers(number: int, place: Place) -> str:
    """Describe the number and kind of workers."""
    if place is None:
        return f"{number} workers"
    return f"{number} {'actors on Ray' if place == 'ray' else 'worker processes'}"


@contextlib.contextmanager
def launch_workers(
    workers: Sequence[Callable[[], Any]], place: Place, accumulator: AbstractAccumulator[Any], seconds: float | None
) -> Iterator[list[Any]]:
    """Start the workers, and wait until each has registered by calling `accumulator.worker(name)`.

    A worker must register before it does anything else, and must return once the accumulator is closed. Three events
    close the accumulator: the context exits, `seconds` have passed, or a worker fails or dies. The context yields an
    empty list, and fills it with the workers' results on exit.

    Raises:
        Exception: any exception from a worker. All threads and processes have ended by then.
    """
    failures: list[BaseException] = []
    departures: list[BaseException] = []
    results: list[Any] = []

    def close() -> None:
        accumulator.close(for_all=True)

    def fail(error: BaseException | None) -> None:
        if error is not None:
            failures.append(error)
            close()

    timer = Timer(seconds or 0.0, close)
    with on_thread_out_of_memory(fail), _calls_for(workers, place) as calls, ThreadPoolExecutor(len(calls)) as executor:
        try:
            futures = [executor.submit(call) for call in calls]
            for future in futures:
                future.add_done_callback(lambda done: fail(done.exception()))
            with contextlib.suppress(gq.CancelledError, gq.ClosedError):
                accumulator.wait_for_workers(len(workers))
            if seconds is not None:
                timer.start()
            yield results
        except gq.GradQuorumError as error:
            # `error.left` names the workers that are gone. They may have raised errors of their own, which give the
            # cause. So save this error, and raise it below only if no worker has raised.
            if isinstance(error, gq.UnavailableError) and error.left:
                departures.append(error)
            elif not failures:  # After a worker's failure, this error is only a consequence, so it is dropped.
                raise
        finally:
            timer.cancel()
            close()
    if failures or departures:
        raise (failures or departures)[0]
    results += [future.result() for future in futures] if place is None else futures[0].result()


@contextlib.contextmanager
def _calls_for(workers: Sequence[Callable[[], Any]], place: Place) -> Iterator[Sequence[Callable[[], Any]]]:
    """Yield the functions to run in local threads: the workers themselves, or one call that runs them all remotely."""
    if place is None:
        yield workers
        return
    backend = ActorBackend({"num_cpus": 0}) if place == "ray" else ProcessBackend([__name__], worker_environment(1))
    with contextlib.closing(backend):
        yield [partial(call_each, backend, [partial(_with_brief_memory_errors, worker) for worker in workers])]


def _with_brief_memory_errors(worker: Callable[[], Any]) -> Any:
    with brief_memory_errors():
        return worker()
