"""Running statistics travel with the parameters: to the replicas, to `load_parameters` and into checkpoints."""

import copy
import math

import numpy as np
import pytest

import gradquorum as gq
from gradquorum.core.checkpoint.header import header_of, to_json
from tests.sending import received
from tests.support import TIMEOUT

torch = pytest.importorskip("torch")
gqt = pytest.importorskip("gradquorum.torch")
torchscript = pytest.importorskip("tests.torch.torchscript")
nn = torch.nn
pytestmark = pytest.mark.usefixtures("preloaded_torch")

SGD = gq.optim.SGD(0.1)


class Centered(nn.Module):
    """A module without parameters that replaces one buffer in training, and keeps another constant."""

    def __init__(self):
        super().__init__()
        self.register_buffer("center", torch.ones(3))
        self.register_buffer("order", torch.tensor([2, 0, 1]))

    def forward(self, x):
        if self.training:
            self.center = 0.5 * self.center + 0.5 * x.detach().mean(0)
        return (x - self.center)[:, self.order]


class Tracker(nn.Module):
    """A module that calls ``update(buffer, input)`` in each forward pass."""

    def __init__(self, buffer, update):
        super().__init__()
        self.register_buffer("seen", buffer)
        self.update = update

    def forward(self, x):
        self.update(self.seen, x.detach())
        return x


def tracking(buffer, update):
    torch.manual_seed(0)
    return nn.Sequential(nn.Embedding(20, 3), Tracker(buffer, update))


def keep_maximum(buffer, x):
    buffer.copy_(torch.maximum(buffer, x.amax(0)))


def make_model():
    torch.manual_seed(0)
    return nn.Sequential(nn.Embedding(20, 3), nn.BatchNorm1d(3), Centered(), nn.BatchNorm1d(3, momentum=None))


def backward(model, seed):
    ids = torch.randint(20, (8,), generator=torch.Generator().manual_seed(seed))
    (model(ids) - ids[:, None]).square().mean().backward()


def submit(group, replica, seed, **options):
    replica.zero_grad()
    backward(replica, seed)
    return gqt.apply_grad(group, replica, **{"local_step": group.global_step, **options})


def buffers_of(model):
    return copy.deepcopy(dict(model.named_buffers()))


def loaded(params):
    model = make_model()
    gqt.load_parameters(model, params)
    return model


def after_forward(model, seed):
    model = copy.deepcopy(model)
    backward(model, seed)
    return buffers_of(model)


def assert_equal(got, expected):
    torch.testing.assert_close(got, expected, rtol=0, atol=0)


@pytest.mark.parametrize("as_mapping", [False, True])
def test_one_clipped_worker_with_micro_batches_equals_pytorch(target, as_mapping):
    plain = make_model().double()
    group, params = gqt.make_parameters(plain, SGD, target=target, max_norm=0.5)
    replica, optimizer = gqt.make_replica(plain, params), torch.optim.SGD(plain.parameters(), 0.1)
    with group, params:
        for step in range(4):
            for model in plain, replica:
                model.zero_grad()
                backward(model, step)
                backward(model, step + 10)
            assert nn.utils.clip_grad_norm_(plain.parameters(), 0.5) > 0.5
            optimizer.step()
            gqt.apply_grad(group, dict(replica.named_parameters()) if as_mapping else replica, local_step=step)
            params.update(1, timeout=TIMEOUT)
        trained = make_model().double().to("meta")
        gqt.load_parameters(trained, params)
    torch.testing.assert_close(trained.state_dict(), plain.state_dict(), rtol=1e-6, atol=1e-7)
    assert trained[1].num_batches_tracked == 8


