"""A program for Ray Train's `TorchTrainer`. Ray kills its workers, so each worker saves its own report."""

import os
from pathlib import Path

import ray.train
from ray.train.torch import TorchTrainer, prepare_model

import gradquorum as gq

FOLDER = Path.cwd()


def work():
    import common
    import torch

    os.chdir(FOLDER)
    rank = ray.train.get_context().get_world_rank()
    torch.manual_seed(rank)
    model = prepare_model(common.Classifier())
    common.train(model, common.batches())
    common.save(model.module)
    Path(f"{rank}.explained").write_text(str(gq.torch.explain()))


with gq.ray.local_cluster(num_cpus=2, object_store_memory=100 << 20):
    scaling, run = ray.train.ScalingConfig(num_workers=2), ray.train.RunConfig(storage_path=str(FOLDER))
    TorchTrainer(work, scaling_config=scaling, run_config=run).fit()
