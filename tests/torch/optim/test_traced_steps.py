"""A trace of a step updates the parameters as a trace of PyTorch's step does, or tracing raises."""

import pytest

import gradquorum as gq

torch = pytest.importorskip("torch")
gqt = pytest.importorskip("gradquorum.torch")
make_fx = pytest.importorskip("torch.fx.experimental.proxy_tensor").make_fx
torchscript = pytest.importorskip("tests.torch.torchscript")

pytestmark = pytest.mark.filterwarnings("ignore::torch.jit.TracerWarning", "ignore:.*torch.jit.trace")


def jit_trace(function):
    return lambda *inputs: torchscript.trace(function, inputs, check_trace=False)


def replayed(tracer, kind):
    """Return a weight after a step, a traced step and a replay, or None if tracing raises."""
    weight = torch.nn.Parameter(torch.ones(4, 3))
    optimizer = kind([weight], lr=0.1)

    def step(parameter, grad):
        parameter.grad = grad
        optimizer.step()
        return grad + 1

    step(weight, torch.ones(4, 3))
    try:
        traced = tracer(step)(weight, torch.ones(4, 3))
    except RuntimeError:
        return None
    before = weight.detach().clone()
    with torch.no_grad():
        traced(weight, torch.full((4, 3), 2.0))
    assert (weight < before).all()
    return weight


@pytest.mark.parametrize("tracer", [make_fx, jit_trace])
@pytest.mark.parametrize("name", ["SGD", "Adagrad"])
def test_traced_step_equals_pytorchs(tracer, name):
    torch.testing.assert_close(replayed(tracer, getattr(gqt.optim, name)), replayed(tracer, getattr(torch.optim, name)))


@pytest.mark.parametrize("name", ["Adam", "AdamW"])
def test_adam_under_jit_trace_equals_pytorchs(name):
    ours, theirs = (replayed(jit_trace, getattr(module, name)) for module in (gqt.optim, torch.optim))
    torch.testing.assert_close(ours, theirs)


@pytest.mark.parametrize("tracer", [make_fx, jit_trace])
@pytest.mark.parametrize("name", ["SparseAdam", "RowWiseAdagrad"])
def test_traced_step_of_our_own_rules_moves_the_weight_or_raises(tracer, name):
    replayed(tracer, getattr(gqt.optim, name))


@pytest.mark.parametrize("tracer", [make_fx, jit_trace])
def test_tracing_a_step_of_a_keyed_table_raises_and_changes_nothing(tracer):
    table, ids = gqt.KeyedEmbedding(3), torch.tensor([5])
    optimizer = gqt.optim.SGD(table.parameters(), lr=0.1)
    rows = table(ids)
    rows.sum().backward()
    with pytest.raises(gq.InvalidArgumentError, match="outside the traced function"):
        tracer(lambda one: optimizer.step() or one + 1)(torch.ones(1))
    assert torch.equal(table(ids), rows)


@pytest.mark.parametrize("way", ["sparsify", "enable"])
def test_trace_of_a_training_step_trains_a_sparsified_table(way, monkeypatch):
    monkeypatch.setattr("gradquorum.torch.automatic.switch.LARGE", 256)
    monkeypatch.setattr("gradquorum.torch.nn.sparsify.SMALL_TABLE", 256)

    def train(prepare, optim):
        torch.manual_seed(0)
        table = prepare(torch.nn.Embedding(512, 4))
        optimizer = optim.SGD(table.parameters(), lr=0.1)

        def step(ids):
            optimizer.zero_grad()
            table(ids).sin().sum().backward()
            optimizer.step()

        for row in range(3):
            step(torch.tensor([row]))
        traced = make_fx(step)(torch.tensor([5]))
        with torch.no_grad():
            traced(torch.tensor([7]))
        return table.weight.detach()

    expected = train(lambda table: table, torch.optim)
    if way == "sparsify":
        torch.testing.assert_close(train(gqt.sparsify, gqt.optim), expected)
    else:
        with gqt.enable(quiet=True):
            torch.testing.assert_close(train(lambda table: table, torch.optim), expected)


def test_trace_of_adam_follows_the_ids_of_a_sparse_gradient():
    table = torch.nn.Embedding(10, 2, sparse=True)
    optimizer = gqt.optim.Adam(table.parameters())

    def step(ids):
        optimizer.zero_grad()
        table(ids).sum().backward()
        optimizer.step()

    step(torch.tensor([0]))
    traced, before = make_fx(step)(torch.tensor([5])), table.weight[7].clone()
    with torch.no_grad():
        traced(torch.tensor([7]))
    assert (table.weight[7] < before).all()
