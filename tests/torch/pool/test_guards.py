"""A pool rejects the writes and the loops that would lose data. See also tests/pool/test_guards.py."""

import copy
import io
import math
import sqlite3

import pytest

import gradquorum as gq
from tests.support import TIMEOUT

torch = pytest.importorskip("torch")
nn = torch.nn
from tests.torch.pool.plain_loop import PlainLoop  # noqa: E402

pytestmark = [pytest.mark.usefixtures("by_value", "preloaded_torch"), pytest.mark.linux]
BATCHES = list(torch.arange(96).view(24, 4))


@pytest.fixture(scope="module", params=[0, 2], ids=["inline", "workers"])
def pool(request):
    with gq.torch.WorkerPool(holder := nn.Sequential(), request.param, batches_per_step=2, seed=0) as pool:
        pool.holder = holder
        yield pool


def make_model():
    torch.manual_seed(0)
    layers = nn.Embedding(96, 4), nn.BatchNorm1d(4), nn.utils.parametrizations.spectral_norm(nn.Linear(4, 4))
    return nn.Sequential(*layers).double()


def train(loop, holder, model, loss_of, body=lambda: None):
    holder.add_module("m", model)
    optimizer = torch.optim.SGD(model.parameters(), 0.1)
    loop.step = 0
    for _ in loop.backward(lambda top, ids: loss_of(top.m, ids), BATCHES):
        optimizer.step()
        body()
    return copy.deepcopy(model.state_dict())


class Meter:
    def __init__(self):
        self.total = 0.0

    def update(self, loss):
        self.total += loss.item()


def meter_outside(model):
    meter = Meter()
    return lambda model, loss: meter.update(loss), "meter.total"


def tensor_outside(model):
    total = torch.zeros(())
    return lambda model, loss: total.add_(loss.item()), "total"


def meter_on_the_model(model):
    model[1].meter = Meter()
    return lambda model, loss: model[1].meter.update(loss), "m.1.meter.total"


def meters_in_a_dict(model):
    model.meters = {"loss": [Meter()]}
    return lambda model, loss: model.meters["loss"][0].update(loss), r"m.meters\['loss'\].total"


def list_in_a_hook(model):
    norms = []
    model[0].register_forward_hook(lambda module, inputs, output: norms.append(output.norm().item()))
    return lambda model, loss: None, "norms"


def metric_outside(model):
    metric = pytest.importorskip("torchmetrics").MeanMetric()
    return lambda model, loss: metric.update(loss.detach()), r"metric\.\w+"


@pytest.mark.parametrize(
    "make", [meter_outside, tensor_outside, meter_on_the_model, meters_in_a_dict, list_in_a_hook, metric_outside]
)
def test_write_that_the_chief_would_miss_raises_and_leaves_the_model_unchanged(pool, make):
    def loss_of(model, ids):
        loss = model(ids).square().mean()
        update(model, loss)
        return loss

    model = make_model()
    update, name = make(model)
    with pytest.raises(
        gq.InvalidArgumentError, match=rf"loss_of updates {name}, .*`return loss, extra`.*generators.*timers"
    ):
        train(pool, pool.holder, model, loss_of)
    torch.testing.assert_close(model.state_dict(), make_model().state_dict(), rtol=0, atol=0)


def hooked_activations(model):
    features = {}
    model[2].register_forward_hook(lambda module, inputs, output: features.update(last=output, seen=output.detach()))
    return lambda model, ids: model(ids).mean() + features["last"].square().mean(), lambda: None


def cached_targets(model):
    cache = {}

    def loss_of(model, ids):
        if (key := int(ids[0])) not in cache:
            cache[key] = ids.double().sin()
        return (model(ids).sum(1) - cache[key]).square().mean()

    return loss_of, lambda: None


def averaged_teacher(model):
    teacher = copy.deepcopy(model[:2]).requires_grad_(False)

    def average():
        for ours, theirs in zip(teacher.parameters(), model.parameters(), strict=False):
            ours.lerp_(theirs.detach(), 0.1)

    return lambda model, ids: (model(ids) - teacher(ids)).square().mean(), average


class NormWithActivation(nn.BatchNorm1d):
    def __init__(self):
        super().__init__(4, affine=False, dtype=torch.float64)
        self.activation = nn.ReLU()

    def forward(self, rows):
        return self.activation(super().forward(rows))


