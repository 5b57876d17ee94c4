"""A replica behaves like the original model, or raises an error that says why not."""

import copy
import inspect
import io
import threading

import pytest

import gradquorum as gq
from tests.sending import received
from tests.support import TIMEOUT

torch = pytest.importorskip("torch")
torchscript = pytest.importorskip("tests.torch.torchscript")
gqt = pytest.importorskip("gradquorum.torch")
nn, tensor = torch.nn, torch.tensor

IDS = tensor([0])
LOST = r"would be lost.*Parameters\.assign.*gq\.torch\.WorkerPool"


class Model(nn.Module):
    def __init__(self, sparse=True):
        super().__init__()
        self.emb, self.item = nn.Embedding(2, 1, sparse=sparse), nn.Embedding(2, 1)
        self.head, self.shift = nn.Linear(1, 1, bias=False), nn.Parameter(torch.ones(1))
        for parameter in self.parameters():
            nn.init.ones_(parameter)

    def loss(self, ids):
        return self.head(self.emb(ids) + self.shift)

    def forward(self, ids):
        return self.loss(ids) * self.item(ids)


@pytest.fixture
def start(request):
    """Return a factory for a model's group, parameters and replica. It uses the test's `target` fixture, if any."""
    target = request.getfixturevalue("target") if "target" in request.fixturenames else "local"
    made = []

    def start(model, whole=("item",), **options):
        group, params = gqt.make_parameters(model, gq.optim.SGD(0.25), target=target, **options)
        made.extend([params, group])
        replica = gqt.make_replica(model, params, whole=whole)
        return group, params, replica if target == "local" else received(replica)

    yield start
    for one in made:
        one.close()


def step(group, params, replica, loss_of):
    replica.zero_grad()
    loss_of(replica).sum().backward()
    gqt.apply_grad(group, replica, local_step=None)
    params.update(1, timeout=TIMEOUT)


def assert_trains_like_pytorch(start, make, loss_of, **options):
    model, trained = make(), make()
    trained.load_state_dict(model.state_dict())
    group, params, replica = start(model, **options)
    optimizer = torch.optim.SGD(trained.parameters(), 0.25)
    for _ in range(3):
        step(group, params, replica, loss_of)
        optimizer.zero_grad()
        loss_of(trained).sum().backward()
        optimizer.step()
    gqt.load_parameters(model, params)
    torch.testing.assert_close(model.state_dict(), trained.state_dict())


def test_method_other_than_forward_reads_current_parameters(target, start):
    group, params, replica = start(Model())
    for _ in range(2):
        step(group, params, replica, lambda one: one.loss(IDS))
    assert params.export("head.weight").item() == 0.125


def test_replica_that_never_trains_reads_the_current_values(target, start):
    _, params, replica = start(Model())
    kept = replica.item.weight
    reads = [
        lambda: (replica.emb(IDS) @ replica.item.weight.T)[0, 1],
        lambda: replica.state_dict()["item.weight"][1],
        lambda: kept.data[1],
        lambda: kept.tolist()[1][0],
        lambda: torch.cat(tensors=[replica.shift[None], kept])[2],
        lambda: copy.deepcopy(replica).item.weight[1],
    ]
    for number, read in enumerate(reads):
        params.assign("item.weight", [1], [[float(number + 2)]])
        assert read() == number + 2


def test_worker_step_looks_up_dense_layers_once_even_after_a_skipped_batch(target, start, monkeypatch):
    group, params, _ = start(Model(), num_workers=1)
    replica = gqt.make_replica(Model(), params, whole=["item"])  # It uses the chief's handle, which sees each assign.
    calls, lookup = [], gq.Parameters.lookup
    monkeypatch.setattr(gq.Parameters, "lookup", lambda self, ids: calls.append(ids) or lookup(self, ids))
    with gq.SyncReplicas(group, 1, num_workers=1, update=params) as sync, sync.worker(0) as worker:
        for value in 2.0, 3.0:
            params.assign("shift", None, [value])
            worker.begin(timeout=TIMEOUT)
            calls.clear()
            loss = replica.shift + replica.loss(IDS) + replica(IDS) * replica.item.weight[0]
            assert loss.item() == 3 * value + 2
            assert sum("shift" in ids for ids in calls) == 1
            assert len(calls) == 3
        params.assign("shift", None, [5.0])
        assert replica.shift.item() == 5
        worker.apply({})
        params.assign("shift", None, [4.0])
        assert replica.shift.item() == 4


