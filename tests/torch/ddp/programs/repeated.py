"""Repeats a run that ends right after its last step, and prints the ranks' exit statuses for each run."""

import sys

import common
import torch
import torch.distributed as dist

models = []


def work():
    models.append(torch.nn.parallel.DistributedDataParallel(common.Classifier()))  # The model lives until shutdown.
    common.train(models[0], common.batches())
    dist.destroy_process_group()


for number in range(int(sys.argv[1])):
    print(*common.fork_ranks(work, f"{number}.store"), flush=True)
