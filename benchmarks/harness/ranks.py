"""The processes that train one variant. They are forked, so that PyTorch is imported only once."""

from __future__ import annotations

import datetime
import gc
import multiprocessing
import os
import resource
from collections.abc import Callable
from multiprocessing.connection import Connection
from typing import Any, Protocol

import torch
import torch._dynamo  # Every rank's optimizer would import this, which takes seconds.
import torch.distributed as dist

from benchmarks.harness import tuning

_TIMEOUT = datetime.timedelta(minutes=2)


class Trainer(Protocol):
    def turn(self, num_steps: int) -> dict[str, Any]:
        """Train, and return the measurements, with the time per step as `seconds`."""


def peak_bytes() -> int:
    return resource.getrusage(resource.RUSAGE_SELF).ru_maxrss * 1024


def join_group(rank: int, num_ranks: int, store: str) -> None:
    """Make this process a single-threaded rank of the process group that meets in the file `store`."""
    torch.set_num_threads(1)
    os.environ["GLOO_SOCKET_IFNAME"] = "lo"
    dist.init_process_group(
        "gloo", store=dist.FileStore(store, num_ranks), rank=rank, world_size=num_ranks, timeout=_TIMEOUT
    )


def _serve(trainer_of: Callable[[int], Trainer], rank: int, pipe: tuple[Connection, Connection]) -> None:
    """Receive step counts and run a turn for each, until the count is zero."""
    theirs, ours = pipe
    theirs.close()
    trainer = trainer_of(rank)
    tuning.release_freed_memory()
    for num_steps in iter(ours.recv, 0):
        ours.send(trainer.turn(num_steps))


def fork_trainers(trainer_of: Callable[[int], Trainer], num_ranks: int) -> list[Connection]:
    """Start processes that each call `trainer_of(rank)`, and return a connection to each."""
    gc.freeze()  # Otherwise a garbage collection in a rank would copy the pages of all imported modules.
    context = multiprocessing.get_context("fork")
    connections = []
    for rank in range(num_ranks):
        ours, theirs = pipe = context.Pipe()
        context.Process(target=_serve, args=(trainer_of, rank, pipe), daemon=True).start()
        theirs.close()
        connections.append(ours)
    return connections


def fork_group(make_trainer: Callable[[], Trainer], num_ranks: int, store: str) -> list[Connection]:
    """Like `fork_trainers`, but each process joins the group before it makes its trainer."""

    def trainer_of(rank: int) -> Trainer:
        join_group(rank, num_ranks, store)
        return make_trainer()

    return fork_trainers(trainer_of, num_ranks)
