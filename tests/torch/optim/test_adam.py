"""`Adam` and `AdamW` match PyTorch's classes with every option, for dense and sparse gradients."""

import abc
import copy
import importlib
import inspect
import pickle
from unittest import mock

import pytest

import gradquorum as gq

torch = pytest.importorskip("torch")
optim = pytest.importorskip("gradquorum.torch.optim")
adam_steps = pytest.importorskip("gradquorum.torch.steps.adam")
make_fx = pytest.importorskip("torch.fx.experimental.proxy_tensor").make_fx
FakeTensorMode = pytest.importorskip("torch._subclasses").FakeTensorMode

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
def test_parameters_and_state_match_pytorch(name, options, dtype, sparse):
    ours, theirs = (
        getattr(one, name)(make_parameters(dtype), **{"lr": 0.1, **options}) for one in (optim, torch.optim)
    )
    torch.testing.assert_close(train(ours, sparse=sparse), train(theirs))
    assert ours.state_dict()["param_groups"] == theirs.state_dict()["param_groups"]


def test_complex_transposed_and_non_cpu_parameters_fall_back_to_pytorch(name):
    results = []
    for module in optim, torch.optim:
        parameters = [*make_parameters(torch.complex64), torch.nn.Parameter(torch.randn(5, 9).T)]
        results.append(train(getattr(module, name)(parameters)))
    torch.testing.assert_close(*results, rtol=0, atol=0)
    parameter = torch.nn.Parameter(torch.ones(3, device="meta"))
    parameter.grad, optimizer = torch.ones_like(parameter), getattr(optim, name)([parameter])
    optimizer.step()
    assert optimizer.state[parameter]["exp_avg"].is_meta


def test_state_dict_is_interchangeable_with_pytorch_and_optimizer_pickles(name):
    ours, theirs = (getattr(one, name)(make_parameters(), 0.1) for one in (optim, torch.optim))
    train(ours), train(theirs)
    states = copy.deepcopy([ours.state_dict(), theirs.state_dict()])
    ours.load_state_dict(states[1])
    theirs.load_state_dict(states[0])
    torch.testing.assert_close(train(pickle.loads(pickle.dumps(ours))), train(theirs))


def test_name_signature_and_subclassing_match_pytorch(name):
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


@pytest.mark.linux
def test_keyed_table_is_rejected_and_nothing_changes(name):
    model = torch.nn.Sequential(gq.torch.KeyedEmbedding(2), torch.nn.Linear(2, 1))
    model(torch.tensor(5)).backward()
    optimizer = getattr(optim, name)(list(model.parameters())[::-1])
    with pytest.raises(gq.InvalidArgumentError, match="SparseAdam"):
        optimizer.step()
    assert not optimizer.state


def test_class_equals_pytorchs_as_a_dict_key_but_a_subclass_does_not(name):
    ours, theirs = getattr(optim, name), getattr(torch.optim, name)
    assert {torch.optim.Adam: "Adam", torch.optim.AdamW: "AdamW"}[ours] == {ours: name}[theirs] == name
    assert type("Mine", (ours,), {}) not in {ours, theirs}
    assert isinstance(theirs(make_parameters()), ours)


@pytest.mark.parametrize("module", ["typing", "typing_extensions"])
def test_subclass_may_also_derive_from_a_protocol(name, module):
    typing = importlib.import_module(module)
    ours, theirs = getattr(optim, name), getattr(torch.optim, name)

    @typing.runtime_checkable
    class Steps(typing.Protocol):
        def step(self): ...

    class Mine(ours, Steps, abc.ABC): ...

    mine = Mine(make_parameters())
    assert all(isinstance(mine, kind) for kind in (Mine, Steps, ours, theirs))
    assert not isinstance(ours(make_parameters()), Mine) and not isinstance(3, ours)
    torch.testing.assert_close(train(mine), train(theirs(make_parameters())))


def test_class_supports_virtual_subclasses(name):
    ours = getattr(optim, name)
    assert isinstance(ours.register(type("Wrapper", (), {}))(), ours)


