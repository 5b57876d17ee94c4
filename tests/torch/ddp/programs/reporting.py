"""Trains each case on two new ranks. A rank's standard error goes to the file `CASE.RANK`."""

import gc
import os

import torch
import torch._dynamo  # Every rank's optimizer would import this, which takes seconds.
import torch.distributed as dist
from torch import nn
from torch.nn.parallel import DistributedDataParallel

import gradquorum.torch as gqt

ROWS = 33_000


class Bare(nn.Module):
    def __init__(self):
        super().__init__()
        self.rows = nn.Parameter(torch.randn(ROWS, 8))

    def forward(self, ids):
        return self.rows[ids]


def train(*models, kind=torch.optim.SGD):
    optimizer = kind([one for model in models for one in model.parameters()], lr=1e-5)
    for _ in range(4):
        optimizer.zero_grad()
        sum(model(torch.arange(2500)).sum() for model in models).backward()  # The ids and rows have 0.1 MB.
        optimizer.step()


def two_wrappers():
    train(*(DistributedDataParallel(nn.Embedding(ROWS, 8)) for _ in range(2)))


def keyed():
    train(DistributedDataParallel(gqt.KeyedEmbedding(8)), kind=gqt.optim.SGD)


def own_tables():
    train(nn.Sequential(nn.Embedding(ROWS + dist.get_rank(), 8), DistributedDataParallel(nn.Linear(8, 1))))


def ignored_table():
    model = nn.Sequential(nn.Embedding(ROWS, 8), nn.Linear(8, 1))
    DistributedDataParallel._set_params_and_buffers_to_ignore_for_model(model, ["0.weight"])
    train(DistributedDataParallel(model), DistributedDataParallel(nn.Embedding(ROWS, 8)))


def sparse():
    train(DistributedDataParallel(nn.Embedding(1_000_000, 8, sparse=True)))


def bare():
    train(DistributedDataParallel(Bare()))


def bare_sparsified():
    model = Bare()
    gqt.sparsify(model.rows)
    train(DistributedDataParallel(model))


def work(rank, case):
    with open(f"{case.__name__}.{rank}", "w") as file:
        os.dup2(file.fileno(), 2)
    dist.init_process_group("gloo", store=dist.FileStore(f"{case.__name__}.store", 2), rank=rank, world_size=2)
    case()
    dist.barrier()
    dist.destroy_process_group()


gc.freeze()  # This speeds up the search for modules among all objects.
for case in two_wrappers, keyed, own_tables, ignored_table, sparse, bare, bare_sparsified:
    torch.multiprocessing.start_processes(work, (case,), 2, start_method="fork")
