"""Runs one function call on each worker process or actor, and waits for the results.

Unlike a training `WorkerPool`, this module has no timeout, retries nothing, and does not replace dead workers.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any

from gradquorum.pool.backend import AbstractBackend
from gradquorum.pool.pickling import Packer, unpack
from gradquorum.pool.worker import AbstractJob, Answer, Parcel, Request, Task

_POLL_SECONDS = 1.0


class _Caller(AbstractJob):
    """A job for a worker. `task.batch` holds a pickled function instead of training data, and `run` calls it."""

    def run(self, task: Task) -> Answer:
        [call] = unpack(task.batch)
        return Answer(Packer().add(call(), "result").finish())


def call_each(backend: AbstractBackend, calls: Sequence[Callable[[], Any]]) -> list[Any]:
    """Start one worker per call, and return the calls' results.

    `backend` starts the workers and exchanges messages with them. The caller must close it.

    If this function raises, other calls may still be running.

    Raises:
        ChildProcessError: a worker died.
        BaseException: the first exception that a call raised.
    """
    job, results = Parcel(Packer().add(_Caller(), "job").finish()), dict[int, Any]()

    def listen() -> None:
        for worker, answer in backend.receive(_POLL_SECONDS):
            if answer is None:
                raise ChildProcessError(f"worker {worker} has died")
            if answer.failure is not None:
                raise answer.failure.rebuild()
            [results[worker]] = unpack(answer.result or b"")

    for worker, call in enumerate(calls):
        backend.start(worker)
        # Only the last argument of `Task` matters here. The others are placeholders for training settings.
        backend.send(worker, Request(job, {}, Task((0, 0, worker), 0, 1.0, Packer().add(call, "call").finish())))
        while backend.is_sending:  # A call may hold a whole dataset, so keep only one serialized copy at a time.
            listen()
    while len(results) < len(calls):
        listen()
    return [results[worker] for worker in range(len(calls))]
