"""`gq.torch.WorkerPool` on one machine behaves as docs/pool.md describes."""

import collections
import copy
import dataclasses
import functools
import gc
import itertools
import os
import pickle
import re
import shutil
import signal
import subprocess
import sys
from pathlib import Path

import numpy as np
import pytest

import gradquorum as gq
from gradquorum.pool.generators import seeding
from gradquorum.pool.mirror import costs
from tests.manual import block
from tests.pool.support import living, shared_files
from tests.support import TIMEOUT

torch = pytest.importorskip("torch")
nn = torch.nn
from tests.torch.workers.pool.plain_loop import PlainLoop  # noqa: E402

pytestmark = [
    pytest.mark.usefixtures("by_value", "preloaded_torch"),
    pytest.mark.linux,
    pytest.mark.filterwarnings("ignore:Sparse invariant checks are implicitly disabled"),
]
BATCHES = list(torch.randint(30, (14, 6), generator=torch.Generator().manual_seed(0)))


@pytest.fixture(scope="module")
def workers():
    """One pool for most tests. Each test adds its own model to the pool's container module."""
    holder = nn.Sequential()
    with gq.torch.WorkerPool(holder, 2, batches_per_step=3, seed=0) as pool:
        yield holder, pool


@pytest.fixture(params=[0, 2], ids=["inline", "workers"])
def pool_for(request):
    """Return a factory that puts a model in a pool. The result's `backward` calls `loss_of` with that model."""
    if request.param:
        holder, pool = request.getfixturevalue("workers")
    else:
        pool = gq.torch.WorkerPool(holder := nn.Sequential(), 0, batches_per_step=3, seed=0)
        request.addfinalizer(pool.close)

    class Pool:
        has_workers = bool(request.param)

        def __init__(self, model):
            holder.add_module("m", model)
            pool.step = 0
            self._before = pool.stats().num_steps_in_chief

        def num_steps_in_chief(self):
            return pool.stats().num_steps_in_chief - self._before

        def backward(self, loss_of, batches, **options):
            return pool.backward(lambda holder, batch: loss_of(holder.m, batch), batches, timeout=TIMEOUT, **options)

    return Pool


class Net(nn.Module):
    def __init__(self):
        super().__init__()
        self.emb, self.bag = nn.Embedding(30, 4, sparse=True), nn.EmbeddingBag(30, 4, sparse=True)
        self.head = nn.Sequential(nn.Dropout(0.3), nn.BatchNorm1d(4), nn.Linear(4, 5000), nn.Linear(5000, 1))
        self.scale, self.temperature = nn.Parameter(torch.tensor(1.0)), 1.0

    def forward(self, ids):
        rows = self.emb(ids) + self.bag(torch.randint(30, (len(ids), 2)))
        return (self.head(rows) * self.scale / self.temperature - 1).square().mean()


def call(model, batch):
    return model(batch)


def check_like_one_process(pool_for, model, loss_of=call, body=None, batches=BATCHES, writes=False, **options):
    """Train a model with a pool and a copy without, and compare gradients and state at each step."""
    model = model.double()
    models = model, copy.deepcopy(model)
    loops = pool_for(model), PlainLoop(models[1], 3, on_workers=pool_for.has_workers and not writes)
    for ours, theirs in zip(*(loop.backward(loss_of, batches, **options) for loop in loops), strict=True):
        assert (ours.number, ours.loss) == (theirs.number, pytest.approx(theirs.loss, rel=1e-9))
        for got, expected in zip(*(one.parameters() for one in models), strict=True):
            assert getattr(got.grad, "layout", None) == getattr(expected.grad, "layout", None)
            if got.grad is not None:
                assert not got.grad.is_sparse or got.grad.is_coalesced()
                torch.testing.assert_close(got.grad.to_dense(), expected.grad.to_dense(), rtol=1e-9, atol=1e-11)
        for one in models:
            torch.optim.SGD(one.parameters(), 0.001).step()
            with torch.random.fork_rng():
                torch.manual_seed(ours.number)
                body and body(one, ours.number)
        torch.testing.assert_close(*(one.state_dict() for one in models), rtol=1e-9, atol=1e-11)
    assert bool(loops[0].num_steps_in_chief()) == (pool_for.has_workers and writes)
    return models


