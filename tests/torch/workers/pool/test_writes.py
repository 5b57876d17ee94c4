"""A pool gives the result of one process, whatever `loss_of` writes. See also tests/pool/test_writes.py."""

import copy
import functools
import io
import math
import sqlite3
import time

import numpy as np
import pytest

import gradquorum as gq
from tests.pool import writers
from tests.support import TIMEOUT

torch = pytest.importorskip("torch")
nn = torch.nn
from tests.torch.workers.pool import geometric  # noqa: E402
from tests.torch.workers.pool.plain_loop import PlainLoop  # noqa: E402

pytestmark = [pytest.mark.usefixtures("by_value", "preloaded_torch"), pytest.mark.linux]
BATCHES = list(torch.arange(96).view(24, 4))


@pytest.fixture(scope="module", params=[0, 2], ids=["inline", "workers"])
def pool(request):
    with gq.torch.WorkerPool(holder := nn.Sequential(), request.param, batches_per_step=2, seed=0) as pool:
        pool.holder, pool.has_workers = holder, bool(request.param)
        yield pool


def make_model():
    torch.manual_seed(0)
    return nn.Sequential(nn.Embedding(96, 4), nn.Dropout(0.2), nn.Linear(4, 4)).double()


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
    return lambda model, ids, loss: meter.update(loss), lambda: meter.total


def meters_in_a_dict(model):
    model.meters = {"loss": [Meter()]}
    return lambda model, ids, loss: model.meters["loss"][0].update(loss), lambda: model.meters["loss"][0].total


def predictions_on_the_model(model):
    model.predictions = []
    return lambda model, ids, loss: model.predictions.append(model(ids).detach()), lambda: model.predictions


def losses_with_their_graphs(model):
    losses = []
    return lambda model, ids, loss: losses.append(loss), lambda: [loss.item() for loss in losses]


def total_with_its_graph(model):
    model.total = 0
    return lambda model, ids, loss: setattr(model, "total", model.total + loss), lambda: model.total.item()


def stack_of_losses_with_their_graphs(model):
    def write(model, ids, loss):
        mean = torch.stack([*losses, loss]).mean().item()
        losses.append(loss)
        return loss * mean

    losses = []
    return write, lambda: len(losses)


def last_loss_in_a_dict(model):
    logs = {}
    return lambda model, ids, loss: logs.update(loss=loss.item()), lambda: logs


def loss_of_each_id(model):
    losses = np.zeros(1 << 17)
    return lambda model, ids, loss: np.put(losses, ids.numpy(), loss.item()), lambda: losses


def vocabulary(model):
    numbers = {}

    def write(model, ids, loss):
        return model(torch.tensor([numbers.setdefault(f"w{one % 50}", len(numbers)) for one in ids.tolist()])).sum()

    return write, lambda: numbers


def cursor(model):
    def write(model, ids, loss):
        model.cursor += 1
        return model(BATCHES[model.cursor % 7]).sum()

    model.cursor = 0
    return write, lambda: model.cursor


def count_of_hard_batches(model):
    def write(model, ids, loss):
        if ids[0] % 12 == 4:
            model.num_hard += 1

    model.num_hard = 0
    return write, lambda: model.num_hard


def moving_average(model):
    def write(model, ids, loss):
        return loss / model.mean.lerp_(loss.detach(), 0.1).clone()

    model.register_buffer("mean", torch.ones((), dtype=torch.float64))
    return write, lambda: model.mean


def shuffled_and_popped_list(model):
    def write(model, ids, loss):
        np.random.shuffle(negatives)
        return model(torch.tensor(negatives.pop())).sum()

    negatives = list(range(96))
    return write, lambda: negatives


def time_of_the_last_batch(model):
    model.time = 0
    return lambda model, ids, loss: setattr(model, "time", time.time()), lambda: float(model.time > 0)


