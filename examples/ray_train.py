"""Train a table on two shards, with workers started by Ray Train. Needs: pip install 'ray[train]'."""

import os
import tempfile
from concurrent.futures import ThreadPoolExecutor

import numpy as np
import ray
import ray.train
from ray.train.v2.api.data_parallel_trainer import DataParallelTrainer

import gradquorum as gq
from gradquorum.ray import Target

NUM_ROWS, DIM, BATCH_SIZE = 1000, 16, 256
NUM_WORKERS, NUM_STEPS = 2, 20


def work(config):
    """Submit gradients of a loss that pulls rows toward 1. This runs in each Ray Train worker."""
    sync, params = config["sync"], config["params"]
    rank = ray.train.get_context().get_world_rank()
    rng = np.random.default_rng(rank)
    with sync.worker(rank) as worker:
        for _ in worker:  # waits for the next step; ends when `sync` is closed
            ids = rng.integers(0, NUM_ROWS, BATCH_SIZE)
            rows = params.lookup({"emb": ids})["emb"]  # Only the rows of the batch are sent.
            worker.apply({"emb": (ids, rows - 1.0)}, wait=True)
    ray.train.report({"last_step": params.step})


def be_chief(sync):
    """Run all steps, and then close `sync`, which ends the workers' loops."""
    with sync:
        sync.run(NUM_STEPS)


def main():
    group = gq.AccumulatorGroup(
        {"emb": gq.SparseSpec("float32", (NUM_ROWS, DIM), "MEAN_BY_COUNT")},
        target=Target(num_shards=2),
        expected_workers=NUM_WORKERS,
        max_per_worker=1,
    )
    with gq.Parameters(group, gq.optim.Adagrad(0.5)) as params, tempfile.TemporaryDirectory() as folder:
        sync = gq.SyncReplicas(group, NUM_WORKERS, num_workers=NUM_WORKERS, update=params)
        trainer = DataParallelTrainer(
            work,
            train_loop_config={"sync": sync, "params": params},
            scaling_config=ray.train.ScalingConfig(num_workers=NUM_WORKERS),
            run_config=ray.train.RunConfig(storage_path=folder),
        )
        with ThreadPoolExecutor(1) as pool, sync:  # If `fit` fails, closing `sync` stops the chief.
            chief = pool.submit(be_chief, sync)  # The chief needs a thread, because `fit` blocks.
            trainer.fit()
            chief.result()
        sample = params.lookup({"emb": np.arange(100)})
    print(f"step {sample.step}: distance from 1 is {np.abs(sample['emb'] - 1.0).mean():.3f}")


if __name__ == "__main__":
    address = os.environ.get("RAY_ADDRESS")  # Set it to train on a running cluster.
    with ray.init(address) if address else gq.ray.local_cluster(num_cpus=NUM_WORKERS):
        main()