@pytest.mark.filterwarnings("ignore::gradquorum.StaleGradientWarning")
@pytest.mark.parametrize("reduction", ["MEAN_BY_COUNT", "SUM", "MEAN_BY_WEIGHT"])
def test_statistics_become_the_mean_over_the_accepted_workers_that_changed_them(target, reduction):
    model = make_model()
    optimizers = {name: gq.optim.Adagrad(0.1, weight_decay=0.5) for name, _ in model.named_parameters()}
    group, params = gqt.make_parameters(model, optimizers, target=target, reduction_type=reduction)
    with group, params:
        first = gqt.make_replica(model, params)
        second, late = (copy.deepcopy(first) if target == "local" else received(first) for _ in range(2))
        weights = {"weight": 3.0} if reduction == "MEAN_BY_WEIGHT" else {}
        for step in range(3):
            one, other = (after_forward(loaded(params), seed) for seed in (step, step + 10))
            assert not submit(group, late, 99, local_step=step - 1)
            assert submit(group, first, step, **weights)
            assert submit(group, late if step == 2 else second, step + 10)
            assert gqt.apply_grad(group, {}, local_step=step)
            params.update(3, timeout=TIMEOUT)
            mean = {name: ((one[name] + other[name]) / 2).to(one[name].dtype) for name in one}
            torch.testing.assert_close(buffers_of(loaded(params)), mean | {"2.center": other["2.center"]})


def test_one_workers_float32_statistics_arrive_bitwise_in_every_replica():
    model = make_model()
    group, params = gqt.make_parameters(model, SGD)
    worker, *others = (gqt.make_replica(model, params) for _ in range(4))
    submit(group, worker, 0)
    params.update(1)
    expected, ids = after_forward(model, 0), torch.arange(5)
    assert_equal(buffers_of(loaded(params)), expected)
    assert_equal(buffers_of(others[0]), expected)
    assert_equal(others[1].state_dict()["1.running_var"], expected["1.running_var"])
    with torch.inference_mode():
        assert_equal(others[2].eval()(ids), loaded(params).eval()(ids))
    backward(others[2].train(), 1)
    params.close()
    assert_equal(buffers_of(others[0]), expected)


def test_layer_in_eval_mode_keeps_its_statistics():
    model = make_model()
    model[1].eval().requires_grad_(False).running_mean.fill_(0.1)
    group, params = gqt.make_parameters(model, gq.optim.SGD(0.1, weight_decay=0.5))
    submit(group, gqt.make_replica(model, params), 0)
    params.update(1)
    before = buffers_of(model[1])
    gqt.load_parameters(model, params)
    assert_equal(buffers_of(model[1]), before)
    assert model[3].num_batches_tracked == 1


def test_replicas_in_shared_memory_do_not_see_each_others_changes():
    model = make_model()
    group, params = gqt.make_parameters(model, SGD)
    first, second = (gqt.make_replica(model, params) for _ in range(2))
    second[1].running_mean.data = first[1].running_mean.share_memory_()
    backward(first, 1)
    submit(group, second, 0)
    params.update(1)
    assert_equal(buffers_of(loaded(params)), after_forward(model, 0))


def test_buffer_that_the_program_sets_before_each_step_is_kept():
    model = make_model()
    group, params = gqt.make_parameters(model, SGD)
    replica = gqt.make_replica(model, params)
    for order in [0, 1, 2], [1, 2, 0], [1, 2, 0], [2, 1, 0]:
        replica[2].order.copy_(torch.tensor(order))
        submit(group, replica, 0)
        params.update(1)
        assert replica[2].order.tolist() == loaded(params)[2].order.tolist() == order


def test_group_without_the_buffers_accepts_a_replica_that_has_not_changed_them():
    model = make_model().eval()
    _, params = gqt.make_parameters(model, SGD)
    assert submit(gq.AccumulatorGroup(gqt.module_specs(model)), gqt.make_replica(model, params), 0)


def test_changed_buffers_do_not_hide_a_missing_backward_pass():
    model = make_model()
    group, params = gqt.make_parameters(model, SGD)
    replica = gqt.make_replica(model, params)
    replica(torch.arange(4))
    with pytest.raises(gq.InvalidArgumentError, match=r"call backward\(\)"):
        gqt.apply_grad(group, replica)


def test_buffers_that_cannot_or_need_not_travel_are_no_members():
    model = nn.Sequential(nn.Linear(1, 1), nn.BatchNorm1d(70_000, affine=False))
    model.register_buffer("private", torch.zeros(1), persistent=False)
    others = torch.zeros(70_000), torch.tensor([math.nan]), torch.tensor([2**53 + 1]), torch.eye(2).to_sparse()
    for number, buffer in enumerate([*others, torch.tensor(1j), torch.empty(0), None]):
        model.register_buffer(f"other{number}", buffer)
    group, _ = gqt.make_parameters(model, SGD)
    assert list(group.members)[2:] == ["1.running_mean", "1.running_var", "1.num_batches_tracked"]