def test_gradients_and_buffers_match_one_process(pool_for):
    model, _ = check_like_one_process(pool_for, Net())
    assert model.head[1].num_batches_tracked == (5 if pool_for.has_workers else 14)


def test_unequal_batches_are_weighted_as_in_one_process(pool_for):
    batches = [ids[: 2 + number % 4] for number, ids in enumerate(BATCHES)]
    check_like_one_process(pool_for, Net(), batches=batches, weight=len)


def test_batch_of_weight_0_adds_nothing_although_its_loss_is_nan(pool_for):
    model = nn.Embedding.from_pretrained(torch.ones(2, 1), freeze=False)
    batches = [torch.tensor(ids, dtype=torch.int64) for ids in ([], [1], [], [])]
    steps = pool_for(model).backward(lambda model, ids: model(ids).mean(), batches, weight=len)
    assert (next(steps).loss, model.weight.grad.tolist()) == (1, [[0], [1]])
    assert np.isnan(next(steps).loss) and model.weight.grad is None


def test_gradient_layout_matches_one_process_and_unused_parameters_get_no_gradient(pool_for):
    def loss_of(model, number):
        ids = torch.tensor([number, 3])
        loss = model["table"](ids).sum() + nn.functional.embedding(ids, model["plain"].weight, sparse=True).sum()
        return loss + (model["table"].weight.square().sum() + model["rare"].bias.sum() if number == 4 else 0)

    parts = {"table": nn.Embedding(9, 2, sparse=True), "plain": nn.Linear(2, 9), "rare": nn.Linear(1, 1)}
    check_like_one_process(pool_for, nn.ModuleDict(parts), loss_of, batches=range(9))


def rebind(model, step):
    model.emb.weight.data = nn.functional.normalize(model.emb.weight.data)


def swap(model, step):
    """Swap the weight with another tensor that stays alive, as weight averaging does."""
    model.__dict__.setdefault("kept", [model.emb.weight.data * 2])
    model.kept[0], model.emb.weight.data = model.emb.weight.data, model.kept[0]


def grow(model, step):
    model.emb.weight.data, model.emb.weight.grad = torch.cat([model.emb.weight.data] * 2), None


BODIES = {
    "rebinding": rebind,
    "swapping": swap,
    "growing": grow,
    "loading": lambda model, step: model.load_state_dict(Net().double().state_dict()),
    "assigning": lambda model, step: model.load_state_dict(Net().double().state_dict(), assign=True),
    "freezing": lambda model, step: model.bag.requires_grad_(step % 2 == 1),
    "eval": lambda model, step: model.train(step % 2 == 1),
    "attribute": lambda model, step: setattr(model, "temperature", step + 2.0),
    "buffer": lambda model, step: model.eval().head[1].running_mean.data.add_(1),
    "new layer": lambda model, step: model.head.append(nn.Linear(1, 1).double()),
    "hook": lambda model, step: model.head.register_forward_hook(lambda module, inputs, output: output / 2),
}


@pytest.mark.parametrize("body", BODIES)
def test_model_changes_in_the_loop_body_take_effect_in_the_next_step(pool_for, body):
    check_like_one_process(pool_for, Net(), body=BODIES[body])


@dataclasses.dataclass
class Config:
    factor: float


def test_in_place_changes_to_plain_attributes_are_synchronized(pool_for):
    def loss_of(model, batch):
        model.history.append(batch)
        return model.weight.sum() * model.config.factor * model.options["factor"] * model.array[0]

    model = nn.Linear(1, 1)
    model.config, model.options, model.array, model.history = Config(1), {"factor": 1}, np.ones(1), (history := [])
    for step in pool_for(model).backward(loss_of, range(9)):
        assert model.weight.grad.item() == pytest.approx((step.number + 1) ** 3)
        model.config.factor = model.options["factor"] = model.array[0] = step.number + 2
    assert history == list(range(9))


def test_replaced_item_in_a_long_container_is_synchronized(pool_for):
    def loss_of(model, batch):
        model.last[70] = batch
        return model.weight.sum() * model.messages[70]

    model = nn.Linear(1, 1)
    model.messages, model.last = dict.fromkeys(range(1000), 1), [None] * 1000
    for step in pool_for(model).backward(loss_of, range(9)):
        assert (model.weight.grad.item(), model.last[70]) == (pytest.approx(step.number + 1), 3 * step.number + 2)
        model.messages[70] = step.number + 2


