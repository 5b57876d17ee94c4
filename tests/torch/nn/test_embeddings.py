"""`Embedding` and `EmbeddingBag` give PyTorch's outputs and gradients without storing the table themselves."""

import copy

import numpy as np
import pytest

import gradquorum as gq

torch = pytest.importorskip("torch")
gqt = pytest.importorskip("gradquorum.torch")
nn, tensor = torch.nn, torch.tensor

TABLE = np.random.default_rng(0).normal(size=(10, 3))


@pytest.fixture
def group():
    members = {"table": gq.SparseSpec("float64", TABLE.shape, "SUM"), "bias": gq.DenseSpec("float64", (3,))}
    with gq.AccumulatorGroup(members) as group:
        yield group


@pytest.fixture
def params(group):
    with gq.Parameters(group, gq.optim.SGD(1.0), init={"table": TABLE}) as params:
        yield params


def assert_like_torch(params, kind, options, *args, factors=None):
    """Compare the output and all gradients of one call with those of PyTorch's module."""
    ours = getattr(gqt, kind)(params, "table", **options)
    theirs = getattr(nn, kind).from_pretrained(tensor(TABLE), freeze=False, **options)
    results = []
    for module in ours, theirs:
        own = () if factors is None else (copy.deepcopy(factors),)
        output = module(*args, *own)
        output.mul_(torch.arange(output.numel()).view(output.shape)).sum().backward()
        results.append([output, module.weight.grad.to_dense(), *(one.grad for one in own)])
    torch.testing.assert_close(*results, rtol=1e-13, atol=1e-13)
    padding = ours.padding_idx
    assert ours.weight.grad._indices()[0].tolist() == sorted({*args[0].ravel().tolist()} - {padding})


@pytest.mark.parametrize("padding_idx", [None, 0, 7, -1])
@pytest.mark.parametrize("dtype", [torch.int32, torch.int64])
def test_embedding_matches_pytorch(params, dtype, padding_idx):
    for ids in 7, [], [[], []], [7, 7], [9, 7, 0, 7, 3], [[[1, 7], [9, 1]], [[2, 2], [7, 1]]]:
        assert_like_torch(params, "Embedding", {"padding_idx": padding_idx}, tensor(ids, dtype=dtype))
    assert_like_torch(params, "Embedding", {"padding_idx": padding_idx}, tensor([[1, 7], [9, 1]], dtype=dtype).T)


@pytest.mark.parametrize("padding_idx", [None, 7, -1])
@pytest.mark.parametrize("last", [False, True])
@pytest.mark.parametrize("mode", ["sum", "mean", "max", "weighted", "learned"])
def test_embedding_bag_matches_pytorch(params, mode, last, padding_idx):
    has_factors = mode in ("weighted", "learned")
    options = {"mode": "sum" if has_factors else mode, "include_last_offset": last, "padding_idx": padding_idx}
    batches = [([[1, 7, 1], [7, 7, 7], [9, 0, 1]], None), ([7, 3, 3, 9, 7, 1], [0, 0, 1, 4, 4, 6]), ([], [0, 0])]
    for dtype in torch.int32, torch.int64:
        for ids, offsets in batches:
            offsets = offsets and tensor(offsets + [len(ids)] * last, dtype=dtype)
            ids = tensor(ids, dtype=dtype)
            factors = torch.rand(ids.shape, dtype=torch.float64, requires_grad=mode == "learned")
            assert_like_torch(params, "EmbeddingBag", options, ids, offsets, factors=factors if has_factors else None)


@pytest.mark.parametrize("mode", ["sum", "mean", "max"])
def test_empty_batch_gives_an_empty_gradient(params, mode):
    bag, none = gqt.EmbeddingBag(params, "table", mode=mode), torch.zeros(0, dtype=torch.int64)
    for output in bag(none.view(0, 4)), bag(none, none):
        assert output.shape == (0, 3)
        output.sum().backward()
    assert bag.weight.grad._nnz() == 0


def test_gradient_penalty_matches_pytorch(params):
    grads = []
    for module in gqt.EmbeddingBag(params, "table"), nn.EmbeddingBag.from_pretrained(tensor(TABLE), freeze=False):
        output = module(tensor([[1, 7], [7, 2]]))
        (slope,) = torch.autograd.grad(output.pow(3).sum(), output, create_graph=True)
        slope.square().sum().backward()
        grads.append(module.weight.grad.to_dense())
    torch.testing.assert_close(*grads)


