"""Replicas of an ordinary model train `Parameters` as PyTorch trains the model, with one lookup per step."""

import copy
import functools
import gc
import pickle

import numpy as np
import pytest

import gradquorum as gq
from gradquorum.targets.local_store import LocalStore
from gradquorum.targets.ray.client.store import ShardStore
from tests.sending import received, sent
from tests.support import TARGETS, TIMEOUT

torch = pytest.importorskip("torch")
gqt = pytest.importorskip("gradquorum.torch")
nn, tensor = torch.nn, torch.tensor
pytestmark = [
    pytest.mark.filterwarnings("ignore:Sparse invariant checks are implicitly disabled"),
    pytest.mark.usefixtures("preloaded_torch"),
]

SGD = gq.optim.SGD(0.5)
STEPS = 4


class Model(nn.Module):
    """A model with shared, frozen, unused and tied parameters, and bags of every mode."""

    def __init__(self):
        super().__init__()
        torch.manual_seed(0)
        self.user = nn.Embedding(30, 4, padding_idx=0, sparse=True)  # `forward` calls this table twice.
        self.bags = nn.ModuleList(nn.EmbeddingBag(30, 4, mode=m, sparse=m != "max") for m in ("sum", "mean", "max"))
        self.history = nn.EmbeddingBag(30, 4, padding_idx=0, sparse=True)
        self.history.weight = self.user.weight
        self.frozen = nn.Embedding.from_pretrained(torch.randn(30, 4))
        self.unused = nn.Embedding(5, 4, sparse=True)
        self.word, self.head = nn.Embedding(30, 4), nn.Linear(4, 30)
        self.head.weight = self.word.weight
        self.layer = nn.Linear(4, 4)
        self.layer.bias.requires_grad_(False)
        self.temperature = nn.Parameter(tensor(0.7))
        self.double()

    def forward(self, ids):
        x = self.user(ids[:, 0]) * self.user(ids[:, 1]) + self.frozen(ids[:, 0]) + self.word(ids[:, 2])
        x = x + self.history(ids) + sum(bag(ids) for bag in self.bags)
        return nn.functional.cross_entropy(self.head(self.layer(x).tanh()) * self.temperature, ids[:, 3])

    def tables(self, ids):
        return [(self.frozen, ids[:, 0]), (self.user, ids), *((bag, ids) for bag in self.bags)]


def batch(step):
    return torch.randint(30, (12, 4), generator=torch.Generator().manual_seed(step))


def trained_by_pytorch():
    model = Model()
    optimizer = torch.optim.Adagrad(model.parameters(), lr=0.1)
    for step in range(STEPS):
        optimizer.zero_grad()
        model(batch(step)).backward()
        optimizer.step()
    return model


def assert_same(model, other):
    torch.testing.assert_close(model.state_dict(), other.state_dict(), rtol=1e-10, atol=1e-10)


@pytest.fixture
def lookups(monkeypatch):
    """The ids of each lookup, by member."""
    calls, lookup = [], gq.Parameters.lookup
    monkeypatch.setattr(gq.Parameters, "lookup", lambda self, ids: calls.append(ids) or lookup(self, ids))
    return calls


def small(**options):
    torch.manual_seed(0)
    return nn.Sequential(nn.Embedding(10, 2, **options), nn.Linear(2, 1))


def test_two_workers_train_as_pytorch_does_in_one_process(target, run_thread):
    def work(sync, replica, index):
        with sync.worker(index) as worker:
            for step in worker:
                replica.zero_grad()
                ids = batch(step).chunk(2)[index]
                if index:
                    with gqt.fetch(replica, replica.tables(ids)):
                        replica(ids).backward()
                else:  # This worker uses micro-batches, with one lookup per call.
                    sum(replica(part) for part in ids.chunk(3)[:2]).div(3).backward()
                    replica(ids.chunk(3)[2]).div(3).backward()
                if step < STEPS:
                    gqt.apply_grad(worker, replica)
                else:
                    return

    model = Model()
    group, params = gqt.make_parameters(model, gq.optim.Adagrad(0.1), target=target, num_workers=2)
    with params, gq.SyncReplicas(group, 2, num_workers=2, update=params) as sync:
        replica = gqt.make_replica(model, params)
        other = copy.deepcopy(replica) if target == "local" else received(replica)
        workers = [run_thread(work, sync, one, index) for index, one in enumerate([replica, other])]
        assert sync.run(STEPS, timeout=60) == STEPS
        for worker in workers:
            worker.result()
        assert_same(model, Model())
        gqt.load_parameters(model, params)
    assert_same(model, trained_by_pytorch())