def test_interrupted_forward_leaves_no_cached_values(start):
    def interrupt(*_):
        raise KeyboardInterrupt

    _, params, replica = start(Model())
    replica.head.register_forward_hook(interrupt)
    with pytest.raises(KeyboardInterrupt):
        replica(IDS)
    params.assign("shift", None, [4.0])
    assert replica.shift.item() == 4
    assert list(inspect.signature(replica.forward).parameters) == ["ids"]


@pytest.mark.filterwarnings("ignore::DeprecationWarning:torch", "ignore:The .grad attribute of a Tensor that is not")
def test_separately_compiled_method_reads_current_parameters(start):
    loss = torch.compile(Model.loss, backend="eager")
    assert_trains_like_pytorch(
        start, Model, lambda one: one.loss(IDS) if type(one.shift) is nn.Parameter else loss(one, IDS)
    )


@pytest.mark.filterwarnings("ignore::DeprecationWarning:torch", "ignore:The .grad attribute of a Tensor that is not")
def test_compiled_replica_is_one_graph_that_trains_as_in_pytorch(start):
    def backend(graph, inputs):
        graphs.append(graph)
        return torch._dynamo.lookup_backend("aot_eager")(graph, inputs)

    def loss_of(one):
        return (one if type(one.shift) is nn.Parameter else torch.compile(one, backend=backend))(IDS)

    graphs = []
    assert_trains_like_pytorch(start, Model, loss_of, whole=["emb", "item"])
    assert len(graphs) == 1


WRITES = {
    "data": lambda weight: setattr(weight, "data", weight.new_zeros(2, 1)),
    "in place": lambda weight: weight.mul_(2),
    "operator": lambda weight: weight.__iadd__(1),
    "through data": lambda weight: weight.data.clamp_(max=0.5),
    "through detach": lambda weight: weight.detach().zero_(),
    "item": lambda weight: weight.data.__setitem__(0, 5.0),
    "out": lambda weight: torch.zeros(2, 1, out=weight.data),
    "init": nn.init.normal_,
    "foreach": lambda weight: torch._foreach_add_([weight], 1),
    "max_norm": lambda weight: nn.functional.embedding(IDS, weight, max_norm=0.5),
}


@pytest.mark.parametrize("name", ["emb", "item"])
@pytest.mark.parametrize("write", WRITES)
def test_write_to_a_parameter_is_rejected(start, write, name):
    _, _, replica = start(Model())
    with gqt.fetch(replica), torch.no_grad():
        with pytest.raises(gq.InvalidArgumentError, match=f"{name}.weight: .*{LOST}"):
            WRITES[write](getattr(replica, name).weight)
        assert replica(IDS).item() == 2


def test_write_through_a_view_or_by_an_optimizer_is_rejected(start):
    _, _, replica = start(Model())
    weight = replica.item.weight
    replica(IDS).backward()
    views = weight.data[0], weight.data.T, next(iter(weight.data)), replica.state_dict()["shift"]
    for write in *(view.zero_ for view in views), torch.optim.SGD([weight], 1.0).step:
        with pytest.raises(gq.InvalidArgumentError, match=LOST):
            write()
    with pytest.raises(ValueError, match="read-only"):
        weight.detach().numpy()[0] = 0
    assert weight.data.clone().zero_().tolist() == [[0], [0]]
    assert replica.double()(IDS).dtype == torch.float64  # The conversion is allowed, because it changes no value.


def test_state_that_cannot_be_restored_is_rejected(target, start):
    group, params, replica = start(Model())
    best = copy.deepcopy(replica.state_dict())
    assert replica.load_state_dict(best) == ([], [])
    step(group, params, replica, lambda one: one(IDS))
    for load in replica.load_state_dict, lambda state: replica.load_state_dict(state, assign=True):
        with pytest.raises(gq.InvalidArgumentError, match=LOST):
            load(best)
    torch.save(replica.state_dict(), file := io.BytesIO())
    saved = torch.load(io.BytesIO(file.getvalue()))
    assert (type(saved["shift"]), saved["shift"].item(), best["shift"].item()) == (torch.Tensor, 0.75, 1)