@pytest.mark.filterwarnings("ignore:.*weight_norm` is deprecated")
@pytest.mark.parametrize("normalize", [nn.utils.weight_norm, nn.utils.parametrizations.weight_norm], ids=["old", "new"])
def test_lstm_with_weight_norm_gets_the_gradients_of_one_process(pool_for, normalize):
    def gradients(make_loop):
        torch.manual_seed(0)
        model = normalize(nn.LSTM(1, 2).double(), "weight_hh_l0")
        with torch.no_grad():
            model(torch.ones(1, 1).double())
        for _ in make_loop(model).backward(lambda model, ids: model(ids.double()[:, None])[0].sum(), BATCHES):
            torch.optim.SGD(model.parameters(), 0.1).step()
        return [parameter.grad for parameter in model.parameters()]

    torch.testing.assert_close(gradients(pool_for), gradients(lambda model: PlainLoop(model, 3)), rtol=1e-9, atol=1e-11)


@pytest.mark.parametrize("value", [np.nan, np.inf])
def test_nonfinite_gradient_reaches_the_chief(pool_for, value):
    model = Net()
    step = next(pool_for(model).backward(lambda model, one: model(BATCHES[0]) * one, [1, value, 1]))
    assert not np.isfinite(step.loss)
    assert not any(parameter.grad.to_dense().isfinite().all() for parameter in model.parameters())


@pytest.mark.parametrize("has_graph", [False, True])
def test_cache_that_the_loss_clears_is_cleared_in_the_chief(pool_for, has_graph):
    def loss_of(model, batch):
        if model.cache is not None:
            model.cache = None
        return model.weight.sum()

    model = nn.Linear(1, 1)
    model.cache = None
    for _ in pool_for(model).backward(loss_of, range(9)):
        assert model.cache is None
        model.cache = model.weight * 2 if has_graph else model.weight.detach() * 2


def test_cache_with_a_graph_serves_all_batches_of_a_step(pool_for):
    def loss_of(model, ids):
        if getattr(model, "cache", None) is None:
            model.cache = model.weight.tanh()
        return model.cache[ids].square().sum()

    model = nn.Embedding(30, 2)
    model.cache = None
    check_like_one_process(pool_for, model, loss_of, lambda model, _: setattr(model, "cache", None), writes=True)


@pytest.mark.parametrize("alias", [lambda bank: bank, lambda bank: bank.data], ids=["seen", "unseen"])
def test_large_buffer_written_by_every_batch_is_synchronized(pool_for, alias):
    def write(bank):
        return alias(bank).mul_(2).add_(1)

    model = nn.Linear(1, 1)
    model.register_buffer("bank", torch.zeros(100_000))
    check_like_one_process(
        pool_for, model, lambda model, _: model.weight.sum() * write(model.bank)[5].clone(), writes=True
    )
    assert model.bank[0] == 2**14 - 1


def reverse(array):
    array[:] = array[::-1].copy()


LARGE = {  # Each entry has functions that create a value, modify it, and read a number that the change affects.
    "order": (lambda: np.arange(100_000), reverse, lambda ids: ids[0]),
    "signs": (lambda: np.ones(1 << 17), lambda all: np.negative(all, out=all), lambda all: all[0]),
    "array in dict": (lambda: {0: np.zeros(100_000)}, lambda all: np.add.at(all[0], 9, 1), lambda all: all[0][9]),
    "65 tensors": (lambda: [torch.zeros(()) for _ in range(65)], lambda all: all[9].add_(1), lambda all: all[9]),
    "long list": (lambda: list(range(20_000)), list.reverse, lambda all: all[0]),
    "long tuple": (lambda: tuple([0, 1] for _ in range(65)), lambda all: all[9].reverse(), lambda all: all[9][0]),
    "long deque": (lambda: collections.deque(range(20_000)), lambda all: all.rotate(), lambda all: all[0]),
    "deep": (lambda: [[[list(range(200))]]], lambda all: all[0][0][0].reverse(), lambda all: all[0][0][0][0]),
    "objects": (lambda: np.array([0, 1], object), reverse, lambda all: all[0]),
    "sparse": (lambda: torch.ones(2).to_sparse(), lambda all: all._values().data.add_(1), lambda all: all[0]),
}


