"""The interface of the places where workers run, and the one in this process."""

from __future__ import annotations

import os
from abc import ABC, abstractmethod

from gradquorum.pool.worker import Answer, Request, Worker

Events = list[tuple[int, Answer | None]]
"""Workers, each with its answer, or with None if it has died."""
_ALLOCATOR = {"MALLOC_MMAP_THRESHOLD_": str(32 << 20), "MALLOC_TRIM_THRESHOLD_": str(256 << 20)}
"""Has glibc keep what a batch frees. By default it gives that back, and the next batch pays a fault for each page."""


class AbstractCrew(ABC):
    """Numbered workers, each with at most one request under way. Only `receive` waits for them."""

    is_inline = False
    """Whether they run in this process."""
    max_tasks = 1
    """The most tasks in one request. More than one pay only where a message is expensive."""

    @abstractmethod
    def start(self, worker: int) -> None:
        """Start a worker. It can be sent a request at once."""

    @abstractmethod
    def stop(self, worker: int) -> str:
        """Kill a worker unless it has died, and return how it has ended."""

    @abstractmethod
    def send(self, worker: int, request: Request) -> None:
        """Begin to send a request."""

    @property
    def is_sending(self) -> bool:
        """Whether a request still needs calls of `receive` to get to its worker."""
        return False

    @abstractmethod
    def receive(self, timeout: float) -> Events:
        """Wait at most so many seconds for something to happen."""

    @abstractmethod
    def close(self) -> None:
        """Stop all workers."""


class InlineCrew(AbstractCrew):
    """One worker, which runs while its chief waits."""

    is_inline = True

    def start(self, worker: int) -> None:
        self._worker, self._requests = Worker(), list[Request]()

    def stop(self, worker: int) -> str:
        return "stopped"

    def send(self, worker: int, request: Request) -> None:
        self._requests.append(request)

    def receive(self, timeout: float) -> Events:
        return [(0, self._worker.handle(self._requests.pop()))] if self._requests else []

    def close(self) -> None:
        self.start(0)


def worker_environment(num_threads: int) -> dict[str, str]:
    """Return the variables that each worker needs before it starts. With them, all compute the same bits."""
    hash_seed = os.environ.get("PYTHONHASHSEED", "")
    threads = dict.fromkeys(("OMP_NUM_THREADS", "MKL_NUM_THREADS", "OPENBLAS_NUM_THREADS"), str(num_threads))
    allocator = {name: os.environ.get(name, value) for name, value in _ALLOCATOR.items()}
    binding = {"OMP_PROC_BIND": "false"}  # Each worker's OpenMP would bind it to the same first core.
    return {"PYTHONHASHSEED": hash_seed if hash_seed.isdecimal() else "0", **threads, **allocator, **binding}