def halve(grad):
    return grad * 0.5


def halve_afterwards(parameter):
    parameter.grad *= 0.5


def test_hooks_and_attributes_of_parameters_are_kept(target, start):
    def make():
        model = Model()
        for parameter in model.parameters():
            parameter.register_hook(halve)
            parameter.register_post_accumulate_grad_hook(halve_afterwards)
        model.shift.factor = model.emb.weight.factor = model.emb.factor = 0.5
        return model

    assert_trains_like_pytorch(
        start, make, lambda one: one(IDS) * one.shift.factor * one.emb.weight.factor * one.emb.factor
    )


def with_closures():
    model = Model()
    model.scale = lambda x: x * model.shift
    model.head.register_forward_hook(lambda module, args, output: model.scale(output))
    return model


def with_graph():
    model = Model()
    model.last = [model(IDS)]
    return model


def with_weight_norm():
    model = Model()
    nn.utils.weight_norm(model.head)
    nn.utils.parametrizations.weight_norm(model.item)
    return model


class Recurrent(Model):
    def __init__(self):
        super().__init__()
        self.head = nn.TransformerEncoderLayer(1, 1, 2, dropout=0)
        self.gru = nn.GRU(1, 1)

    def loss(self, ids):
        return self.head(self.gru(self.emb(ids))[0])


@pytest.mark.parametrize("make", [with_closures, with_graph, with_weight_norm, Recurrent])
@pytest.mark.filterwarnings("ignore:.*weight_norm.* is deprecated")
def test_model_that_is_hard_to_copy_trains_as_in_pytorch(start, make):
    assert_trains_like_pytorch(start, make, lambda one: one(IDS), whole=[])


class Table(nn.Embedding):
    def first(self):
        return self(IDS)


def test_embedding_with_hooks_or_methods_is_rejected_unless_kept_whole(start):
    def make():
        model = Model(sparse=False)
        model.emb.weight.register_hook(lambda grad: grad.clamp(max=0.1))
        model.item = Table(2, 1)
        return model

    with pytest.raises(gq.InvalidArgumentError, match=r"whole=\['emb'\]"):
        start(make())
    with pytest.raises(gq.InvalidArgumentError, match=r"whole=\['item'\]"):
        start(make(), whole=["emb"])[2].item.first()
    assert_trains_like_pytorch(start, make, lambda one: one(IDS) * one.item.first(), whole=["emb", "item"])


PARTS = {
    "create the view where it is used": lambda model: model.emb.weight.data[:1],
    "copy.deepcopy failed with TypeError": lambda model: threading.Lock(),
    "TorchScript": lambda model: torchscript.script(nn.Linear(1, 1)),
}


@pytest.mark.parametrize("message", PARTS)
@pytest.mark.filterwarnings("ignore::DeprecationWarning", "ignore:`torch.jit.script`:FutureWarning")
def test_part_that_cannot_be_copied_is_rejected(start, message):
    model = Model()
    model.part = PARTS[message](model)
    with pytest.raises(gq.InvalidArgumentError, match=message):
        start(model)


def test_tensor_metadata_needs_no_lookup(start):
    model = Model()
    _, params, replica = start(model)
    params.close()
    questions = [
        lambda weight: (weight.shape, weight.ndim, weight.dtype, weight.device, weight.size(0), len(weight)),
        lambda weight: (weight.new_zeros(1).tolist(), weight.new_ones(2).tolist(), weight.new_tensor([3]).tolist()),
        lambda weight: (weight.new_full((1,), 2).tolist(), weight.new_empty(3).shape, weight.new(2).shape),
        lambda weight: (torch.zeros_like(weight).tolist(), torch.randn_like(weight).shape, hash(weight) == id(weight)),
    ]
    for ask in questions:
        assert ask(replica.emb.weight) == ask(replica.item.weight) == ask(model.emb.weight)
        assert ask(replica.emb.weight.data) == ask(model.emb.weight.data)
    assert IDS.to(replica.emb.weight).dtype == IDS.type_as(replica.emb.weight).dtype == torch.float32