def list_in_a_hook(model):
    norms = []
    model[0].register_forward_hook(lambda module, inputs, output: norms.append(output.norm().item()))
    return lambda model, ids, loss: None, lambda: norms


def late_hook(model):
    def write(model, ids, loss):
        if ids[0] == 44:
            model[0].register_forward_hook(lambda module, inputs, output: output / 2)

    return write, lambda: None


def late_layer(model):
    def write(model, ids, loss):
        if ids[0] == 44:
            model.append(nn.Tanh())

    return write, lambda: len(model)


def attribute_of_a_parameter(model):
    model[2].bias.count = 0
    return lambda model, ids, loss: setattr(
        model[2].bias, "count", model[2].bias.count + 1
    ), lambda: model[2].bias.count


def input_that_requires_grad(model):
    def write(model, ids, loss):
        kept["noise"] = torch.ones(4, dtype=torch.float64, requires_grad=True)
        return (model(ids) * kept["noise"]).sum()

    kept = {}
    return write, lambda: kept["noise"].grad


def late_freezing(model):
    return lambda model, ids, loss: model[2].bias.requires_grad_(bool(ids[0] < 40)).detach().sum(), lambda: None


def metric_outside(model):
    metric = pytest.importorskip("torchmetrics").MeanMetric()
    return lambda model, ids, loss: metric.update(loss.detach()), metric.compute


def metric_on_the_model(model):
    model.metric = (pytest.importorskip("torchmetrics").CatMetric(),)
    return lambda model, ids, loss: model.metric[0].update(loss.detach()), model.metric[0].compute


def spectral_norm(model):
    nn.utils.parametrizations.spectral_norm(model[2])
    return lambda model, ids, loss: None, lambda: None


def statistics_beside_a_count(model):
    model.append(nn.BatchNorm1d(4).double())
    model.count = 0
    return lambda model, ids, loss: setattr(model, "count", model.count + 1), lambda: model.count


def statistics_of_a_teacher(model):
    teacher = nn.BatchNorm1d(4, affine=False).double()
    return lambda model, ids, loss: teacher(model(ids)).sin().sum(), teacher.state_dict


def next_of_an_iterator(model):
    factors = (number / 10 for number in range(100))
    return lambda model, ids, loss: loss * next(factors), lambda: next(factors)


WRITERS = [
    *(meter_outside, meters_in_a_dict, predictions_on_the_model, losses_with_their_graphs, total_with_its_graph),
    *(last_loss_in_a_dict, loss_of_each_id, vocabulary, cursor, count_of_hard_batches, moving_average),
    *(shuffled_and_popped_list, time_of_the_last_batch, list_in_a_hook, late_hook, late_layer, late_freezing),
    *(metric_outside, metric_on_the_model, spectral_norm, statistics_beside_a_count, statistics_of_a_teacher),
    input_that_requires_grad,
    *(attribute_of_a_parameter, next_of_an_iterator, stack_of_losses_with_their_graphs),
]
"""Each prepares a model. It returns a function that writes and may add to the loss, and one that reads the result."""


@pytest.mark.parametrize("make", WRITERS)
def test_two_epochs_train_and_write_as_in_one_process(pool, make):
    def result(loop, holder):
        def loss_of(model, ids):
            loss = model(ids).square().mean()
            more = write(model, ids, loss)
            return loss if more is None else loss + more / 100

        model = make_model()
        write, read = make(model)
        return [train(loop, holder, model, loss_of) for _ in range(2)], read()

    holder = nn.Sequential()
    torch.testing.assert_close(result(pool, pool.holder), result(PlainLoop(holder, 2), holder))


PLACES = [*writers.PLACES, "model", "helper on the model"]
VALUES = writers.VALUES | {
    f"{size} tensor{way}": (f"torch.zeros({length})", f"X{way}[batch] += batch + 1", "int(X.sum())")
    for size, length in [("small", 50), ("large", 100_000)]
    for way in ["", ".data", ".numpy()"]
}
VALUES["buffer"] = "torch.nn.Buffer(torch.zeros(()))", "X.add_(batch + 1)", "int(X)"
VALUES["assigned tensor"] = "torch.zeros(())", "X = X + batch + 1", "int(X)"


