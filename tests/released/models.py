"""PyTorch models with keyed, fused and sparsified tables, saved in the middle of training."""

import torch

import gradquorum.torch as gqt

OPTIMIZERS = "SGD", "Adagrad", "RowWiseAdagrad", "SparseAdam", "Adam"
IDS = torch.tensor([0, -1, 2**63 - 1, -(2**63), 5, 2**40, 17])


def make(optimizer_name):
    if optimizer_name == "Adam":  # Adam does not support keyed tables.
        model = gqt.sparsify(torch.nn.Embedding.from_pretrained(torch.full((8192, 4), 0.5), freeze=False))
        return model, gqt.optim.Adam(model.parameters(), lr=0.1)
    keyed = gqt.KeyedEmbedding(3, seed=1, admit_after=2, evict_after=4)
    fixed = torch.nn.EmbeddingBag.from_pretrained(torch.linspace(-1, 1, 21).view(7, 3), freeze=False, sparse=True)
    model = gqt.fuse(torch.nn.ModuleList([keyed, gqt.KeyedEmbeddingBag(3, seed=2), fixed]))
    return model, getattr(gqt.optim, optimizer_name)(model.parameters(), lr=0.1)


def predict(model, ids):
    if isinstance(model, torch.nn.Embedding):
        return model(ids % 8192)
    return model[0](ids).sum(1) + model[1](ids) + model[2](ids % 7)


def train(model, optimizer, steps):
    """Train, and return the rows of all tables."""
    for step in steps:
        ids = IDS[(torch.arange(4) ** 2 + step) % len(IDS)].view(2, 2)
        optimizer.zero_grad()
        (predict(model, ids) - 1).square().sum().backward()
        optimizer.step()
    if isinstance(model, torch.nn.Embedding):
        return predict(model, IDS).detach()
    return torch.cat([model[0](IDS), model[1](IDS[:, None]), model[2].weight]).detach()


def resume(model, optimizer):
    return train(model, optimizer, range(5, 8))


def record(folder):
    folder.mkdir()
    for name in OPTIMIZERS:
        model, optimizer = make(name)
        train(model, optimizer, range(5))
        gqt.save_checkpoint(folder / f"{name}-folder", model, optimizer, extra={"step": 5})
        torch.save((model, optimizer, next(model.parameters()).grad), folder / f"{name}-pickle.pt")
        torch.save((model.state_dict(), optimizer.state_dict()), folder / f"{name}-states.pt")
        torch.save(resume(model, optimizer), folder / f"{name}-resumed.pt")
    model, optimizer = make("SGD")
    train(model, optimizer, range(5))
    torch.save((gqt.freeze(model), predict(model, IDS[:, None]).detach()), folder / "frozen.pt")
