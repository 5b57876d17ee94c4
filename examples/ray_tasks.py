"""Train a table on two shards with plain Ray tasks, and survive a shard's crash. Needs: pip install ray.

    python examples/ray_tasks.py [FOLDER]

Training resumes from the checkpoint in FOLDER, if given. All nodes need access to that folder.
"""

import os
import sys
import tempfile

import numpy as np
import ray

import gradquorum as gq
from gradquorum.ray import Target

NUM_ROWS, DIM, BATCH_SIZE = 1000, 16, 256
NUM_WORKERS, NUM_STEPS = 3, 20


@ray.remote
def work(sync, params, index):
    """Submit gradients of a loss that pulls rows toward 1. Only the rows of each batch are sent."""
    rng = np.random.default_rng(index)
    with sync.worker(index) as worker:
        for _ in worker:  # waits for the next step; ends when `sync` is closed
            ids = rng.integers(0, NUM_ROWS, BATCH_SIZE)
            rows = params.lookup({"emb": ids})["emb"]
            worker.apply({"emb": (ids, rows - 1.0)}, wait=True)


def train(sync, params):
    """Run to the last step. If a shard dies, the tables and the workers roll back to the checkpoint."""
    while params.step < NUM_STEPS:
        try:
            sync.run(NUM_STEPS - params.step)
        except gq.UnavailableError as error:
            if error.step is None:  # This is not a rollback. For example, too few workers may be left.
                raise
            print(f"a shard has died: back to step {error.step}")


def main(folder=None):
    group = gq.AccumulatorGroup(
        {"emb": gq.SparseSpec("float32", (NUM_ROWS, DIM), "MEAN_BY_COUNT")},
        target=Target(num_shards=2),
        expected_workers=NUM_WORKERS,
        max_per_worker=1,
    )
    with (
        tempfile.TemporaryDirectory() as scratch,
        gq.Parameters(group, gq.optim.Adagrad(0.5), checkpoint=folder or scratch, checkpoint_every=10) as params,
    ):
        sync = gq.SyncReplicas(group, NUM_WORKERS - 1, num_workers=NUM_WORKERS, update=params)  # one backup worker
        calls = [work.remote(sync, params, index) for index in range(NUM_WORKERS)]
        try:
            group.wait_for_workers(NUM_WORKERS, timeout=300)  # This short run could end before all workers start.
            train(sync, params)
        finally:
            sync.close()
            ray.get(calls)  # This raises the error of any failed worker.
        sample = params.lookup({"emb": np.arange(100)})
    print(f"step {sample.step}: distance from 1 is {np.abs(sample['emb'] - 1.0).mean():.3f}")


if __name__ == "__main__":
    address = os.environ.get("RAY_ADDRESS")  # Set it to train on a running cluster.
    with ray.init(address) if address else gq.ray.local_cluster(num_cpus=NUM_WORKERS):
        main(*sys.argv[1:])
