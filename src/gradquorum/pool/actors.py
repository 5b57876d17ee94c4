"""Runs each worker of a worker pool as a Ray actor. Large parcels are sent through Ray's object store."""

from __future__ import annotations

import contextlib
import logging
import os
import time
from collections.abc import Mapping
from typing import Any

from gradquorum.core.errors import InvalidArgumentError, UnavailableError
from gradquorum.pool.backend import AbstractBackend, Events
from gradquorum.pool.pickling import decode, encode
from gradquorum.pool.worker import Parcel, Request, Worker
from gradquorum.targets.ray.cluster import connected_ray, connection
from gradquorum.targets.ray.shutdown import while_connected

_PIECE_BYTES = 100_000
"""Ray sends an argument of up to this size with the call itself."""
_MAX_PIECES = 64
"""The maximum number of small arguments into which a request is split. A larger request is sent as one argument.

Splitting avoids the object store, which is slower for data that is used only once.
"""

_logger = logging.getLogger("gradquorum")


def actor_options(num_threads: int, worker_options: Mapping[str, Any] | None) -> dict[str, Any]:
    """Return the Ray options for a pool's actors.

    A worker uses `num_threads` threads even if Ray's `num_cpus` option is larger. The thread count affects rounding, so
    using the extra cores would change the results.
    """
    options = {"num_cpus": num_threads, **(worker_options or {})}
    num_cpus = options["num_cpus"]
    if isinstance(num_cpus, int | float) and num_cpus >= num_threads + 1:
        _logger.warning(
            "worker_options reserves %g cores for each worker, but a worker uses only %d; to use them all, pass "
            "threads_per_worker=%d instead of num_cpus",
            num_cpus,
            num_threads,
            num_cpus,
        )
    return options


class _Actor:
    def __init__(self) -> None:
        self._worker, self._raylet = Worker(), os.getppid()  # The parent process is the node's Ray daemon.

    def handle(self, num_pieces: int, *contents: bytes) -> bytes:
        """Reassemble and handle a request.

        The first `num_pieces` items of `contents` are pieces of the pickled request. The other items are its parcels,
        with the job last. Ray has already replaced object references with their values.
        """
        task, further, program, has_job, keys = decode(b"".join(contents[:num_pieces]))
        parcels = [Parcel(content) for content in contents[num_pieces:]]
        job = parcels.pop() if has_job else None
        answer = self._worker.handle(Request(job, dict(zip(keys, parcels, strict=True)), task, program, further))
        if os.getppid() != self._raylet:
            # The node has died, but Ray has not killed this actor yet. Exit, so that the pool retries the batch.
            # If we answered, an error caused by the dead node would be raised in the user's loop.
            os._exit(1)
        return encode(answer)


class ActorBackend(AbstractBackend):
    """Creates one actor per worker. The actors exit with the process that created them."""

    max_tasks = 8  # The maximum number of batches in one request.

    def __init__(self, options: Mapping[str, Any], environment: Mapping[str, str] | None = None) -> None:
        self._ray = connected_ray()
        self._connection = connection()
        options = {**options, "max_restarts": 0}
        if environment:
            runtime = dict(options.get("runtime_env") or {})
            options["runtime_env"] = {**runtime, "env_vars": {**environment, **runtime.get("env_vars", {})}}
        try:
            self._class = self._ray.remote(_Actor).options(**options)
        except (TypeError, ValueError) as error:
            raise InvalidArgumentError(f"worker_options: invalid Ray actor options: {error}") from error
        self._actors: dict[int, Any] = {}
        self._calls: dict[Any, int] = {}
        """The worker of each call in flight, by the call's object reference."""
        self._endings: dict[int, str] = {}
        """Ray's error message for each worker that has died."""

    @while_connected
    def start(self, worker: int) -> None:
        self._actors[worker] = self._class.remote()

    def stop(self, worker: int) -> str:
        self._calls = {call: one for call, one in self._calls.items() if one != worker}
        if worker in self._actors and connection() == self._connection:
            with contextlib.suppress(self._ray.exceptions.RayError, UnavailableError):
                while_connected(self._ray.kill)(self._actors.pop(worker))
        return self._endings.pop(worker, "stopped")

    @while_connected
    def send(self, worker: int, request: Request) -> None:
        head = encode((request.task, request.further, request.program, request.job is not None, list(request.parcels)))
        pieces = [head]
        if len(head) <= _MAX_PIECES * _PIECE_BYTES:
            pieces = [head[start : start + _PIECE_BYTES] for start in range(0, len(head), _PIECE_BYTES)]
        contents = [
            self._as_argument(parcel) for parcel in (*request.parcels.values(), request.job) if parcel is not None
        ]
        self._calls[self._actors[worker].handle.remote(len(pieces), *pieces, *contents)] = worker

    def _as_argument(self, parcel: Parcel) -> Any:
        """Return a small parcel's content, or a reference to a large parcel in the object store."""
        if parcel.reference is None and len(parcel.content) > _PIECE_BYTES:
            parcel.reference = self._ray.put(parcel.content)
        return parcel.content if parcel.reference is None else parcel.reference

    @while_connected
    def receive(self, timeout: float) -> Events:
        if not self._calls:
            time.sleep(timeout)
            return []
        events: Events = []
        for call in self._ray.wait(list(self._calls), timeout=timeout)[0]:
            worker = self._calls.pop(call)
            try:
                events.append((worker, decode(self._ray.get(call))))
            except self._ray.exceptions.RayError as error:
                self._endings[worker] = " ".join(str(error).split())[:500]
                events.append((worker, None))
        return events

    def close(self) -> None:
        for worker in list(self._actors):
            self.stop(worker)