def test_group_members_are_the_tables_and_the_trainable_parameters():
    group, _ = gqt.make_parameters(Model(), SGD)
    sparse = [name for name, spec in group.members.items() if isinstance(spec, gq.SparseSpec)]
    assert sparse == [f"{path}.weight" for path in ("user", "bags.0", "bags.1", "bags.2", "frozen", "unused")]
    assert group.members.keys() - sparse == {"temperature", "word.weight", "head.bias", "layer.weight"}


def test_fetch_makes_one_lookup_with_unique_ids(lookups):
    model, ids = Model(), batch(0)
    replica = gqt.make_replica(model, gqt.make_parameters(model, SGD)[1])
    lookups.clear()
    with gqt.fetch(replica, [*replica.tables(ids), (replica.history, ids)]):
        assert replica(ids).item() == pytest.approx(model(ids).item(), rel=1e-13)
        (lookup,) = lookups
        assert lookup["user.weight"].tolist() == ids.unique().tolist()
        others = torch.arange(30)
        assert torch.equal(replica.frozen(others), model.frozen(others))  # Some of these ids were not fetched.
        assert len(lookups) == 2


def test_replica_reads_current_values_after_errors_inference_and_freezing():
    model, ids = small(), tensor([1, 2])
    group, params = gqt.make_parameters(model, SGD)
    replica, other = gqt.make_replica(model, params), gqt.make_replica(model, params)

    def assert_follows():
        other(ids).sum().backward()
        gqt.apply_grad(group, other, local_step=None)
        params.update(1)
        gqt.load_parameters(model, params)
        assert torch.equal(replica(ids), model(ids))

    with pytest.raises(ZeroDivisionError), gqt.fetch(replica, {replica[0]: ids}):
        replica(ids).sum().item() / 0
    assert_follows()
    with torch.inference_mode():
        replica.eval()(ids)
    with gqt.fetch(replica.train(), {replica[0]: ids}):
        replica(ids).sum().backward()
        gqt.apply_grad(group, replica, local_step=None)
        assert_follows()
    replica.requires_grad_(False)
    assert_follows()


def test_gradient_of_an_earlier_step_or_of_an_ordinary_parameter_is_rejected():
    model, ids = small(), tensor([1, 2])
    group, params = gqt.make_parameters(model, SGD)
    replica = gqt.make_replica(model, params)

    early = replica(ids)
    for _ in range(2):
        replica(ids).sum().backward()
        assert gqt.apply_grad(group, replica)
    with pytest.raises(RuntimeError, match="modified"):
        (early + replica(ids)).sum().backward()
    model[0] = gqt.Embedding(params, "0.weight")
    model(ids).sum().backward()
    with pytest.raises(gq.InvalidArgumentError, match="use make_replica"):
        gqt.apply_grad(group, model)
    replica = gqt.make_replica(model, params)
    replica(ids).sum().backward()
    assert gqt.apply_grad(group, replica).num_accumulated == 3


@pytest.mark.ray
def test_ray_task_trains_a_table_that_exists_only_on_the_shards(ray_cluster):
    @ray_cluster.remote
    def work(sync, replica):
        with sync.worker(0) as worker:
            for _ in worker:
                ids = torch.arange(4)
                with gq.torch.fetch(replica, {replica[0]: ids}):
                    loss = (replica(ids)[:, 0] - ids).square().mean()
                replica.zero_grad()
                loss.backward()
                gq.torch.apply_grad(worker, replica)

    model = small(device="meta")
    group, params = gqt.make_parameters(
        model, gq.optim.Adagrad(0.5), init=gq.init.Normal(0, 1), target="ray", num_workers=1
    )
    with params:
        with gq.SyncReplicas(group, 1, num_workers=1, update=params) as sync:
            task = work.remote(sync, gqt.make_replica(model, params))
            sync.run(60, timeout=TIMEOUT)
        ray_cluster.get(task)
        gqt.load_parameters(model, params)
    assert model(torch.arange(4))[:, 0].tolist() == pytest.approx([0, 1, 2, 3], abs=0.05)


