"""A step sees what the loop's body has changed around the model. See also tests/pool/test_mirror.py."""

import copy
import pickle

import pytest

import gradquorum as gq
from gradquorum.pool.mirror import anatomy
from tests.support import TIMEOUT

torch = pytest.importorskip("torch")
nn = torch.nn
from gradquorum.torch.workers.pool.chief import Backward  # noqa: E402

pytestmark = [pytest.mark.usefixtures("by_value", "preloaded_torch"), pytest.mark.linux]


@pytest.fixture(scope="module")
def pool():
    with gq.torch.WorkerPool(holder := nn.Sequential(), 2, batches_per_step=2) as pool:
        pool.holder = holder
        yield pool


def steps(pool, model, read, count=6):
    """Yield, for each step, what ``read(model)`` returned in the two batches."""
    pool.holder.add_module("m", model)
    for step in pool.backward(lambda top, _: (top.m.bias.sum(), read(top.m)), range(2 * count), timeout=TIMEOUT):
        yield step.outputs


def check_follows(pool, model, read, change, num_steps_in_chief=0):
    seen, before = set(), pool.stats().num_steps_in_chief
    for number, outputs in enumerate(steps(pool, model, read)):
        assert outputs == [read(model)] * 2
        seen.add(outputs[0])
        change(number + 2)
    assert (len(seen), pool.stats().num_steps_in_chief - before) == (6, num_steps_in_chief)


@pytest.fixture
def sent(pool, monkeypatch):
    """The size of the parcels in each request to a worker."""
    sizes, backend = [], pool._chief._dispatcher.backend
    send = backend.send

    def record(worker, request):
        sizes.append(len(pickle.dumps(request.parcels)))
        send(worker, request)

    monkeypatch.setattr(backend, "send", record)
    return sizes


class Config:
    def __init__(self):
        self.temperature = 1.0
        self.weights = torch.ones(1 << 18)


class Model(nn.Module):
    def __init__(self):
        super().__init__()
        self.bias = nn.Parameter(torch.zeros(1 << 16))
        self.config = Config()


def test_scalar_in_the_models_config_is_sent_without_the_tensor_beside_it(pool, sent):
    model = Model()
    check_follows(
        pool,
        model,
        lambda model: model.config.temperature * model.config.weights[0].item(),
        lambda value: setattr(model.config, "temperature", value),
    )
    assert max(sent) < 2000


def test_config_that_the_body_assigns_is_followed_from_then_on(pool):
    def change(value):
        if value == 3:
            model.config = Config()
        model.config.weights.data[5] = value

    model = Model()
    check_follows(pool, model, lambda model: model.config.weights[5].item(), change)


def test_body_and_loss_may_both_change_one_dict_on_the_model(pool):
    def read(model):
        model.options["last"] = 0
        return model.options["scales"][0]

    model = Model()
    model.options = {"scales": [1], "last": None}
    check_follows(
        pool, model, read, lambda value: (model.options["scales"].insert(0, value), model.options.pop("last")), 6
    )


def test_averaged_teacher_is_current(pool):
    def change(value):
        teacher.train(value % 2 == 0)
        for parameter in teacher.parameters():
            parameter.data.lerp_(torch.tensor(float(value)), 0.5)

    teacher = nn.Sequential(nn.Linear(1, 1))
    check_follows(pool, Model(), lambda _: (teacher(torch.ones(1)).item(), teacher[0].training), change)


def test_later_batch_that_trains_a_teacher_raises(pool):
    def loss_of(top, number):
        return top.m.bias.sum() + (teacher.bias.sum() if number == 7 else 0)

    teacher = nn.Linear(1, 1)
    pool.holder.add_module("m", Model())
    with pytest.raises(gq.InvalidArgumentError, match=r"teacher\.bias: .* trains only the model's parameters"):
        list(pool.backward(loss_of, range(8), timeout=TIMEOUT))


def test_many_tiny_tensors_are_current(pool):
    def change(value):
        if value % 2:
            tensors[-1].data = torch.tensor([value])
        else:
            tensors[-1].data.fill_(value)

    tensors = [torch.ones(1, dtype=torch.int64) for _ in range(999)]
    check_follows(pool, Model(), lambda _: tensors[-1].item(), change)


def test_variable_of_a_hook_is_current(pool):
    model, scale = nn.Linear(1, 1), [1]
    model.register_forward_hook(lambda module, inputs, output: scale[0])
    check_follows(pool, model, lambda model: model(torch.ones(1)), lambda value: scale.insert(0, value))


def test_learning_rate_is_current_and_the_optimizers_state_is_not_sent_again(pool, sent):
    model = Model()
    optimizer = torch.optim.Adam(model.parameters())
    scheduler = torch.optim.lr_scheduler.ExponentialLR(optimizer, 0.5)
    check_follows(
        pool,
        model,
        lambda _: (optimizer.param_groups[0]["lr"], scheduler.last_epoch),
        lambda _: (optimizer.step(), scheduler.step()),
    )
    assert max(sent) < 5000


def test_captured_view_of_a_parameter_is_not_sent(pool, sent):
    model = Model()
    list(steps(pool, model, lambda _: None, 1))
    view = model.bias.detach()
    check_follows(pool, model, lambda _: view[3].item(), model.bias.data.fill_)
    assert max(sent) < 2000


def test_chief_reads_a_constant_once_per_step(pool, monkeypatch):
    model, sizes = Model(), []
    model.register_buffer("features", features := model.config.weights)
    checksum, begin = anatomy.checksum, Backward.begin

    def recording(work, **options):
        with monkeypatch.context() as patch:
            patch.setattr(anatomy, "checksum", lambda content: sizes.append(content.nbytes) or checksum(content))
            return begin(work, **options)

    monkeypatch.setattr(Backward, "begin", recording)
    list(steps(pool, model, lambda model: features[0] + model.config.weights[0]))
    assert sizes == [features.nbytes] * 6


@pytest.mark.parametrize("wrap", [lambda generator: generator, lambda generator: [generator]], ids=["bare", "in list"])
def test_generator_on_the_model_draws_anew_in_each_batch(pool, wrap):
    def read(model):
        generator = model.generator if isinstance(model.generator, torch.Generator) else model.generator[0]
        return torch.rand((), dtype=torch.float64, generator=generator).item()

    model, runs = Model(), []
    model.generator = wrap(torch.Generator().manual_seed(0))
    for one in model, copy.deepcopy(model):
        pool.step = 0
        runs.append([draw for outputs in steps(pool, one, read) for draw in outputs])
    assert len(set(runs[0])) == 12 and runs[0] == runs[1]


def test_body_may_leave_a_log_file_and_a_graph_on_the_model_and_the_trainer(pool, tmp_path):
    model, trainer = Model(), Config()
    with open(tmp_path / "log", "w") as log:

        def change(value):
            model.log = trainer.log = log
            trainer.temperature, trainer.validation_loss = value, model.bias.sum()

        check_follows(pool, model, lambda _: trainer.temperature, change)