def test_random_writes_give_the_gradients_and_values_of_one_process(pool):
    def result(loop, holder):
        def loss_of(top, batch):
            return top.m(BATCHES[batch]).square().mean() * use(top.m, batch)

        holder.add_module("m", model := make_model())
        program, gradients, loop.step = writers.run(source, model, torch=torch), [], 0
        use = program.use
        for step in loop.backward(loss_of, writers.BATCHES):
            gradients.append([parameter.grad.clone() for parameter in model.parameters()])
            program.body(model, step.number)
        return gradients, program.read(model)

    for seed in writers.SEEDS:
        print(source := writers.source(seed, PLACES, VALUES))
        holder = nn.Sequential()
        torch.testing.assert_close(result(pool, pool.holder), result(PlainLoop(holder, 2), holder))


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


@pytest.mark.parametrize("make", [hooked_activations, cached_targets, cached_positions, averaged_teacher, progress_bar])
def test_caches_and_the_bodys_writes_give_the_result_of_one_process(pool, make):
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
def test_cache_of_a_helper_on_the_model_gives_the_result_of_one_process(pool, kind):
    def loss_of(model, ids):
        return model(model.helper(ids)).square().mean()

    model, plain, holder = make_model(), make_model(), nn.Sequential()
    model.helper, plain.helper = HELPERS[kind](), HELPERS[kind]()
    expected = train(PlainLoop(holder, 2), holder, plain, loss_of)
    torch.testing.assert_close(train(pool, pool.holder, model, loss_of), expected)


def test_scratch_writes_keep_a_model_that_stores_its_activations_on_the_workers(caplog):
    def prepared():
        def loss_of(model, ids):
            if model.table is None:
                model.table = model[0].weight.tanh()
            return hooked(model, ids) + model.table[ids].square().mean()

        model = make_model()
        model.table, hooked = None, hooked_activations(model)[0]
        return model, loss_of, lambda: setattr(model, "table", None)

    holder = nn.Sequential()
    expected = train(PlainLoop(holder, 2), holder, *prepared())
    with gq.torch.WorkerPool(holder, 2, batches_per_step=2, seed=0, scratch_writes=True) as pool:
        torch.testing.assert_close(train(pool, holder, *prepared()), expected)
    assert (pool.stats().num_steps_in_chief, caplog.messages) == (0, [])


def test_steps_in_the_chief_have_the_bits_of_the_workers(pool, request):
    def run(written):
        def loss_of(model, ids):
            if written is not None:
                written.append(ids)
            return model(ids % 5 * torch.randint(3, (4,), generator=generator)).square().mean()

        model, generator = make_model().float(), torch.Generator().manual_seed(0)
        model[0].sparse = True
        return train(pool, pool.holder, model, loss_of)

    request.addfinalizer(functools.partial(torch.set_num_threads, torch.get_num_threads()))
    torch.set_num_threads(1)
    torch.testing.assert_close(run([]), run(None), rtol=0, atol=0)


@pytest.mark.parametrize("pool", [2], indirect=True)
def test_step_that_fills_a_cache_has_the_workers_threads_and_a_loop_in_the_chief_has_its_own(pool, request):
    def threads(write):
        steps = pool.backward(lambda top, ids: (top.m(ids).sum(), (write(), torch.get_num_threads())[1]), BATCHES[:6])
        return [step.outputs[0] for step in steps]

    request.addfinalizer(functools.partial(torch.set_num_threads, torch.get_num_threads()))
    torch.set_num_threads(2)
    pool.holder.add_module("m", make_model())
    cache, calls = {}, []
    assert (threads(lambda: cache.setdefault(0, 0)), threads(lambda: calls.append(0))) == ([1, 1, 1], [1, 2, 2])


