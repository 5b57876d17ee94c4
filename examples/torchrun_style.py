"""Use `SyncReplicas` with an external launcher such as torchrun. Rank 0 is the chief and runs the server.

    torchrun --nproc-per-node 4 examples/torchrun_style.py DIRECTORY

or without torch, from a shell:

    for RANK in 0 1 2 3; do RANK=$RANK WORLD_SIZE=4 python examples/torchrun_style.py DIRECTORY & done; wait

The processes find each other through DIRECTORY, which is created if necessary. It must be writable only by your user,
and only one run may use it at a time.
"""

import contextlib
import os
import pickle
import sys
import time
from pathlib import Path

import numpy as np

import gradquorum as gq

ROWS, DIM, STEPS = 1000, 8, 200
SECONDS = 60  # A process that has not joined within this time is considered failed.


def host(directory: Path, num_workers: int) -> None:
    """Run rank 0: host the accumulator and the parameters, and wait for all but one worker in each step."""
    handle = directory / "handle"
    handle.unlink(missing_ok=True)  # A killed run may have left this file.
    with gq.Server(directory / "server") as server:
        members = {"table": gq.SparseSpec("float32", (ROWS, DIM))}
        group = server.group(members, expected_workers=num_workers, max_per_worker=1)
        params = gq.Parameters(group, gq.optim.SGD(0.5))
        sync = gq.SyncReplicas(group, max(num_workers - 1, 1), num_workers=num_workers, update=params)
        (directory / "handle.part").write_bytes(pickle.dumps((params, sync)))
        (directory / "handle.part").rename(handle)  # The atomic rename hides a partial file.
        try:
            with sync:
                group.wait_for_workers(num_workers, timeout=SECONDS)  # A late worker would find no server.
                sync.run(STEPS, timeout=SECONDS)
        finally:
            handle.unlink()
    print(f"{STEPS} steps; mean distance to the optimum: {np.abs(params.export('table') - 1).mean():.3f}")


def find(directory: Path, rank: int) -> tuple[gq.Parameters, gq.SyncReplicas]:
    """Wait for rank 0, and return its `Parameters` and `SyncReplicas`."""
    until = time.monotonic() + SECONDS
    while True:
        # Unpickling can run any code. This file is safe: only our own user can write to the directory.
        try:
            return pickle.loads((directory / "handle").read_bytes())
        except (FileNotFoundError, gq.UnavailableError) as error:  # The file is missing, or is from a killed run.
            if time.monotonic() >= until:
                raise SystemExit(f"rank {rank}: no rank 0 in {directory} after {SECONDS} s: {error}") from None
        time.sleep(0.05)


def work(directory: Path, rank: int) -> None:
    """Run any other rank: submit gradients of half the squared distance to 1, until training ends."""
    params, sync = find(directory, rank)
    rng = np.random.default_rng(rank)
    with contextlib.suppress(gq.ClosedError), sync.worker(rank - 1) as worker:  # The server may close mid-lookup.
        for _ in worker:
            ids = rng.integers(ROWS, size=64)
            worker.apply({"table": (ids, params.lookup({"table": ids})["table"] - 1)}, wait=True)


def main() -> None:
    if len(sys.argv) != 2:
        raise SystemExit(f"usage: {sys.argv[0]} DIRECTORY, with RANK and WORLD_SIZE set")
    try:
        rank, world_size = int(os.environ["RANK"]), int(os.environ["WORLD_SIZE"])
    except (KeyError, ValueError) as error:
        raise SystemExit(f"RANK and WORLD_SIZE: expected numbers, as torchrun sets them; got {error}") from None
    if world_size < 2:
        raise SystemExit(f"WORLD_SIZE: expected 2 or more (rank 0 updates, the others work), got {world_size}")
    directory = Path(sys.argv[1]).resolve()
    directory.mkdir(mode=0o700, parents=True, exist_ok=True)
    host(directory, world_size - 1) if rank == 0 else work(directory, rank)


if __name__ == "__main__":
    main()