@pytest.mark.filterwarnings("ignore:optimizer contains a parameter group with duplicate")
@pytest.mark.parametrize("options", [{}, {"foreach": True}, {"fused": True}], ids=str)
def test_duplicate_parameter_is_updated_as_in_pytorch(name, options):
    ours, theirs = (getattr(one, name)(make_parameters() * 2, 0.1, **options) for one in (optim, torch.optim))
    torch.testing.assert_close(train(ours), train(theirs))


def count_in_integers(parameter, state):
    state["step"] = state["step"].long()


def grow(parameter, state):
    if parameter.ndim == 2:
        parameter.grad = None
        parameter.data = parameter.data.resize_(len(parameter) + 9, parameter.shape[1])
        for one in parameter.data, state["exp_avg"], state["exp_avg_sq"]:
            one.resize_(parameter.shape)[-9:] = 0


@pytest.mark.parametrize("sparsified", [False, True])
@pytest.mark.parametrize("edit", [count_in_integers, grow])
def test_state_may_be_edited_as_in_pytorch(name, edit, sparsified):
    results = []
    for module in optim, torch.optim:
        parameters = make_parameters()
        if sparsified and module is optim:
            gq.torch.sparsify(parameters[-1], min_numel=1)
        optimizer = getattr(module, name)(parameters, 0.1)
        train(optimizer, sparse=module is optim)
        for parameter in parameters:
            edit(parameter, optimizer.state[parameter])
        results.append(train(optimizer))
    torch.testing.assert_close(*results)


@pytest.mark.parametrize("replaced", [["Adam"], ["Adam", "AdamW"]], ids=str)
def test_our_classes_can_be_patched_into_torch_optim(name, replaced, monkeypatch, caplog):
    expected = train(getattr(torch.optim, name)(make_parameters(), weight_decay=0.1))
    for one in replaced:
        monkeypatch.setattr(torch.optim, one, getattr(optim, one))
    torch.testing.assert_close(train(getattr(torch.optim, name)(make_parameters(), weight_decay=0.1)), expected)
    table = gq.torch.sparsify(torch.nn.Embedding(9000, 4), min_numel=1)
    table(torch.tensor(1)).sum().backward()
    torch.optim.Adam(table.parameters()).step()
    assert not caplog.messages


def test_no_weight_becomes_subnormal_with_flush_denormal(name):
    tiny = torch.finfo().tiny
    weight = torch.nn.Parameter(torch.linspace(1, 1000, 1 << 18) * tiny)
    weight.grad = torch.zeros_like(weight)
    optimizer = getattr(optim, name)([weight], lr=0.9, betas=(0.0, 0.0), eps=1, weight_decay=1)
    torch.set_flush_denormal(True)
    try:
        optimizer.step()
    finally:
        torch.set_flush_denormal(False)
    assert (weight == 0).any() and ((weight == 0) | (weight >= tiny)).all()


@pytest.mark.long
@pytest.mark.slow
def test_long_training_with_weight_decay_matches_pytorch_and_leaves_no_subnormal_weight(name):
    def train(module):
        torch.manual_seed(0)
        table = torch.nn.Embedding(200, 4)
        torch.nn.init.normal_(table.weight, std=0.01)
        if module is optim:
            gq.torch.sparsify(table, min_numel=1)
        optimizer = getattr(module, name)(table.parameters(), weight_decay=1e-5)
        for step in range(3000):
            optimizer.zero_grad()
            ids = torch.randint(20 if step < 2900 else 40, (8,))  # Some rows rest until the end, and most for good.
            (table(ids) - ids[:, None] / 50 - torch.randn(8, 4)).square().sum().backward()
            optimizer.step()
        return table.weight.detach().clone()

    ours, theirs = train(optim), train(torch.optim)
    torch.testing.assert_close(ours, theirs)
    assert name == "AdamW" or theirs[40:].abs().max() < 1e-30
    assert not ((ours != 0) & (ours.abs() < torch.finfo().tiny)).any()
    assert torch.tensor(torch.finfo().tiny) / 2 != 0