@pytest.mark.parametrize("kind", LARGE)
def test_value_written_at_every_step_is_synchronized_at_any_size(pool_for, kind):
    make, write, read = LARGE[kind]
    model = nn.Linear(1, 1)
    model.data = make()
    for step in pool_for(model).backward(lambda model, _: (model.bias.sum(), float(read(model.data))), range(15)):
        assert step.outputs == [float(read(model.data))] * 3
        write(model.data)


@pytest.mark.parametrize("kind", LARGE)
def test_rare_write_is_synchronized_at_any_size(pool_for, kind):
    make, write, read = LARGE[kind]
    model = nn.Linear(1, 1)
    model.data = make()
    for step in pool_for(model).backward(lambda model, _: (model.bias.sum(), float(read(model.data))), iter(range(36))):
        assert step.outputs == [float(read(model.data))] * 3
        if step.number == 6:
            model.data = make()
        if step.number in (4, 10):
            write(model.data)


@pytest.mark.parametrize("kind", LARGE)
def test_late_write_by_the_loss_function_arrives_at_any_size(pool_for, kind):
    make, write, read = LARGE[kind]

    def loss_of(model, number):
        if number == 22:
            write(model.data)
        return model.bias.sum(), float(read(model.data))

    model, changed = nn.Linear(1, 1), make()
    model.data = make()
    write(changed)
    outputs = [output for step in pool_for(model).backward(loss_of, iter(range(36))) for output in step.outputs]
    assert outputs == [float(read(make()))] * 22 + [float(read(changed))] * 14


@pytest.mark.parametrize(("step_seconds", "names"), [(0.05, ["history"]), (1, [])])
def test_state_that_is_slow_to_send_warns_once(caplog, monkeypatch, step_seconds, names):
    monkeypatch.setattr("gradquorum.pool.mirror.costs.thread_time", itertools.count(0, 0.01).__next__)
    monkeypatch.setattr("gradquorum.pool.mirror.costs.monotonic", itertools.count(0, step_seconds).__next__)
    model = nn.Linear(1, 1)
    model.history = []
    with gq.torch.WorkerPool(model, 1) as pool:
        for step in pool.backward(lambda model, _: model.bias.sum(), range(25)):
            model.history.append(step.loss)
    assert [message.split()[0] for message in caplog.messages] == names


@pytest.mark.parametrize(
    ("kind", "step_seconds", "names"),
    [
        ("buffer", 0.02, ["features"]),
        ("closure", 0.02, ["features"]),
        ("closure", 1, []),
        ("frozen", 0.02, []),
        ("mapped", 0.02, []),
    ],
)
def test_constant_that_is_slow_to_read_warns_once_and_the_cures_work(
    caplog, monkeypatch, tmp_path, kind, step_seconds, names
):
    monkeypatch.setattr(costs, "thread_time", itertools.count(0, 0.01).__next__)
    monkeypatch.setattr(costs, "monotonic", itertools.count(0, step_seconds).__next__)
    costs.warn_of_slow_reads.cache_clear()
    model, large, features = nn.Linear(1, 1), torch.ones(1 << 20), np.ones(1)
    model.features = torch.ones(1)
    if kind == "buffer":
        del model.features
        model.register_buffer("features", large)
    elif kind == "frozen":
        model.features = nn.Parameter(large, requires_grad=False)
    else:
        np.save(tmp_path / "features.npy", large.numpy())
        features = np.load(tmp_path / "features.npy", mmap_mode="r" if kind == "mapped" else None)
    with gq.torch.WorkerPool(model, 1) as pool:
        for _ in range(2):
            list(pool.backward(lambda model, _: model.bias.sum() + model.features[0] + features[0], range(25)))
    assert [message.split()[0] for message in caplog.messages] == names


