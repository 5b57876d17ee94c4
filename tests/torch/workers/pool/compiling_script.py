"""A script that uses PyTorch's decorators. It fails if a pool's gradients differ from those of a single process."""

import sys

import torch
from torch import nn
from torch.jit._script import script

import gradquorum as gq

SCALE = 2.0
IDS = torch.tensor([0, 1, 1])
OPTIONS = {"backend": sys.argv[1]}


class Layer(nn.Module):
    def forward(self, rows):
        return torch.tanh(rows) * SCALE + torch.compiler.is_compiling()  # The loss shows whether this was compiled.


class Reverse(torch.autograd.Function):
    @staticmethod
    def forward(ctx, rows):
        return rows.clone()

    @staticmethod
    def backward(ctx, gradient):
        return -SCALE * gradient


@torch.no_grad()
def target(rows):
    return rows.mean()


@script
def scripted(rows):
    return rows * rows


@torch.compiler.disable
def not_compiled(rows):
    return rows + torch.compiler.is_compiling()


def plain(models, ids):
    return models[0](ids).square().sum()


@torch.compile(**OPTIONS)
def decorated(models, ids):
    return not_compiled(models[0](ids)).square().sum()


@torch.autocast("cpu", enabled=False)
def idioms(models, ids):
    rows = Reverse.apply(models[0](ids))
    return scripted(rows - target(rows)).sum()


def check(loss_of):
    models.zero_grad()
    loss = loss_of(models, IDS)
    loss.backward()
    expected = [one.grad for one in models.parameters()]
    [step] = pool.backward(loss_of, [IDS])
    torch.testing.assert_close(torch.tensor(step.loss), loss.detach())
    torch.testing.assert_close([one.grad for one in models.parameters()], expected)


def num_graphs():
    def count(models, ids):
        return plain(models, ids), torch._dynamo.utils.counters["stats"]["unique_graphs"]

    [step] = pool.backward(count, [IDS])
    return step.outputs[0]


class Net(nn.Sequential):
    def forward(self, ids):
        return super().forward(ids)


for num_workers in 1, 0:
    torch.compiler.reset()
    models = nn.ModuleList([kind(nn.Embedding(3, 2), Layer()) for kind in (nn.Sequential, nn.Sequential, Net)])
    models[1] = torch.compile(models[1], **OPTIONS)
    models[2].compile(**OPTIONS)
    compiled = [
        torch.compile(plain, fullgraph=True, **OPTIONS),
        decorated,
        lambda models, ids: models[1](ids).square().sum(),
        lambda models, ids: models[2](ids).square().sum(),
    ]
    with gq.torch.WorkerPool(models, num_workers) as pool:
        for loss_of in idioms, *compiled:
            check(loss_of)
        if num_workers:
            before = num_graphs()
            for loss_of in compiled:
                check(loss_of)
            assert num_graphs() == before > 0, "a second epoch has compiled again"
        SCALE += 1
        check(compiled[0])
