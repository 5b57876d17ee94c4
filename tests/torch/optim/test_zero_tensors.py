"""The gradient of `sgn` is a `ZeroTensor`, which has no memory for a kernel to read."""

import pytest

import gradquorum as gq

torch = pytest.importorskip("torch")
gqt = pytest.importorskip("gradquorum.torch")

IDS = torch.tensor([[1, 3], [3, 4]])
LOSSES = {"weight": lambda table: table.weight.sgn().sum(), "rows": lambda table: table(IDS).sgn().sum()}


@pytest.mark.parametrize("kind", [torch.nn.Embedding, torch.nn.EmbeddingBag])
@pytest.mark.parametrize("loss", LOSSES)
@pytest.mark.parametrize("is_sparsified", [False, True])
@pytest.mark.parametrize("name", ["SGD", "Adagrad", "Adam"])
def test_steps_match_pytorch(name, is_sparsified, loss, kind):
    weights = []
    for optim in torch.optim, gqt.optim:
        torch.manual_seed(0)
        table = kind(50, 4)
        if is_sparsified and optim is gqt.optim:
            gqt.sparsify(table, min_numel=1)
        optimizer = getattr(optim, name)(table.parameters(), lr=0.1)
        for loss_of in LOSSES[loss], lambda table: table(IDS).sum(), LOSSES[loss]:
            optimizer.zero_grad()
            loss_of(table).backward()
            optimizer.step()
        weights.append(table.state_dict())
    torch.testing.assert_close(*weights)


@pytest.mark.parametrize("name", ["SGD", "Adagrad", "SparseAdam", "Adam"])
def test_table_with_sparse_gradients_stays_unchanged(name):
    table = torch.nn.Embedding.from_pretrained(torch.ones(50, 4), freeze=False, sparse=True)
    optimizer = getattr(gqt.optim, name)(table.parameters())
    for ids in IDS, IDS[0]:
        optimizer.zero_grad()
        table(ids).sgn().sum().backward()
        optimizer.step()
    assert (table.weight == 1).all()


def test_accumulator_counts_it_as_zeros():
    weight = torch.ones(2, requires_grad=True)
    weight.sgn().sum().backward()
    with gq.ConditionalAccumulator("float32") as acc:
        acc.apply_grad(weight.grad)
        acc.apply_grad([2.0, 4.0])
        assert acc.take_grad(2).tolist() == [1, 2]