@pytest.mark.filterwarnings("ignore:.*set_vital")
@pytest.mark.parametrize("wrap", [lambda all: all, enumerate, lambda all: (one for one in itertools.islice(all, 3))])
def test_prefetch_from_a_stateful_loader_warns_once(caplog, wrap):
    stateful = pytest.importorskip("torchdata.stateful_dataloader").StatefulDataLoader(range(4))
    plain = torch.utils.data.DataLoader(range(4))
    with gq.torch.WorkerPool(nn.Linear(1, 1), 0) as pool:
        for loader, prefetch, count in (plain, True, 0), (stateful, False, 0), (stateful, True, 1), (stateful, True, 1):
            list(pool.backward(lambda model, _: model.bias.sum(), wrap(loader), prefetch=prefetch))
            assert caplog.text.count("prefetch=True") == count


def test_unchanged_state_is_sent_once_and_a_view_sends_only_its_elements(workers, monkeypatch):
    (holder, pool), sizes = workers, []
    holder.add_module("m", nn.Embedding(1 << 18, 4, sparse=True))
    holder.m.register_buffer("features", torch.ones(1 << 20))
    backend = pool._chief._dispatcher.backend
    monkeypatch.setattr(
        backend, "send", lambda *both, send=backend.send: sizes.append(len(pickle.dumps(both))) or send(*both)
    )
    for _ in pool.backward(lambda model, ids: model(ids).sum(), torch.arange(1 << 18).split(4)[:30]):
        holder.m.weight.data.add_(1)
    large = [size for size in sizes if size > 2000]
    assert len(large) <= 2 and max(large) < 1.1 * holder.m.features.nbytes


def test_tied_parametrized_and_captured_modules_train_in_workers(pool_for):
    model = nn.Sequential(nn.Embedding(30, 4), nn.utils.parametrizations.weight_norm(nn.Linear(4, 4)), nn.Linear(4, 30))
    model[2].weight = model[0].weight
    check_like_one_process(pool_for, model, lambda model, ids: model(ids).square().mean())
    next(pool_for(model).backward(lambda _, ids: model(ids).sum(), BATCHES))
    assert model[2].bias.grad.tolist() == pytest.approx([6] * 30)


def test_hooks_on_parameters_run_once_in_the_chief_on_the_merged_gradient(pool_for):
    model, calls = nn.Embedding(3, 1, sparse=True), []
    model.weight.register_hook(lambda grad: calls.append(grad.to_dense().ravel().tolist()) or grad * 2)
    model.weight.register_post_accumulate_grad_hook(lambda weight: calls.append(os.getpid()))
    next(pool_for(model).backward(lambda model, ids: 3 * model(ids).sum(), torch.tensor([[2], [0], [2]])))
    assert calls == [[1, 0, 2], os.getpid()]
    assert model.weight.grad.values().ravel().tolist() == [2, 4]


def test_dense_gradient_of_a_large_table_warns_once(caplog):
    with gq.torch.WorkerPool(nn.Embedding(1 << 18, 4), 0) as pool:
        list(pool.backward(lambda model, ids: model(ids).sum(), BATCHES[:2]))
    (advice,) = caplog.messages
    assert advice.endswith("create the embedding with sparse=True, or on one machine call gq.torch.sparsify(model)")


def test_loss_can_be_a_method_of_a_trainer_that_holds_the_pool():
    class Trainer:
        def loss(self, model, batch):
            return self.model.bias.sum() * batch

    trainer = Trainer()
    trainer.model = nn.Linear(1, 1)
    with gq.torch.WorkerPool(trainer.model, 1) as trainer.pool:
        next(trainer.pool.backward(trainer.loss, [3]))
    assert trainer.model.bias.grad == 3


def test_chiefs_settings_reach_workers_and_its_rng_state_is_unchanged(pool_for, request):
    def loss_of(model, batch):
        output = model(torch.ones(1, 1, dtype=torch.float32))
        return output.sum(), (output, torch.get_default_dtype(), torch.are_deterministic_algorithms_enabled())

    steps, before = pool_for(nn.Linear(1, 1)).backward(loss_of, range(6)), torch.get_rng_state()
    request.addfinalizer(lambda: (torch.set_default_dtype(torch.float32), torch.set_deterministic_debug_mode(0)))
    assert next(steps).outputs[2][1:] == (torch.float32, False)
    torch.set_default_dtype(torch.float64), torch.set_deterministic_debug_mode(2)
    with torch.autocast("cpu"), torch.no_grad():
        output, *settings = next(steps).outputs[2]
    assert (output.dtype, output.requires_grad, settings) == (torch.bfloat16, False, [torch.float64, True])
    assert torch.equal(torch.get_rng_state(), before)


