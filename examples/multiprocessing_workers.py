"""Workers started by `multiprocessing`; the main process hosts the round, takes the means and updates the table.

python examples/multiprocessing_workers.py
"""

import multiprocessing

import numpy as np

import gradquorum as gq

ROWS, DIM, WORKERS, QUORUM, STEPS = 1000, 8, 4, 3, 200


def work(rank: int, params: gq.Parameters, group: gq.AccumulatorGroup) -> None:
    """Compute gradients of half the squared distance to 1, on a few rows at a time, until the server is closed."""
    rng = np.random.default_rng(rank)
    try:
        worker = group.worker(rank)
        while True:
            worker.begin()  # remembers the step of the parameters that are read now
            ids = rng.integers(ROWS, size=64)
            receipt = worker.apply({"table": (ids, params.lookup({"table": ids})["table"] - 1)})
            group.wait_published(receipt.step + bool(receipt))  # if it was stale: the step that is newer
    except (gq.CancelledError, gq.ClosedError):
        pass


def main() -> None:
    with gq.Server() as server:
        group = server.group({"table": gq.SparseSpec("float32", (ROWS, DIM))})
        params = gq.Parameters(group, gq.optim.SGD(0.5))
        spawn = multiprocessing.get_context("spawn")
        workers = [spawn.Process(target=work, args=(rank, params, group)) for rank in range(WORKERS)]
        for process in workers:
            process.start()
        group.wait_for_workers(WORKERS, timeout=60)  # one that starts too late would find no server
        for _ in range(STEPS):
            params.update(QUORUM)  # takes a round, steps its rows, publishes the next step
    for process in workers:
        process.join()
    print(f"{STEPS} steps; mean distance to the optimum: {np.abs(params.export('table') - 1).mean():.3f}")


if __name__ == "__main__":
    main()