@pytest.mark.skipif(gq.engine_name != "native", reason="only the extension can set the floating-point modes")
@pytest.mark.parametrize("num_pairs", [1, 1 << 15])
def test_weight_decay_leaves_no_subnormal_weight_in_a_small_parameter(name, num_pairs):
    tiny = torch.finfo().tiny
    weights = []
    for module in optim, torch.optim:
        weight = torch.nn.Parameter(torch.tensor([[1.0], [tiny / 2]]).repeat(num_pairs, 1))
        weight.grad = (weight.detach() == 1).float()
        getattr(module, name)([weight], weight_decay=1e-5).step()
        weights.append(weight.detach())
    torch.testing.assert_close(*weights)
    assert not weights[0][1::2].any()


@pytest.mark.parametrize("num_rows", [1 << 16, 1 << 18])
def test_parameter_in_a_misaligned_buffer_is_updated_there_by_pytorch(name, num_rows):
    buffer = bytearray(4 * num_rows + 1)
    weights = torch.frombuffer(buffer, dtype=torch.float32, offset=1), torch.zeros(num_rows)
    for module, weight in zip((optim, torch.optim), weights, strict=True):
        weight.grad = torch.linspace(-1, 1, num_rows)
        getattr(module, name)([weight], weight_decay=0.1).step()
    assert any(buffer) and torch.equal(*weights)


@pytest.mark.skipif(gq.engine_name != "native", reason="needs the native engine")
@pytest.mark.parametrize("options", [{}, {"weight_decay": 0.1, "maximize": True}])
def test_tensors_that_the_engine_cannot_read_leave_the_others_in_one_call(name, options):
    unsupported = [torch.nn.Parameter(torch.ones(3, dtype=torch.bfloat16)), torch.nn.Parameter(torch.ones(3, 2).T)]
    on_meta = torch.nn.Parameter(torch.ones(3, device="meta"))
    optimizer = getattr(optim, name)([*make_parameters(), *unsupported, on_meta], **options)
    for parameter in optimizer.param_groups[0]["params"]:
        parameter.grad = torch.randn_like(parameter)
    optimizer.step()  # This creates the states.
    with mock.patch.object(adam_steps.AdamStepper, "_step_parameter", side_effect=AssertionError):
        optimizer.step()
    assert [int(state["step"]) for state in optimizer.state.values()] == [2] * len(optimizer.state)


@pytest.mark.parametrize("pre_dispatch", [False, True])
@pytest.mark.parametrize("fused", [None, True])
def test_traced_step_has_the_update(name, fused, pre_dispatch):
    weight = torch.nn.Parameter(torch.ones(3))
    weight.grad = torch.ones(3)
    optimizer = getattr(optim, name)([weight], lr=0.1, fused=fused)
    optimizer.step()
    traced = make_fx(lambda: optimizer.step(), pre_dispatch=pre_dispatch)()
    before = weight.detach().clone()
    with torch.no_grad():
        traced()
    assert (weight < before - 0.05).all()


@pytest.mark.parametrize("transposed", ["grad", "exp_avg"])
def test_tracing_a_step_with_transposed_tensors_raises_as_in_pytorch(name, transposed):
    weight = torch.nn.Parameter(torch.ones(3, 3))
    weight.grad = torch.ones(3, 3)
    optimizer = getattr(optim, name)([weight])
    optimizer.step()
    (weight.grad if transposed == "grad" else optimizer.state[weight][transposed]).t_()
    with pytest.raises(RuntimeError, match="tracing tensor"):
        make_fx(lambda: optimizer.step())()


def test_step_with_fake_tensors_changes_no_real_one(name):
    weight = torch.nn.Parameter(torch.ones(3))
    weight.grad = torch.ones(3)
    optimizer = getattr(optim, name)([weight], fused=True)
    optimizer.step()
    before = copy.deepcopy((weight, optimizer.state[weight]))
    with FakeTensorMode(allow_non_fake_inputs=True):
        optimizer.step()
    torch.testing.assert_close((weight, optimizer.state[weight]), before, rtol=0, atol=0)