WRITES = {
    "in place": lambda emb: emb.weight.detach().mul_(2),
    "through data": lambda emb: emb.weight.data.mul_(2),
    "through numpy": lambda emb: emb.weight.detach().numpy().fill(2),
    "rebinding": lambda emb: setattr(emb.weight, "data", emb.weight.data * 2),
    "replacing": lambda emb: setattr(emb, "weight", nn.Parameter(emb.weight.data * 2)),
    "max_norm": lambda emb: nn.functional.embedding(torch.tensor([1]), emb.weight, max_norm=0.01),
}


@pytest.mark.parametrize("when", [0, 10], ids=["at once", "later"])
@pytest.mark.parametrize("write", WRITES)
def test_write_to_a_parameter_gives_the_result_of_one_process(pool_for, write, when):
    def loss_of(model, number, write=WRITES[write]):
        if number == when:
            write(model.emb)
        return model.emb(torch.arange(30)).sum()

    def train(make_loop):
        torch.manual_seed(0)
        model = Net()
        losses = [step.loss for step in make_loop(model).backward(loss_of, range(15))]
        return losses, model.emb.weight, model.emb.weight.grad.to_dense()

    torch.testing.assert_close(train(pool_for), train(lambda model: PlainLoop(model, 3)), rtol=1e-5, atol=1e-5)


OUTSIDE = nn.Linear(1, 1)


@pytest.mark.parametrize(
    ("loss_of", "batch", "words"),
    [
        (
            lambda model, _: model.emb.weight[0],
            0,
            r"one element, or \(loss, anything\); got a torch.float32 tensor \[4\]",
        ),
        (lambda model, _: 0.5, 0, "one element, .* got float"),
        (lambda model, ids: model(ids).detach(), BATCHES[0], "got one that does not require grad"),
        (
            lambda model, ids: model(ids) * OUTSIDE.bias,
            BATCHES[0],
            r"loss_of: .*OUTSIDE.bias: .* trains only .*ModuleDict",
        ),
        (
            lambda model, _: (
                __import__("tests.torch.workers.pool.plain_loop", fromlist=["_"]).torch.nn.Linear(1, 1).bias.sum()
            ),
            0,
            "trains only the model's",
        ),
        (lambda model, ids: (loss := model(ids), loss.backward(retain_graph=True)), BATCHES[0], "remove its backward"),
        (call, torch.ones(2, requires_grad=True), "batch 0: .* trains only the model's parameters"),
        (call, (one for one in ()), "batch 0: cannot be pickled"),
    ],
)
def test_bad_loss_or_batch_is_rejected_and_leaves_the_model_unchanged(pool_for, loss_of, batch, words):
    model = Net()
    expected, model.scale.grad = copy.deepcopy(model), torch.tensor(7.0)
    if not pool_for.has_workers and batch is BATCHES[0]:  # As in a plain loop, the call updates the statistics.
        with seeding((0, 0, 0), ()):
            loss_of(expected, batch)
    with pytest.raises(gq.InvalidArgumentError, match=words):
        next(pool_for(model).backward(loss_of, [batch]))
    torch.testing.assert_close(model.state_dict(), expected.state_dict(), rtol=0, atol=0)
    assert model.scale.grad == 7


@pytest.mark.parametrize(
    ("make", "words"),
    [
        (lambda: nn.Linear(1, 1, device="meta"), "weight: expected a dense parameter on the CPU, got .* on meta"),
        (lambda: nn.LazyLinear(1), "weight: .* run the model once first"),
        (lambda: call, "expected a torch.nn.Module"),
    ],
)
def test_bad_model_is_rejected(make, words):
    with pytest.raises(gq.InvalidArgumentError, match=words):
        gq.torch.WorkerPool(make(), 0)