def test_gradients_accumulate_until_zero_grad_and_come_only_from_backward(group, params):
    model = nn.ModuleList([gqt.Embedding(params, "table"), gqt.EmbeddingBag(params, "table", mode="sum")])
    for set_to_none in True, False:
        model[0](tensor([5])).sum().backward()
        model.zero_grad(set_to_none)
    model[0](tensor([6]))
    with torch.no_grad():
        assert not model[0](tensor([8])).requires_grad
    ids = tensor([1, 2])
    output = model[0](ids)
    ids.fill_(9)  # A data loader may reuse its buffer like this.
    output.sum().backward()
    (model[0](tensor([2, 3])).sum() + model[1](tensor([[3, 3]])).sum()).backward()
    gqt.apply_grad(group, model)
    merged = group.take(1)
    assert merged.num_gradients == 1
    assert (merged["table"].indices.tolist(), merged["table"].values[:, 0].tolist()) == ([1, 2, 3], [1, 2, 3])


def test_weight_exposes_metadata_but_rejects_computation(params):
    module = gqt.EmbeddingBag(params, "table", padding_idx=-1).to("cpu").double()
    weight = module.weight
    assert (weight.shape, weight.dtype, weight.device.type, weight.numel()) == ((10, 3), torch.float64, "cpu", 30)
    assert repr(module) == "EmbeddingBag('table', 10, 3, padding_idx=9, mode='mean')"
    assert f"{weight}" == "<weight 'table' of shape [10, 3], in Parameters>"
    uses = [lambda: weight.T, weight.data.norm, lambda: weight[:2], weight.norm, weight.detach().to_dense]
    for use in *uses, lambda: nn.functional.linear(torch.ones(3), weight), weight.float().sum:
        with pytest.raises(gq.InvalidArgumentError, match="whose table is in Parameters"):
            use()
    assert not module.requires_grad_(False)(tensor([[1]])).requires_grad
    assert torch.equal(module.state_dict()["weight"], tensor(TABLE))
    assert module.load_state_dict({"weight": tensor(TABLE)}) == ([], [])


BAD = {
    "params: expected gradquorum.Parameters": lambda p: gqt.Embedding(TABLE, "table"),
    "name: expected a member": lambda p: gqt.Embedding(p, "tabel"),
    "name: expected a table": lambda p: gqt.Embedding(p, "bias"),
    "padding_idx: expected one of the 10": lambda p: gqt.Embedding(p, "table", padding_idx=10),
    "mode: expected": lambda p: gqt.EmbeddingBag(p, "table", mode="min"),
    r"table: expected ids from 0 to 9, got -1 at \[0, 1\]": lambda p: gqt.Embedding(p, "table")(tensor([[1, -1]])),
    "got 4611686018427387904": lambda p: gqt.EmbeddingBag(p, "table")(tensor([[1, 2**62]])),
    "expected integers": lambda p: gqt.Embedding(p, "table")(tensor([1.0])),
    "and offsets None": lambda p: gqt.EmbeddingBag(p, "table")(tensor([1])),
    r"got ids \[1, 1\] and offsets \[1\]": lambda p: gqt.EmbeddingBag(p, "table")(tensor([[1]]), tensor([0])),
    r"at most 2, .* got \[1\]": lambda p: gqt.EmbeddingBag(p, "table")(tensor([1, 2]), tensor([1])),
    r"at most 2, .* got \[0 3\]": lambda p: gqt.EmbeddingBag(p, "table")(tensor([1, 2]), tensor([0, 3])),
    "exactly 2": lambda p: gqt.EmbeddingBag(p, "table", include_last_offset=True)(tensor([1, 2]), tensor([0, 1])),
    "got mode='mean'": lambda p: gqt.EmbeddingBag(p, "table")(tensor([[1]]), None, torch.ones(1, 1)),
    r"'sum' and \[2\]": lambda p: gqt.EmbeddingBag(p, "table", mode="sum")(tensor([[1]]), None, torch.ones(2)),
}


@pytest.mark.parametrize("message", BAD)
def test_bad_input_is_rejected(params, message):
    with pytest.raises(gq.InvalidArgumentError, match=message):
        BAD[message](params)