def test_checkpoint_restores_the_statistics_and_one_without_them_gives_the_models(target, tmp_path):
    model = make_model()
    old = gq.AccumulatorGroup(gqt.module_specs(model))
    with gq.Parameters(old, SGD, init=dict(model.named_parameters())) as params:
        params.save(tmp_path / "old")
        params.save(tmp_path / "run")
    group, params = gqt.make_parameters(model, SGD, target=target, checkpoint=tmp_path / "run")
    with group, params:
        assert_equal(loaded(params).state_dict(), model.state_dict())
        replica = gqt.make_replica(model, params)
        submit(group, replica, 0)
        params.update(1, timeout=TIMEOUT)
        params.save(tmp_path / "new")
        params.load(tmp_path / "old")
        assert_equal(buffers_of(replica), buffers_of(model))
        params.load(tmp_path / "new")
    for restored in gqt.make_parameters(model, SGD, checkpoint=tmp_path / "run")[1], gq.load_tables(tmp_path / "run"):
        assert_equal(buffers_of(loaded(restored)), after_forward(model, 0))


@pytest.mark.filterwarnings("ignore::DeprecationWarning:torch", "ignore:The .grad attribute of a Tensor that is not")
def test_compiled_replica_in_a_workers_loop_trains_its_statistics(run_thread):
    def work(sync, replica):
        with sync.worker(0) as worker:
            for step in worker:
                if step == 3:
                    break
                backward(replica, step)
                gqt.apply_grad(worker, replica)

    plain = make_model()
    group, params = gqt.make_parameters(plain, gq.optim.SGD(0.0), num_workers=1)
    with gq.SyncReplicas(group, 1, num_workers=1, update=params) as sync:
        thread = run_thread(work, sync, torch.compile(gqt.make_replica(plain, params), backend="eager"))
        sync.run(3, timeout=TIMEOUT)
        thread.result()
    for step in range(3):
        backward(plain, step)
    assert_equal(buffers_of(loaded(params)), buffers_of(plain))


def test_late_workers_statistics_do_not_overshoot():
    model = nn.Sequential(nn.Embedding(20, 3), nn.BatchNorm1d(3, momentum=0.9))
    model[0].weight.data *= 0.1
    expected = after_forward(model, 0)["1.running_var"]
    group, params = gqt.make_parameters(model, SGD, staleness=gq.Window(4))
    replicas = [gqt.make_replica(model, params) for _ in range(3)]
    for replica in replicas:
        backward(replica, 0)
    for replica in replicas:
        assert gqt.apply_grad(group, replica, local_step=0)
        params.update(1)
    gqt.load_parameters(model, params)
    assert_equal(model[1].running_var, expected)


def test_buffer_that_starts_far_from_its_next_value_gets_that_value():
    model = tracking(torch.full((3,), torch.finfo().min), keep_maximum)
    expected = after_forward(model, 0)
    group, params = gqt.make_parameters(model, SGD)
    submit(group, gqt.make_replica(model, params), 0)
    params.update(1)
    gqt.load_parameters(model, params)
    assert_equal(buffers_of(model), expected)


@pytest.mark.parametrize(
    "options", [{}, {"compact": False}, {"staleness": gq.Weighted("inverse")}, {"order": "worker"}], ids=str
)
@pytest.mark.parametrize("dtype", [torch.int64, torch.float32])
def test_buffer_of_ids_gets_one_workers_values(target, dtype, options):
    model = tracking(torch.zeros(2, dtype=dtype), lambda *_: None)
    model[1].momentum = 0.9  # As in a memory queue.
    group, params = gqt.make_parameters(model, SGD, target=target, **options)
    with group, params:
        for name, ids in enumerate([[10, 20], [70, 90], [0, 0]]):  # The last worker leaves the buffer unchanged.
            backward(replica := gqt.make_replica(model, params), 0)
            replica[1].seen.copy_(torch.tensor(ids))
            gqt.apply_grad(group, replica, local_step=0, worker=name)
        saved = group.state_dict()
        group.discard()
        group.load_state_dict(saved)
        params.update(3, timeout=TIMEOUT)
        gqt.load_parameters(model, params)
    assert model[1].seen.tolist() == [70, 90]


