"""A PyTorch model with keyed and fused modules, saved in the middle of its training."""

import torch

import gradquorum.torch as gqt

OPTIMIZERS = "SGD", "Adagrad", "RowWiseAdagrad", "SparseAdam"
IDS = torch.tensor([0, -1, 2**63 - 1, -(2**63), 5, 2**40, 17])


def make(optimizer_name):
    keyed = gqt.KeyedEmbedding(3, seed=1, admit_after=2, evict_after=4)
    fixed = torch.nn.EmbeddingBag.from_pretrained(torch.linspace(-1, 1, 21).view(7, 3), freeze=False, sparse=True)
    model = gqt.fuse(torch.nn.ModuleList([keyed, gqt.KeyedEmbeddingBag(3, seed=2), fixed]))
    return model, getattr(gqt.optim, optimizer_name)(model.parameters(), lr=0.1)


def train(model, optimizer, steps):
    """Train, and return the rows of all tables."""
    for step in steps:
        ids = IDS[(torch.arange(4) ** 2 + step) % len(IDS)].view(2, 2)
        optimizer.zero_grad()
        (model[0](ids).sum(1) + model[1](ids) + model[2](ids % 7) - 1).square().sum().backward()
        optimizer.step()
    return torch.cat([model[0](IDS), model[1](IDS[:, None]), model[2].weight]).detach()


def resume(model, optimizer):
    return train(model, optimizer, range(5, 8))


def record(folder):
    folder.mkdir()
    for name in OPTIMIZERS:
        model, optimizer = make(name)
        train(model, optimizer, range(5))
        torch.save((model, optimizer, model[0].weight.grad), folder / f"{name}-pickle.pt")
        torch.save((model.state_dict(), optimizer.state_dict()), folder / f"{name}-states.pt")
        torch.save(resume(model, optimizer), folder / f"{name}-resumed.pt")
