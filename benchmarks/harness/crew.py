"""Starts and stops a process that answers requests through a pipe."""

from __future__ import annotations

import contextlib
import multiprocessing
from collections.abc import Callable
from multiprocessing.connection import Connection
from typing import Any

ANSWER_SECONDS = 120.0
"""A process that does not answer within this time has failed."""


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