def test_pending_mean_of_a_buffer_from_release_0_13_loads():
    model = tracking(torch.zeros(60_000), lambda *_: None)
    group, params = gqt.make_parameters(model, SGD)
    old = gq.AccumulatorGroup({**group.members, "1.seen": gq.DenseSpec("float64", (60_000,), "MEAN")})
    for _ in range(20):
        old.apply({"1.seen": np.full(60_000, 3.0)})
    assert len(header_of(old.state_dict()).log) < 20  # Some of them are summed.
    group.load_state_dict(old.state_dict())
    params.update(20)
    assert set(params.export("1.seen")) == {3.0}


class Counts(nn.Module):
    """A module with running statistics that are integers."""

    def __init__(self):
        super().__init__()
        self.momentum = 0.1
        self.register_buffer("running_counts", torch.zeros(4, dtype=torch.int64))

    def forward(self, x):
        return x


def test_counts_become_the_mean_of_the_workers_counts_and_can_be_reset():
    model = nn.Sequential(nn.Embedding(20, 3), Counts())
    group, params = gqt.make_parameters(model, SGD)
    replicas = [gqt.make_replica(model, params) for _ in range(4)]

    def run(change):
        for index, replica in enumerate(replicas):
            backward(replica, 0)
            change(replica[1].running_counts, index)
            gqt.apply_grad(group, replica, local_step=params.step)
        params.update(4)
        gqt.load_parameters(model, params)
        return model[1].running_counts.tolist()

    counts = [run(lambda seen, index: seen[index].add_(1))[0] for _ in range(10)]
    assert counts == [0, 1, 1, 1, 1, 2, 2, 2, 2, 3]
    assert run(lambda seen, _: seen.copy_(torch.arange(4))) == [0, 1, 2, 3]


def test_running_maximum_that_starts_at_infinity_travels(target, tmp_path, caplog):
    model = tracking(torch.full((3,), -math.inf), keep_maximum)
    model.register_buffer("mask", torch.tensor([0, -math.inf]))
    expected = after_forward(model, 0)
    group, params = gqt.make_parameters(model, SGD, target=target, max_norm=1, checkpoint=tmp_path, checkpoint_every=1)
    with group, params:
        submit(group, gqt.make_replica(model, params), 0)
        params.update(1, timeout=TIMEOUT)
    gqt.load_parameters(model, gq.load_tables(tmp_path))
    assert_equal(buffers_of(model), expected)
    assert "NaN or infinite" not in caplog.text


def test_infinity_that_stays_in_a_buffer_does_not_make_the_group_skip_gradients():
    model = tracking(torch.full((3,), -math.inf), lambda seen, x: seen[0].fill_(1))
    group, params = gqt.make_parameters(model, SGD, on_nonfinite="skip")
    assert submit(group, gqt.make_replica(model, params), 0)


@pytest.mark.parametrize("dtype", ["float32", torch.float32, "float64"], ids=repr)
def test_model_with_buffers_takes_each_accumulate_dtype_of_its_parameters(dtype):
    model = make_model()
    group, params = gqt.make_parameters(model, SGD, accumulate_dtype=dtype)
    submit(group, gqt.make_replica(model, params), 0)
    params.update(1)
    assert_equal(buffers_of(loaded(params)), after_forward(model, 0))


def test_parameters_without_the_buffers_load_a_checkpoint_with_them(target, tmp_path):
    model = make_model()
    gqt.make_parameters(model, SGD)[1].save(tmp_path)
    with gq.AccumulatorGroup(gqt.module_specs(model), target=target) as group, gq.Parameters(group, SGD) as params:
        params.load(tmp_path)
        assert_equal(loaded(params).state_dict(), model.state_dict())


def as_format_2(state):
    header = header_of(state)
    header.version = 2
    return state | {"header": np.frombuffer(to_json(header), np.uint8)}


