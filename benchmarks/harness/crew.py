"""Worker processes that repeat a job on request, and report the duration of each repetition."""

from __future__ import annotations

import contextlib
import multiprocessing
import time
from collections.abc import Callable, Sequence
from multiprocessing.connection import Connection
from typing import Any, Self

ANSWER_SECONDS = 120.0
"""A process that does not answer within this time has failed."""

Prepare = Callable[..., tuple[Callable[[], Any], Callable[[], Any]]]
"""A function that runs in the worker process. It returns the job, and an untimed cleanup to run after each turn."""


def _work(connection: Connection, prepare: Prepare, arguments: Sequence[Any]) -> None:
    job, after = prepare(*arguments)
    connection.send("ready")
    while (count := connection.recv()) is not None:
        seconds = []
        for _ in range(count):
            start = time.perf_counter()
            job()
            seconds.append(time.perf_counter() - start)
        connection.send(seconds)
        connection.recv()  # Wait until all other workers have finished.
        after()
        connection.send("ready")


class Crew:
    """A group of worker processes, one for each tuple of arguments."""

    def __init__(self, prepare: Prepare, arguments: Sequence[Sequence[Any]]) -> None:
        self._members = [start(_work, prepare, each) for each in arguments]
        try:
            for _, connection in self._members:
                receive(connection)
            self.turn(1)  # This turn is the warm-up.
        except BaseException:
            self.end()
            raise

    def turn(self, count: int) -> list[list[float]]:
        """Run the job `count` times in all processes concurrently. Return the seconds of each repetition."""
        taking_part = [connection for _, connection in self._members]
        for connection in taking_part:
            connection.send(count)
        seconds = [receive(connection) for connection in taking_part]
        # The workers clean up one at a time. If two emptied the same accumulator at once, one would block forever.
        for connection in taking_part:
            connection.send("all done")
            receive(connection)
        return seconds

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *exception: object) -> None:
        self.end()

    def end(self) -> None:
        """Stop the processes."""
        for process, connection in self._members:
            end(process, connection)


def start(target: Callable[..., None], *arguments: Any) -> tuple[Any, Connection]:
    """Start a process that calls `target`, with a connection to this process as the first argument."""
    here, there = multiprocessing.Pipe()
    process = multiprocessing.get_context("spawn").Process(target=target, args=(there, *arguments), daemon=True)
    process.start()
    there.close()
    return process, here


def receive(connection: Connection) -> Any:
    if not connection.poll(ANSWER_SECONDS):
        raise TimeoutError(f"a worker process did not answer within {ANSWER_SECONDS:.0f} s")
    return connection.recv()


def end(process: Any, connection: Connection) -> None:
    """Tell a process to exit, and kill it if it is still running after five seconds."""
    with contextlib.suppress(OSError):  # The process may have exited already.
        connection.send(None)
    process.join(5.0)
    process.kill()
    process.join()