def derived_norm(model):
    teacher = NormWithActivation()
    return lambda model, ids: (model(ids) - teacher(ids.double().sin().diag())).square().mean(), lambda: None


def progress_bar(model):
    bar = pytest.importorskip("tqdm").tqdm(file=io.StringIO())
    model.bar = bar
    return lambda model, ids: model(ids).square().mean(), bar.update


def cached_positions(model):
    cache = {"length": 0, "positions": None}

    def loss_of(model, ids):
        if cache["length"] < len(ids):
            cache["length"], cache["positions"] = len(ids), torch.arange(len(ids))
        return model(ids + cache["positions"] - ids % 4).square().mean()

    return loss_of, lambda: None


@pytest.mark.parametrize(
    "make", [hooked_activations, cached_targets, cached_positions, averaged_teacher, derived_norm, progress_bar]
)
def test_harmless_writes_give_the_result_of_one_process(pool, make):
    model, plain, holder = make_model(), make_model(), nn.Sequential()
    expected = train(PlainLoop(holder, 2), holder, plain, *make(plain))
    torch.testing.assert_close(train(pool, pool.holder, model, *make(model)), expected)


class Noise:
    def __init__(self, size):
        self.size, self.distribution = size, torch.distributions.Categorical(torch.ones(size)) if size else None

    def __call__(self, ids):
        if self.size != 96:
            self.size, self.distribution = 96, torch.distributions.Categorical(torch.ones(96))
        return self.distribution.sample(ids.shape)


class Store:
    def __init__(self):
        self.cache = {}

    def __call__(self, ids):
        if "db" not in self.cache:
            self.cache["db"] = sqlite3.connect(":memory:", factory=Connection)
        return ids // self.cache["db"].execute("select 2").fetchone()[0]


class Connection(sqlite3.Connection):
    def __del__(self):
        """Do not warn that the connection is still open when a pool drops its copy of a `Store`."""


