"""The interface of a backend. See `processes.py` and `actors.py`."""

from __future__ import annotations

import os
from abc import ABC, abstractmethod

from gradquorum.core.system.environment import initial_variable
from gradquorum.pool.worker import Answer, Request

Events = list[tuple[int, Answer | None]]
"""Pairs of a worker and its answer. The answer is None if the worker has died."""
_ALLOCATOR = {"MALLOC_MMAP_THRESHOLD_": str(32 << 20), "MALLOC_TRIM_THRESHOLD_": str(256 << 20)}
"""Environment variables that make glibc keep freed memory, so that the next batch reuses it without page faults."""


class AbstractBackend(ABC):
    """Runs numbered workers, each with at most one request in flight. Only `receive` waits for the workers."""

    max_tasks = 1
    """The maximum number of tasks (batches) in one request. More than one helps only if messages are expensive."""

    @abstractmethod
    def start(self, worker: int) -> None:
        """Start a worker. A request can be sent to it immediately."""

    @abstractmethod
    def stop(self, worker: int) -> str:
        """Kill a worker if it is still alive, and return a description of how it ended."""

    @abstractmethod
    def send(self, worker: int, request: Request) -> None:
        """Start sending a request, without blocking."""

    @property
    def is_sending(self) -> bool:
        """Whether a request is only partly sent. Calls to `receive` send the rest."""
        return False

    @abstractmethod
    def receive(self, timeout: float) -> Events:
        """Wait up to `timeout` seconds for answers and worker deaths, and return them."""

    @abstractmethod
    def close(self) -> None:
        """Stop all workers."""


def worker_environment(num_threads: int) -> dict[str, str]:
    """Return the environment variables for a new worker. They keep results bitwise identical across workers."""
    # Programs often set the hash seed after startup, which does not change this process's hashes.
    hash_seed = initial_variable("PYTHONHASHSEED")
    threads = dict.fromkeys(("OMP_NUM_THREADS", "MKL_NUM_THREADS", "OPENBLAS_NUM_THREADS"), str(num_threads))
    allocator = {name: os.environ.get(name, value) for name, value in _ALLOCATOR.items()}
    binding = {"OMP_PROC_BIND": "false"}  # Otherwise OpenMP would pin every worker to the same first core.
    return {"PYTHONHASHSEED": hash_seed if hash_seed.isdecimal() else "0", **threads, **allocator, **binding}