def test_submodule_call_reads_current_values_and_a_full_call_looks_up_once(monkeypatch):
    model = nn.Sequential(nn.Sequential(nn.Linear(1, 1), nn.Linear(1, 1)), nn.Linear(1, 1))
    _, params = gqt.make_parameters(model, SGD)
    replica, lookups, lookup = copy.deepcopy(gqt.make_replica(model, params)), [], params.lookup
    monkeypatch.setattr(params, "lookup", lambda ids: lookups.append(ids) or lookup(ids))
    with pytest.raises(RuntimeError):
        replica(torch.zeros(1, 2))
    for number, call in enumerate([replica[0], replica[0][1], replica[0].forward]):
        params.assign("0.1.weight", None, [[0.0]])
        params.assign("0.1.bias", None, [float(number)])
        with torch.no_grad():
            assert call(torch.ones(1, 1)).item() == number
    lookups.clear()
    replica(torch.ones(1, 1))
    assert len(lookups) == 1


def test_load_parameters_fills_a_recurrent_model_on_meta():
    model, empty, x = nn.GRU(2, 2), nn.GRU(2, 2, device="meta"), torch.ones(3, 2)
    gqt.load_parameters(empty, gqt.make_parameters(model, SGD)[1])
    assert torch.equal(empty(x)[0], model(x)[0])


def test_gradient_can_be_submitted_again_after_an_error():
    group, params = gqt.make_parameters(small(), SGD)
    replica = gqt.make_replica(small(), params)
    replica(tensor([1])).sum().backward()
    with pytest.raises(gq.InvalidArgumentError, match="local_step"):
        gqt.apply_grad(group, replica, local_step="first")
    assert gqt.apply_grad(group, replica)


def test_ordinary_model_submits_all_its_gradients():
    model = small(sparse=True)
    group = gq.AccumulatorGroup(gqt.module_specs(model))
    model(tensor([1, 1])).sum().backward()
    gqt.apply_grad(group, model)
    merged = group.take(1)
    assert (merged["0.weight"].indices.tolist(), merged["1.bias"].tolist()) == ([1], [2])


def test_meta_tables_are_initialized_and_stay_tied_after_loading(tmp_path):
    def make():
        model = nn.Sequential(nn.Embedding(5000, 2, padding_idx=3, device="meta"), nn.Linear(2, 1))
        model.tied = nn.EmbeddingBag(5000, 2, device="meta")
        model.tied.weight = model[0].weight
        return model

    model = make()
    with pytest.raises(gq.InvalidArgumentError, match=r"initializer for '0\.weight'.*init=gq\.init\.Normal"):
        gqt.make_parameters(model, SGD)
    _, params = gqt.make_parameters(model, SGD, init=gq.init.Normal(0, 1), checkpoint=tmp_path)
    gqt.load_parameters(model, params)
    assert model.tied.weight is model[0].weight
    assert (model[0].weight.std().item(), model[0].weight[3].tolist()) == (pytest.approx(1, abs=0.05), [0, 0])
    for init in gq.init.Uniform(2, 3), {"0.weight": gq.init.Uniform(2, 3)}:
        assert gqt.make_parameters(make(), SGD, init=init)[1].export("0.weight")[4:].min() >= 2
    params.assign("0.weight", [3], [[1.0, 1.0]])
    params.close()
    _, resumed = gqt.make_parameters(make(), SGD, init=gq.init.Normal(0, 1), checkpoint=tmp_path)
    assert resumed.export("0.weight")[3].tolist() == [1, 1]


@pytest.mark.linux
def test_replica_holds_no_table_and_needs_no_values(server):
    model, ids = nn.Sequential(nn.Embedding(100_000, 8), nn.Linear(8, 1)), tensor([99_999])
    group, params = gqt.make_parameters(model, SGD, target=server)
    with group, params:
        data = sent(gqt.make_replica(copy.deepcopy(model).to("meta"), params))
        assert len(data) < 10_000
        assert torch.equal(pickle.loads(data)(ids), model(ids))


def test_replica_has_its_own_buffers_and_the_model_can_load_them():
    model = small().append(nn.BatchNorm1d(1))
    replica, alone = gqt.make_replica(model, gqt.make_parameters(model, SGD)[1]), copy.deepcopy(model)
    for one in replica, alone:
        one(tensor([1, 2, 3]))
    assert model[2].num_batches_tracked == 0
    assert model.load_state_dict(replica.state_dict(), strict=False) == ([], [])
    assert_same(model, alone)


