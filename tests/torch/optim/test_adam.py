"""`Adam` and `AdamW` do what PyTorch's do, with every option, for dense gradients and for sparse ones."""

import copy
import inspect
import pickle

import pytest

import gradquorum as gq

torch = pytest.importorskip("torch")
optim = pytest.importorskip("gradquorum.torch.optim")

pytestmark = pytest.mark.parametrize("name", ["Adam", "AdamW"])

OPTIONS = [
    {},
    {"weight_decay": 0.1, "maximize": True},
    {"betas": (0.3, 0.5), "eps": 0.1},
    {"lr": torch.tensor(0.125)},
    {"amsgrad": True},
    {"foreach": True},
    {"fused": True},
]


def make_parameters(dtype=torch.float32):
    torch.manual_seed(0)
    return [torch.nn.Parameter(torch.randn(shape, dtype=dtype)) for shape in [(9, 5), (9,), (9, 2, 3), (), (9000, 8)]]


def train(optimizer, *, sparse=False):
    torch.manual_seed(1)
    parameters = optimizer.param_groups[0]["params"]
    for num_ids in 6, 0, 1, 6:
        for one in parameters:
            one.grad = torch.ones_like(one)
            if one.ndim:
                ids, rows = torch.randint(9, (1, num_ids)), torch.randint(1, 9, (num_ids, *one.shape[1:])).to(one)
                grad = torch.sparse_coo_tensor(ids, rows, one.shape, check_invariants=True)
                one.grad = grad if sparse else grad.to_dense()
        optimizer.step()
    assert parameters[0].grad.is_sparse == sparse
    return parameters, optimizer.state_dict()["state"]


@pytest.mark.parametrize("sparse", [False, True])
@pytest.mark.parametrize("dtype", [torch.float32, torch.float64, torch.bfloat16])
@pytest.mark.parametrize("options", OPTIONS, ids=str)
def test_parameters_and_state_are_pytorchs(name, options, dtype, sparse):
    ours, theirs = (
        getattr(one, name)(make_parameters(dtype), **{"lr": 0.1, **options}) for one in (optim, torch.optim)
    )
    torch.testing.assert_close(train(ours, sparse=sparse), train(theirs))
    assert ours.state_dict()["param_groups"] == theirs.state_dict()["param_groups"]


def test_complex_transposed_and_other_devices_are_left_to_pytorch(name):
    results = []
    for module in optim, torch.optim:
        parameters = [*make_parameters(torch.complex64), torch.nn.Parameter(torch.randn(5, 9).T)]
        results.append(train(getattr(module, name)(parameters)))
    torch.testing.assert_close(*results, rtol=0, atol=0)
    parameter = torch.nn.Parameter(torch.ones(3, device="meta"))
    parameter.grad, optimizer = torch.ones_like(parameter), getattr(optim, name)([parameter])
    optimizer.step()
    assert optimizer.state[parameter]["exp_avg"].is_meta


def test_state_loads_both_ways_and_pickles(name):
    ours, theirs = (getattr(one, name)(make_parameters(), 0.1) for one in (optim, torch.optim))
    train(ours), train(theirs)
    states = copy.deepcopy([ours.state_dict(), theirs.state_dict()])
    ours.load_state_dict(states[1])
    theirs.load_state_dict(states[0])
    torch.testing.assert_close(train(pickle.loads(pickle.dumps(ours))), train(theirs))


def test_class_answers_as_pytorchs_does(name):
    ours, theirs = getattr(optim, name), getattr(torch.optim, name)
    assert (ours.__name__, inspect.signature(ours)) == (name, inspect.signature(theirs))
    assert inspect.getsource(ours).startswith("class ")
    for module in optim, torch.optim:
        for other in "Adam", "AdamW", "SGD":
            assert issubclass(getattr(module, other), ours) == issubclass(getattr(torch.optim, other), theirs)

    class Warming(ours):
        _step = 0

        def step(self):
            self._step += 1
            super().step()

    assert not issubclass(theirs, Warming)
    torch.testing.assert_close(train(Warming(make_parameters())), train(theirs(make_parameters())))


def test_keyed_table_is_refused_and_nothing_changes(name):
    model = torch.nn.Sequential(gq.torch.KeyedEmbedding(2), torch.nn.Linear(2, 1))
    model(torch.tensor(5)).backward()
    optimizer = getattr(optim, name)(list(model.parameters())[::-1])
    with pytest.raises(gq.InvalidArgumentError, match="SparseAdam"):
        optimizer.step()
    assert not optimizer.state