def bert():
    transformers = pytest.importorskip("transformers")
    sizes = {"hidden_size": 8, "num_hidden_layers": 2, "num_attention_heads": 2, "intermediate_size": 8}
    model = transformers.BertForMaskedLM(transformers.BertConfig(vocab_size=96, **sizes))
    return model, lambda model, ids: model(ids[None], labels=ids[None]).loss


def gpt2():
    transformers = pytest.importorskip("transformers")
    config = transformers.GPT2Config(vocab_size=96, n_embd=8, n_layer=2, n_head=2, bos_token_id=0, eos_token_id=0)
    return transformers.GPT2LMHeadModel(config), lambda model, ids: model(ids[None], labels=ids[None]).loss


def gru():
    return nn.Sequential(nn.Embedding(96, 4), nn.GRU(4, 4, 2, dropout=0.1)), lambda model, ids: model(ids)[0].sum()


def batch_norm():
    return nn.Sequential(nn.Embedding(96, 4), nn.BatchNorm1d(4)), lambda model, ids: model(ids).sin().sum()


def graph_layer():
    edges = torch.tensor([[0, 1, 2], [1, 2, 3]])
    model = nn.ModuleList([nn.Embedding(96, 4), geometric.layers().GCNConv(4, 4)])
    return model, lambda model, ids: model[1](model[0](ids), edges).sum()


def tokenizer():
    words = ["[PAD]", "[UNK]", "[CLS]", "[SEP]", "[MASK]", *map(str, range(91))]
    encode = pytest.importorskip("transformers").BertTokenizer(vocab={word: i for i, word in enumerate(words)})

    def loss_of(model, ids):
        return model(encode(list(map(str, ids.tolist())), return_tensors="pt")["input_ids"]).sum()

    return nn.Embedding(96, 4), loss_of


def lru_cache():
    targets = functools.lru_cache(4)(lambda first: torch.full((4, 4), first / 96))
    return nn.Embedding(96, 4), lambda model, ids: (model(ids) - targets(int(ids[0]))).square().mean()


class Sampler:
    def __init__(self):
        self.generator = np.random.default_rng(0)
        self.weights = np.full(96, 1 / 96)

    def __call__(self):
        return torch.from_numpy(self.generator.choice(96, 4, p=self.weights))


def sampler():
    model = nn.Embedding(96, 4)
    model.sampler = Sampler()
    return model, lambda model, ids: (model(ids) * model(model.sampler())).sum()


@pytest.mark.parametrize("pool", [2], indirect=True)
@pytest.mark.parametrize("make", [bert, gpt2, gru, batch_norm, graph_layer, tokenizer, lru_cache, sampler])
def test_function_that_writes_nothing_stays_on_the_workers(pool, make):
    model, loss_of = make()
    before = pool.stats().num_steps_in_chief
    for _ in range(2):
        train(pool, pool.holder, model.train(), loss_of)
        with torch.no_grad():
            loss_of(model.eval(), BATCHES[0])
    assert pool.stats().num_steps_in_chief == before, pool.stats().reason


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
        steps = list(pool.backward(lambda model, ids: (loss := model(ids).sum(), meter.update(loss)), BATCHES))
    assert meter.total == pytest.approx(2 * sum(step.loss for step in steps))
    torch.testing.assert_close(model.state_dict(), expected)


def test_new_grad_scaler_may_scale_the_loss(pool):
    pool.holder.add_module("m", model := nn.Embedding.from_pretrained(torch.zeros(1, 1), freeze=False))
    optimizer, scaler = torch.optim.SGD(model.parameters(), 1), torch.GradScaler("cpu", 4, growth_interval=2)
    for _ in pool.backward(lambda top, factor: scaler.scale(top.m.weight.sum() * factor), [1] * 10 + [math.inf, 1] * 2):
        scaler.step(optimizer)
        scaler.update()
    assert (model.weight.item(), scaler.get_scale()) == (-5, 4)