class Scaled(nn.Embedding):
    def forward(self, ids):
        return 2 * super().forward(ids)


def test_embedding_that_cannot_be_replaced_is_rejected_or_kept_whole():
    hooked = nn.Embedding(4, 1)
    hooked.register_forward_hook(lambda module, args, output: 2 * output)
    for table in Scaled(4, 1), hooked:
        model = nn.Sequential(table)
        group, params = gqt.make_parameters(model, SGD, init={"0.weight": None})
        with pytest.raises(gq.InvalidArgumentError, match=r"whole=\['0'\]"):
            gqt.make_replica(model, params)
        replica = gqt.make_replica(model, params, whole=["0"])
        replica(tensor([2])).sum().backward()
        gqt.apply_grad(group, replica)
        params.update(1)
        assert replica(torch.arange(4)).ravel().tolist() == [0, 0, -2, 0]


@pytest.mark.parametrize("wrapper", ["compile", "checkpoint", "module", "layer"])
@pytest.mark.filterwarnings("ignore::DeprecationWarning:torch", "ignore:The .grad attribute of a Tensor that is not")
def test_wrapped_replica_trains_as_a_plain_one(wrapper):
    from torch.utils.checkpoint import checkpoint

    models = [small(), small()]
    for model, wrap in zip(models, [None, wrapper], strict=True):
        group, params = gqt.make_parameters(model, SGD)
        replica = gqt.make_replica(model, params)
        if wrap == "compile":
            replica = torch.compile(replica, backend="eager")
        elif wrap == "module":
            replica = nn.Sequential(replica)
        elif wrap == "layer":
            replica[1] = nn.Sequential(replica[1])
        for step in range(3):
            ids = tensor([step, 7, 7])
            replica.zero_grad()
            (checkpoint(replica, ids, use_reentrant=False) if wrap == "checkpoint" else replica(ids)).sum().backward()
            gqt.apply_grad(group, replica, local_step=step)
            params.update(1, timeout=0)
        gqt.load_parameters(model, params)
    assert_same(*models)


def enter(block):
    with block:
        pass


BAD = {
    "model: expected a torch.nn.Module": lambda p, r: gqt.make_parameters(small().state_dict(), SGD),
    "0: .* got Embedding.10, 2, max_norm=1": lambda p, r: gqt.make_parameters(small(max_norm=1), SGD),
    "scale_grad_by_freq=True": lambda p, r: gqt.make_replica(small(scale_grad_by_freq=True), p),
    "1.weight: .* has no values": lambda p, r: gqt.make_parameters(small().to("meta"), SGD, init=gq.init.Normal(0, 1)),
    "has all its values": lambda p, r: gqt.make_parameters(small(), SGD, init=gq.init.Normal(0, 1)),
    "init: expected gq.init": lambda p, r: gqt.make_parameters(small(), SGD, init=nn.init.zeros_),
    "lazy module": lambda p, r: gqt.make_parameters(nn.LazyLinear(1), SGD),
    "expected float32 or float64": lambda p, r: gqt.make_parameters(small().half(), SGD),
    "got a replica, whose table": lambda p, r: gqt.load_parameters(r, p),
    "got a replica; to copy": lambda p, r: gqt.make_replica(r, p),
    "'2.weight' is not among": lambda p, r: gqt.make_replica(small().append(nn.Linear(1, 1)), p),
    "got torch.float64": lambda p, r: gqt.load_parameters(small().double(), p),
    "buffer is on the meta device": lambda p, r: gqt.make_replica(nn.BatchNorm1d(1, device="meta"), p),
    "whole: expected": lambda p, r: gqt.make_replica(small(), p, whole="0"),
    "by row, got Linear": lambda p, r: enter(gqt.fetch(small(), {nn.Linear(1, 1): [1]})),
    "by row, got Embedding.10, 2": lambda p, r: enter(gqt.fetch(r, {small()[0]: [1]})),
    "ids: expected a mapping": lambda p, r: enter(gqt.fetch(r, tensor([1]))),
    "0.weight: expected ids from 0 to 9": lambda p, r: enter(gqt.fetch(r, {r[0]: np.array([10])})),
}


@pytest.mark.parametrize("message", BAD)
def test_bad_input_is_rejected(message):
    _, params = gqt.make_parameters(small(), SGD)
    with pytest.raises(gq.InvalidArgumentError, match=message):
        BAD[message](params, gqt.make_replica(small(), params))


