"""Matrix factorisation with a group of two sparse tables and a dense bias; each step waits for three of four workers.

    python examples/matrix_factorisation.py              the workers are threads; one stops half-way
    python examples/matrix_factorisation.py --processes  they are processes; one is killed half-way

A rating is estimated as users[u] @ items[i] + bias. Only `main` differs between threads and processes.
"""

import multiprocessing
import sys
import threading

import numpy as np

import gradquorum as gq

USERS, ITEMS, DIM, BATCH, WORKERS, QUORUM, ROUNDS, RATE = 300, 200, 4, 256, 4, 3, 400, 0.05


def ratings(seed, number):
    """Draw users, items and the users' ratings of the items: the data to learn from."""
    truth = np.random.default_rng(0)
    tastes, traits = truth.standard_normal((USERS, 2)), truth.standard_normal((ITEMS, 2))
    rng = np.random.default_rng(seed)
    users, items = rng.integers(USERS, size=number), rng.integers(ITEMS, size=number)
    noise = 0.1 * rng.standard_normal(number)
    return users, items, ((tastes[users] * traits[items]).sum(axis=1) + 3.5 + noise).astype("float32")


def errors(params, users, items, rated):
    """Return the rows that a batch needs, and how wrong their estimates are."""
    rows = params.lookup({"users": users, "items": items, "bias": None})
    return rows, (rows["users"] * rows["items"]).sum(axis=1) + rows["bias"] - rated


def work(sync, rank, params, stop):
    with sync.worker(rank) as worker:
        for step in worker:  # waits for parameters; ends when the training is closed
            if stop.is_set():
                return
            users, items, rated = ratings([rank, step], BATCH)
            rows, wrong = errors(params, users, items, rated)
            worker.apply(
                {
                    "users": (users, wrong[:, None] * rows["items"]),  # ids as they come, with repeats
                    "items": (items, wrong[:, None] * rows["users"]),
                    "bias": wrong.mean(keepdims=True),
                }
            )


def main(processes):
    server = gq.Server() if processes else None
    kind = multiprocessing.get_context("spawn") if processes else threading
    start = kind.Process if processes else kind.Thread

    members = {
        "users": gq.SparseSpec("float32", (USERS, DIM), "MEAN_BY_COUNT"),
        "items": gq.SparseSpec("float32", (ITEMS, DIM), "MEAN_BY_COUNT"),
        "bias": gq.DenseSpec("float32", (1,), "MEAN_BY_COUNT"),
    }
    group = gq.AccumulatorGroup(members, target=server, order="worker", expected_workers=WORKERS, max_per_worker=1)
    init = dict.fromkeys(["users", "items"], gq.init.Normal(0, 0.3))  # the bias begins at 0
    params = gq.Parameters(group, gq.optim.SGD(RATE), init=init, max_norm=1000.0)

    def report(text):
        error = np.sqrt(np.square(errors(params, *ratings(99, 4096))[1]).mean())
        print(f"{text}: error {error:.3f}, {group.num_workers} workers", flush=True)

    stop = [kind.Event() for _ in range(WORKERS)]
    with gq.SyncReplicas(group, QUORUM, num_workers=WORKERS, update=params) as sync:
        workers = [start(target=work, args=(sync, rank, params, stop[rank])) for rank in range(WORKERS)]
        for worker in workers:
            worker.start()
        group.wait_for_workers(WORKERS, timeout=60)  # otherwise a slow starter could miss the whole training
        report("at first")
        sync.run(ROUNDS // 2, timeout=60)
        workers[-1].kill() if processes else stop[-1].set()
        workers[-1].join()
        report("half-way, without the last worker")
        sync.run(ROUNDS // 2, timeout=60)
        report("at the end")
    for worker in workers:
        worker.join()
    if server is not None:
        server.close()


if __name__ == "__main__":
    main("--processes" in sys.argv[1:])
