"""A small matrix factorization with deterministic batches: ``python -m tests.tables.training FOLDER [KILL_AT]``."""

import multiprocessing
import os
import signal
import sys

import numpy as np

import gradquorum as gq

ROWS, DIM, BATCH, STEPS = 40, 4, 16, 25


def members(dtype):
    table = gq.SparseSpec(dtype, (ROWS, DIM), "MEAN_BY_COUNT")
    return {"user": table, "item": table, "bias": gq.DenseSpec(dtype, (1,))}


def batch(worker, step):
    return np.random.default_rng([worker, step]).integers(0, ROWS, (2, BATCH))


def gradient(params, users, items):
    """Return the gradient of the mean squared error."""
    rows = params.lookup({"user": users, "item": items, "bias": None})
    error = (rows["user"] * rows["item"]).sum(1) + rows["bias"] - (users + items) % 2
    error = (error / len(users)).astype(rows["bias"].dtype)[:, None]
    return {"user": (users, error * rows["item"]), "item": (items, error * rows["user"]), "bias": error.sum(0)}


def work(sync, params, index):
    with sync.worker(index) as worker:
        for step in worker:
            worker.apply(gradient(params, *batch(index, step)))


def main(folder, kill_at=None):
    def rate(step):
        if str(step) == kill_at:
            os.killpg(0, signal.SIGKILL)
        return 0.05

    with gq.Server() as server:
        group = server.group(members("float32"), expected_workers=3, max_per_worker=1, order="worker")
        init = gq.init.Normal(0, 0.3)
        params = gq.Parameters(group, gq.optim.SparseAdam(rate), init=init, checkpoint=folder, checkpoint_every=5)
        print("begins at", params.step, flush=True)
        with gq.SyncReplicas(group, 3, num_workers=3, update=params) as sync:
            spawn = multiprocessing.get_context("spawn")
            workers = [spawn.Process(target=work, args=(sync, params, index)) for index in range(3)]
            for worker in workers:
                worker.start()
            sync.run(STEPS - params.step, timeout=120)
        for worker in workers:
            worker.join()
            assert worker.exitcode == 0
        print(*(params.export(name).tobytes().hex() for name in members("float32")))


if __name__ == "__main__":
    main(*sys.argv[1:])