def test_failed_make_parameters_leaves_no_group():
    with pytest.raises(gq.InvalidArgumentError, match="optimizer") as kept:
        gqt.make_parameters(small(), "SGD", shared_name="refused")
    with gq.AccumulatorGroup({"other": gq.DenseSpec("float32", (1,))}, "refused") as group:
        assert list(group.members) == ["other"], kept


def test_zeroing_the_padding_row_does_not_trigger_a_save(tmp_path):
    model = torch.nn.Embedding(5, 2, padding_idx=1, device="meta")
    _, params = gqt.make_parameters(model, gq.optim.SGD(), init=gq.init.Normal(0, 1), checkpoint=tmp_path)
    params.close()
    assert list(tmp_path.iterdir()) == []


def pretrained(**options):
    """Return the group and the parameters of a keyed table with a single row, whose value is 10."""
    return gqt.make_parameters(gqt.KeyedEmbedding.from_pretrained([7], [[10.0]], freeze=False), SGD, **options)


def subtract_one(group, params):
    assert group.apply({"weight": ([7], [[2.0]])}, params.step)
    params.update(1, timeout=TIMEOUT)


@pytest.mark.linux
def test_resume_right_after_dropping_the_handles_keeps_the_trained_rows(target, tmp_path, late_saves):
    subtract_one(*pretrained(checkpoint=tmp_path, target=target))
    gc.collect()
    group, params = pretrained(checkpoint=tmp_path, target=target)
    with group, params:
        assert (params.step, params.lookup({"weight": [7]})["weight"].item()) == (1, 9)


@pytest.mark.ray
@pytest.mark.parametrize("is_trained", [True, False])
def test_attaching_chief_finds_the_first_chiefs_rows(ray_pool, is_trained):
    options = {"target": "ray", "shared_name": f"attached-{is_trained}"}
    with ray_pool.used():
        first_group, first = pretrained(**options)
        with first_group, first:
            if is_trained:
                subtract_one(first_group, first)
            group, params = pretrained(**options)
            with group, params:
                assert params.lookup({"weight": [7]})["weight"].item() == (9 if is_trained else 10)


def test_initially_frozen_layer_is_rejected_and_the_suggested_fix_works():
    model = nn.Sequential(nn.Linear(1, 1).requires_grad_(False), nn.Linear(1, 1))
    group, params = gqt.make_parameters(model, SGD)
    replica = gqt.make_replica(model, params).requires_grad_()
    replica(torch.ones(1)).backward()
    with pytest.raises(gq.InvalidArgumentError, match=r"0\.weight.* frozen when make_parameters"):
        gqt.apply_grad(group, replica, local_step=0)
    with pytest.raises(gq.InvalidArgumentError, match=r"0\.weight.* frozen when make_parameters"):
        gqt.make_replica(model.requires_grad_(), params)

    group, params = gqt.make_parameters(model, SGD)
    replica = gqt.make_replica(model, params)
    for step, is_trained in enumerate([False, True]):
        replica[0].requires_grad_(is_trained)
        replica(torch.ones(1)).backward()
        gqt.apply_grad(group, replica, local_step=step)
        params.update(1)
        assert (params.export("0.bias").item() != model[0].bias.item()) == is_trained


@pytest.mark.linux
@pytest.mark.parametrize("target", [one for one in TARGETS if one != "local"], indirect=True)
def test_worker_that_attaches_at_the_first_chance_reads_the_models_rows(target, monkeypatch):
    name = "first-chance"
    keyed = gqt.KeyedEmbedding.from_pretrained([7], torch.full((1, 1), 10.0), freeze=False)
    model, seen = nn.ModuleList([keyed, nn.Embedding(4, 1, padding_idx=2, device="meta")]), []

    def start_and_attach(store, start, *arguments):
        is_saved = start(store, *arguments)
        with gq.attach(name, target) as group, gq.Parameters.attach(group) as reader:
            rows = reader.lookup({"0.weight": [7], "1.weight": [2]})
        seen.extend(one.item() for one in rows.values())
        return is_saved

    for kind in LocalStore, ShardStore:
        monkeypatch.setattr(kind, "start", functools.partialmethod(start_and_attach, kind.start))
    group, params = gqt.make_parameters(model, SGD, init=gq.init.Normal(0, 1), shared_name=name, target=target)
    with group, params:
        assert seen == [10, 0]
