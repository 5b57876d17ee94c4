"""Use `SyncReplicas` with an external launcher such as torchrun. Rank 0 is the chief and runs the server.

    torchrun --nproc-per-node 4 examples/torchrun_style.py DIRECTORY

or without torch, from a shell:

    for RANK in 0 1 2 3; do RANK=$RANK WORLD_SIZE=4 python examples/torchrun_style.py DIRECTORY & done; wait

The processes find each other through DIRECTORY, which is created if necessary. It must be writable only by your user,
and only one run may use it at a time.
"""

import contextlib
import os
import sys
from pathlib import Path

import numpy as np

import gradquorum as gq

ROWS, DIM, STEPS = 1000, 8, 200
SECONDS = 60  # A process that has not joined within this time is considered failed.


def replicas(group: gq.AccumulatorGroup, num_workers: int, update: gq.Parameters | None) -> gq.SyncReplicas:
    """Wait for all but one worker in each step."""
    return gq.SyncReplicas(group, max(num_workers - 1, 1), num_workers=num_workers, update=update)


def host(address: Path, num_workers: int) -> None:
    """Run rank 0: host the accumulator and the parameters, and update them."""
    with gq.Server(address) as server:
        members = {"table": gq.SparseSpec("float32", (ROWS, DIM))}
        group = server.group(members, "model", expected_workers=num_workers, max_per_worker=1)
        params = gq.Parameters(group, gq.optim.SGD(0.5))
        with replicas(group, num_workers, params) as sync:
            group.wait_for_workers(num_workers, timeout=SECONDS)  # A late worker would find no server.
            sync.run(STEPS, timeout=SECONDS)
    print(f"{STEPS} steps; mean distance to the optimum: {np.abs(params.export('table') - 1).mean():.3f}")


def work(address: Path, num_workers: int, rank: int) -> None:
    """Run any other rank: submit gradients of half the squared distance to 1, until training ends."""
    group = gq.attach("model", address, timeout=SECONDS)
    params = gq.Parameters.attach(group, timeout=SECONDS)
    sync = replicas(group, num_workers, None)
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
    if rank == 0:
        host(directory / "server", world_size - 1)
    else:
        work(directory / "server", world_size - 1, rank)


if __name__ == "__main__":
    main()
