"""Runs sharded_loop.py in Ray Train's `TorchTrainer`."""

import os
from pathlib import Path

import ray.train
from ray.train.torch import TorchTrainer

import gradquorum as gq

FOLDER = Path.cwd()


def work():
    import sharded_loop

    os.chdir(FOLDER)
    sharded_loop.work()


with gq.ray.local_cluster(num_cpus=2, object_store_memory=100 << 20):
    scaling, run = ray.train.ScalingConfig(num_workers=2), ray.train.RunConfig(storage_path=str(FOLDER))
    TorchTrainer(work, scaling_config=scaling, run_config=run).fit()