@pytest.mark.filterwarnings(
    r"ignore:os.fork\(\) was called.*JAX:RuntimeWarning"
)  # Once started, JAX warns of each fork.
def test_data_loader_with_its_own_workers_yields_all_batches(pool_for):
    loader = torch.utils.data.DataLoader(range(30), batch_size=4, num_workers=1, multiprocessing_context="fork")
    steps = pool_for(nn.Embedding(30, 1)).backward(lambda model, ids: (model(ids).sum(), ids), loader, prefetch=True)
    assert len(steps) == 3
    assert torch.cat([ids for step in steps for ids in step.outputs]).tolist() == list(range(30))


def test_exception_releases_all_resources_and_restores_the_model():
    model, files = Net(), shared_files()
    model.emb.weight.data, model.view = model.emb.weight.data.T.contiguous().T, model.bag.weight.data[1]
    with pytest.raises(ZeroDivisionError), gq.torch.WorkerPool(model, 1) as pool, pool.gathered():
        assert pool.parameters is None and shared_files() > files
        step = next(pool.backward(lambda model, ids: (model(ids), os.getpgrp()), BATCHES))
        kept, before = model.state_dict(), copy.deepcopy(model.state_dict())
        1 / 0  # noqa: B018
    torch.testing.assert_close(kept, before, rtol=0, atol=0)
    torch.testing.assert_close(model.state_dict(), before, rtol=0, atol=0)
    del kept
    gc.collect()
    assert (living(step.outputs[0]), shared_files() - files, pool.stats()[0].batches) == ([], set(), 1)
    assert model.emb.weight.stride() == (1, 30) and model.view.data_ptr() == model.bag.weight[1].data_ptr()
    with pytest.raises(gq.ClosedError):
        pool.backward(call, BATCHES)


def train(folder, *runs):
    """Run `pool_training.py` with ``python -c``. If mounting is allowed, limit /dev/shm to 64 MB."""
    code = Path(__file__).with_name("pool_training.py").read_text()
    small = ["unshare", "--mount", "sh", "-c", 'mount -t tmpfs -o size=64m none /dev/shm && exec "$@"', "sh"]
    can_mount = shutil.which("unshare") and not subprocess.run([*small, "true"], capture_output=True).returncode
    command = [*(small if can_mount else ()), sys.executable, "-c", code, folder, *runs]
    done = subprocess.run(command, capture_output=True, text=True, timeout=280)
    return done.returncode, [line.split() for line in done.stdout.splitlines()], done.stderr


@pytest.mark.long
@pytest.mark.parametrize("runs", [["2 5"], pytest.param(["1 20", "2 20", "5 20"], marks=pytest.mark.soak)])
def test_result_is_bitwise_identical_for_any_worker_count_and_after_kills(tmp_path, runs):
    code, results, errors = train(tmp_path, "1 0", *runs, "2 0 30")
    assert code == -signal.SIGKILL, errors
    code, resumed, errors = train(tmp_path, "3 0")
    assert code == 0, errors
    digests, restarts = zip(*results, *resumed, strict=True)
    kills = [run.split()[1] for run in runs]
    assert (len(set(digests)), restarts) == (1, ("0", *kills, "0"))


def test_documented_pool_examples_train_and_resume(tmp_path, monkeypatch, capsys):
    training, save, load, with_numpy = block("pool"), block("pool-save"), block("pool-load"), block("pool-numpy")
    monkeypatch.chdir(tmp_path)
    exec(training + save + "pool.step = 0\n" + load, names := {"__name__": "__main__"})
    exec(with_numpy, {"__name__": "__main__"})
    first, *_, last, of_numpy = map(float, re.findall(r"loss (\S+)", capsys.readouterr().out))
    assert (names["pool"].step, last < min(first, 0.1), of_numpy < 0.01) == (100, True, True)


def test_error_names_a_trainable_tensor_behind_a_partial_and_a_method(pool_for):
    class Trainer:
        def __init__(self):
            self.extras = {"scales": [1.0, torch.ones((), requires_grad=True)]}

        def loss(self, model, ids, index):
            return model(ids) * self.extras["scales"][index]

    pool = pool_for(Net())
    with pytest.raises(gq.InvalidArgumentError, match=r"func\.self\.extras\.scales\.1: a tensor of shape \[\]"):
        list(pool.backward(functools.partial(Trainer().loss, index=1), BATCHES))
