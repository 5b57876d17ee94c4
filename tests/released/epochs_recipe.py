"""The recipe for epochs with fixed shards, from the manual of 0.14.0."""

import multiprocessing
import os
import random

import gradquorum as gq

SHARDS = [range(20), range(20, 50), range(50, 60)]  # each worker's batches


def work(sync, index, epoch):
    shard = SHARDS[index]
    with sync.worker(index) as worker:
        for _ in worker:
            if worker.position >= (epoch + 1) * len(shard):
                break
            worker.apply({"uses": ([shard[worker.position % len(shard)]], [[-1.0]])}, wait=True)
            if random.random() < 0.02:
                os._exit(1)  # a crash


def run_epoch(sync, epoch, missing):
    for index in missing:
        multiprocessing.get_context("spawn").Process(target=work, args=(sync, index, epoch)).start()
    try:
        sync.run(None, timeout=60)
    except gq.UnavailableError as error:
        if not error.left:
            raise
        run_epoch(sync, epoch, error.left)


if __name__ == "__main__":
    with gq.Server() as server:
        group = server.group({"uses": gq.SparseSpec("float32", (60, 1))}, expected_workers=3, max_per_worker=1)
        params = gq.Parameters(group, gq.optim.SGD(1.0), checkpoint="run")
        with params, gq.SyncReplicas(group, 2, num_workers=3, update=params) as sync:
            for epoch in range(params.extra.get("epoch", 0), 2):
                run_epoch(sync, epoch, range(3))
                params.extra["epoch"] = epoch + 1
            print(params.export("uses").min(), params.export("uses").max())  # 2.0 2.0