class Tokenizer:
    def __init__(self):
        self.cache = {}

    def __call__(self, ids):
        return torch.tensor([self.cache.setdefault(one, [one // 2])[0] for one in ids.tolist()])


HELPERS = {"new object": lambda: Noise(0), "replaced object": lambda: Noise(5), "handle": Store, "dict": Tokenizer}


@pytest.mark.parametrize("kind", HELPERS)
def test_cache_of_a_helper_on_the_model_stays_in_its_worker(pool, kind):
    def loss_of(model, ids):
        return model(model.helper(ids)).square().mean()

    model, plain, holder = make_model(), make_model(), nn.Sequential()
    model.helper, plain.helper = HELPERS[kind](), HELPERS[kind]()
    before = repr(vars(model.helper))
    expected = train(PlainLoop(holder, 2), holder, plain, loss_of)
    torch.testing.assert_close(train(pool, pool.holder, model, loss_of), expected)
    assert repr(vars(model.helper)) == before


class Average:
    mean = None


def divide_by_average(model, ids, owner, read):
    loss = model(ids).square().mean()
    owner.mean = read(loss) if owner.mean is None else 0.9 * owner.mean + 0.1 * read(loss)
    return loss / owner.mean


@pytest.mark.parametrize("place", ["buffer", "empty buffer", "tensor attribute", "float attribute"])
def test_error_for_a_helpers_moving_average_advises_a_place_that_works(pool, place):
    def make_advised():
        model = make_model()
        if "buffer" in place:
            model.register_buffer("mean", torch.tensor(0.01).double() if place == "buffer" else None)
        else:
            model.mean = None
        return model

    def loss_of(model, ids):
        read = torch.Tensor.item if place == "float attribute" else torch.Tensor.detach
        return divide_by_average(model, ids, getattr(model, "average", model), read)

    model = make_model()
    model.average = Average()
    advice = r"updates m\.average\.mean, .*the value itself in a buffer or attribute of the model, not in a helper"
    with pytest.raises(gq.InvalidArgumentError, match=advice):
        train(pool, pool.holder, model, loss_of)

    model, plain, holder = make_advised(), make_advised(), nn.Sequential()
    expected = train(PlainLoop(holder, 2), holder, plain, loss_of), plain.mean
    torch.testing.assert_close((train(pool, pool.holder, model, loss_of), model.mean), expected)


@pytest.mark.ray
def test_cache_and_meter_on_ray(ray_cluster):
    model, plain, holder = make_model(), make_model(), nn.Sequential()
    expected = train(PlainLoop(holder, 2), holder, plain, *cached_targets(plain))
    loss_of, meter = cached_targets(model)[0], Meter()
    model[0].sparse = True
    optimizer = torch.optim.SGD(model.parameters(), 0.1)
    with gq.torch.WorkerPool(model, 1, batches_per_step=2, target="ray", optimizer=optimizer, seed=0) as pool:
        for _ in pool.backward(loss_of, BATCHES, timeout=TIMEOUT):
            optimizer.step()
        with pytest.raises(gq.InvalidArgumentError, match=r"updates meter\.total"):
            list(pool.backward(lambda model, ids: (loss := model(ids).sum(), meter.update(loss)), BATCHES))
    torch.testing.assert_close(model.state_dict(), expected)


def test_new_grad_scaler_may_scale_the_loss(pool):
    pool.holder.add_module("m", model := nn.Embedding.from_pretrained(torch.zeros(1, 1), freeze=False))
    optimizer, scaler = torch.optim.SGD(model.parameters(), 1), torch.GradScaler("cpu", 4, growth_interval=2)
    for _ in pool.backward(lambda top, factor: scaler.scale(top.m.weight.sum() * factor), [1] * 10 + [math.inf, 1] * 2):
        scaler.step(optimizer)
        scaler.update()
    assert (model.weight.item(), scaler.get_scale()) == (-5, 4)


def run_loop(body, factors):
    model = nn.Embedding.from_pretrained(torch.zeros(1, 1), freeze=False)
    optimizer = torch.optim.SGD(model.parameters(), 1)
    with gq.torch.WorkerPool(model, 0) as pool:
        for step in pool.backward(lambda model, factor: model.weight.sum() * factor, factors):
            body(step, model.weight, optimizer)
    return model.weight.item()


@pytest.mark.parametrize(("remainder", "num_batches"), [(3, 40), (0, 40), (3, 8)])
def test_leftover_gradient_accumulation_raises(remainder, num_batches):
    def body(step, weight, optimizer):
        if step.number % 4 == remainder:
            nn.utils.clip_grad_norm_([weight], 0.5)
            optimizer.step()
            optimizer.zero_grad()

    with pytest.raises(gq.InvalidArgumentError, match=r"raise batches_per_step.*gradients yourself.*zero_grad"):
        run_loop(body, [1] * num_batches)


def test_leftover_accumulation_of_clipped_sparse_gradients_raises():
    model = nn.Embedding(96, 2, sparse=True)
    optimizer = torch.optim.SGD(model.parameters(), 1)
    with gq.torch.WorkerPool(model, 0) as pool, pytest.raises(gq.InvalidArgumentError, match="batches_per_step"):
        for step in pool.backward(lambda model, ids: model(ids).sum(), BATCHES):
            if step.number % 2:
                gq.torch.clip_grad_norm_(model.parameters(), 0.1)
                optimizer.step()


def skip_nonfinite(step, weight, optimizer):
    if math.isfinite(step.loss):
        optimizer.step()


def skip_spikes(step, weight, optimizer):
    if weight.grad < 5:
        optimizer.step()


def skip_and_clear(step, weight, optimizer):
    optimizer.step() if step.number % 2 else optimizer.zero_grad()


def sum_by_hand(step, weight, optimizer):
    optimizer.sums = getattr(optimizer, "sums", 0) + weight.grad
    if step.number % 2:
        weight.grad, optimizer.sums = optimizer.sums, 0
        optimizer.step()


def sum_in_place(step, weight, optimizer):
    optimizer.sums = getattr(optimizer, "sums", 0) + weight.grad
    if step.number % 2:
        weight.grad.copy_(optimizer.sums)
        optimizer.sums = 0
        optimizer.step()
    optimizer.zero_grad()


@pytest.mark.parametrize(
    ("body", "factors", "change"),
    [
        (skip_nonfinite, [math.nan, 1] * 10, -10),
        (skip_spikes, [9, 9, 1, 1] + [9, 1] * 10, -12),
        (skip_and_clear, [1] * 20, -10),
        (sum_by_hand, [1] * 20, -20),
        (sum_in_place, [1] * 20, -20),
    ],
)
def test_loop_that_skips_steps_on_purpose_trains(body, factors, change):
    assert run_loop(body, factors) == change