def test_pending_gradients_of_format_2_load_without_the_buffers(target):
    model = make_model()
    old, old_params = gqt.make_parameters(model, SGD)
    without = gq.AccumulatorGroup({name: old.members[name] for name, _ in model.named_parameters()})
    first = gqt.make_replica(model, old_params)
    submit(old, first, 0)
    gqt.apply_grad(without, {name: one.grad for name, one in first.named_parameters()}, local_step=0)
    submit(old, gqt.make_replica(model, old_params), 1)
    old_params.update(2)
    group, params = gqt.make_parameters(model, SGD, target=target)
    with group, params:
        with pytest.raises(gq.InvalidArgumentError, match="expected the state of"):
            group.load_state_dict(without.state_dict())
        group.load_state_dict(as_format_2(without.state_dict()))
        submit(group, gqt.make_replica(model, params), 1)
        params.update(2, timeout=TIMEOUT)
        assert_equal(dict(loaded(params).named_parameters()), dict(loaded(old_params).named_parameters()))
        assert_equal(buffers_of(loaded(params)), after_forward(model, 1))


def add_one(buffer, _):
    if buffer.is_sparse:
        buffer.mul_(2)
    else:
        buffer.data.add_(1)


@pytest.mark.filterwarnings("ignore::DeprecationWarning:torch", "ignore:`torch.jit.script`:FutureWarning")
@pytest.mark.parametrize("as_mapping", [False, True])
@pytest.mark.parametrize(
    ("make_layer", "reason"),
    [
        (lambda: Tracker(torch.zeros(70_000), add_one), "over 65536 elements"),
        (lambda: Tracker(torch.tensor([math.nan, 0]), add_one), "a NaN"),
        (lambda: Tracker(torch.tensor([2**60]), add_one), "would round"),
        (lambda: Tracker(torch.tensor([2**53 - 2]), add_one), "would round"),
        (lambda: Tracker(torch.tensor(1j), add_one), "real numbers"),
        (lambda: Tracker(torch.eye(2).to_sparse(), add_one), "plain tensor"),
        (lambda: torchscript.script(nn.BatchNorm1d(3, affine=False)), "TorchScript"),
    ],
)
def test_changing_buffer_that_cannot_travel_raises(make_layer, reason, as_mapping):
    model = nn.Sequential(nn.Embedding(20, 3), make_layer(), nn.Linear(3, 3))
    group, params = gqt.make_parameters(model, SGD)
    replica = copy.deepcopy(gqt.make_replica(model, params))
    submit(group, replica, 0)
    params.update(1)
    backward(replica, 1)
    for _ in range(2):
        with pytest.raises(gq.InvalidArgumentError, match=rf"^1\.\w+: this buffer changes in training.*{reason}"):
            gqt.apply_grad(group, dict(replica.named_parameters()) if as_mapping else replica, local_step=1)
    assert group.num_accumulated() == 0


@pytest.mark.parametrize("as_mapping", [False, True])
def test_private_group_without_a_changed_buffer_raises_and_the_cure_works(as_mapping):
    model = make_model()
    group, params = gqt.make_parameters(model, SGD)
    replica = gqt.make_replica(model, params)
    backward(replica, 0)
    gradient = dict(replica.named_parameters()) if as_mapping else replica
    own = gq.AccumulatorGroup(gqt.module_specs(model, "MEAN_BY_COUNT"))
    with pytest.raises(gq.InvalidArgumentError, match=r"^1\.running_mean: .*AccumulatorGroup\(group\.members\)"):
        gqt.apply_grad(own, gradient, local_step=None)
    assert own.num_accumulated() == 0

    own = gq.AccumulatorGroup(group.members)
    gqt.apply_grad(own, gradient, local_step=None)
    group.apply(own.take(1), local_step=0)
    params.update(1)
    backward(model, 0)
    np.testing.assert_allclose(params.export("1.running_mean"), model[1].running_mean)


@pytest.mark.parametrize(("remedy", "expected"), [("init", 3), ("not persistent", 0), ("constant", 0)])
def test_large_buffer_trains_if_init_names_it_or_it_is_private_or_constant(target, remedy, expected):
    model = tracking(torch.zeros(70_000), torch.is_same_size if remedy == "constant" else add_one)
    model[1].register_buffer("seen", model[1].seen, persistent=remedy != "not persistent")
    init = {"1.seen": model[1].seen} if remedy == "init" else None
    group, params = gqt.make_parameters(model, SGD, target=target, init=init)
    with group, params:
        replica = gqt.make_replica(model, params)
        for step in range(3):
            submit(group, replica, step)
            params.update(1, timeout=TIMEOUT)
        gqt.load_parameters(model, params)
    assert model[1].seen.unique().tolist() == [expected]
