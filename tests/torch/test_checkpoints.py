"""Training resumes bitwise identically from a checkpoint folder, wherever the tables are saved from or loaded to."""

import collections
import contextlib
import copy
import errno
import functools
import gc
import math
import os
import signal
import tempfile
import tracemalloc
from pathlib import Path

import numpy as np
import pytest

import gradquorum as gq
from gradquorum.core.engine import get_engine
from gradquorum.ray import Target
from gradquorum.tables import checkpoint

torch = pytest.importorskip("torch")
gqt = pytest.importorskip("gradquorum.torch")
optim = pytest.importorskip("gradquorum.torch.optim")
models = pytest.importorskip("tests.torch.keyed_model")
lost = pytest.importorskip("gradquorum.torch.workers.pool.ray.lost")
nn = torch.nn

BATCHES = models.BATCHES
GOLDEN = Path(__file__).with_name("golden_checkpoint")
GOLDEN_SPLIT = GOLDEN.with_name("golden_checkpoint_3")
ADAGRAD = functools.partial(optim.Adagrad, initial_accumulator_value=0.5)


class Model(models.Model):
    def __init__(self, seed=0, device=None):
        super().__init__(seed, admit_after=2, evict_after=4, device=device)
        self.fixed = nn.Embedding(7, 2, sparse=True)
        self.norm = nn.BatchNorm1d(2)
        self.again = self.user

    def forward(self, ids):
        return super().forward(ids) + self.norm(self.fixed(ids % 7)).exp().mean()


def trained(make_optimizer=ADAGRAD, num_steps=5, seed=0, device=None):
    model = Model(seed, device)
    optimizer = make_optimizer(model.parameters())
    models.train(model, optimizer, BATCHES[:num_steps])
    return model, optimizer


def state_of(model, optimizer):
    return copy.deepcopy([model.state_dict(), optimizer.state_dict()])


def with_momentum(parameters):
    user, tags, *others = parameters
    return optim.SGD([{"params": [user, tags]}, {"params": others, "momentum": 0.5}])


@contextlib.contextmanager
def limited_file_size(num_bytes):
    import resource  # Windows lacks it.

    before = resource.getrlimit(resource.RLIMIT_FSIZE)
    resource.setrlimit(resource.RLIMIT_FSIZE, (num_bytes, before[1]))
    try:
        yield
    finally:
        resource.setrlimit(resource.RLIMIT_FSIZE, before)


def status_bytes(field):
    return 1024 * int(Path("/proc/self/status").read_text().partition(f"{field}:")[2].split()[0])


@pytest.mark.linux
@pytest.mark.parametrize(("saved_at", "loaded_at"), [(5, 0), (5, 9), (0, 9)])
@pytest.mark.parametrize("make", [ADAGRAD, optim.SparseAdam, optim.RowWiseAdagrad, optim.SGD, with_momentum])
def test_saved_and_resumed_runs_end_like_an_undisturbed_run(make, saved_at, loaded_at, tmp_path):
    first = trained(make, saved_at)
    second = trained(make, loaded_at, seed=1)
    second[1].param_groups[0]["lr"] = 7.0
    gqt.save_checkpoint(tmp_path, *first)
    gqt.load_checkpoint(tmp_path, *second)
    for training in first, second:
        models.train(*training, BATCHES[saved_at:])
        models.assert_same(state_of(*training), state_of(*trained(make, len(BATCHES))))


@pytest.mark.linux
@pytest.mark.parametrize("with_optimizer", [True, False])
def test_checkpoint_loads_without_an_optimizer_and_with_load_tables(with_optimizer, tmp_path):
    model, optimizer = trained()
    gqt.save_checkpoint(tmp_path, model, [optimizer] * with_optimizer)
    other, other_optimizer = trained(optim.SparseAdam, seed=1)
    kept = state_of(other, other_optimizer)[1]
    gqt.load_checkpoint(tmp_path, other)
    models.assert_same(state_of(other, other_optimizer), [model.state_dict(), kept])
    tables = gq.load_tables(tmp_path)
    with pytest.raises(gq.InvalidArgumentError, match="load_checkpoint returns its extra"):
        _ = tables.extra
    models.assert_same(tables.export_rows("user.weight"), model.user.export_rows())
    models.assert_same(tables.export("fixed.weight"), model.fixed.weight.detach().numpy())


@pytest.mark.linux
def test_lost_table_is_not_saved_over_its_checkpoint_but_can_be_loaded(tmp_path):
    gqt.save_checkpoint(tmp_path, *trained())
    model, optimizer = trained(num_steps=0)
    lost.guard_module("user.weight", model.user)
    lost.guard_optimizer("user.weight", optimizer, model.user.weight)
    for parts in [model], [model, optimizer]:
        with pytest.raises(gq.UnavailableError, match="lost"):
            gqt.save_checkpoint(tmp_path, *parts)
        gqt.load_checkpoint(tmp_path, *parts)
    models.assert_same(state_of(model, optimizer), state_of(*trained()))


PLAIN = {"best": -math.inf, 3: (None, True, "é", [0.1, 2**100]), "at": collections.Counter([4]), (1,): {2}}
TENSORS = [
    torch.tensor(1.5).bfloat16(),
    torch.arange(6).view(2, 3).T,
    torch.arange(4)[3::2],
    torch.empty(0, 2),
    torch.eye(2).to_sparse(),
    np.arange(3),
]


def small_training(num_steps):
    model = nn.Sequential(gqt.KeyedEmbedding(1, init=None, seed=0), nn.PReLU(init=0.5))
    optimizer = optim.Adagrad(model.parameters(), lr=1.0)
    models.train(model, optimizer, [torch.tensor(-7)] * num_steps)
    return model, optimizer


@pytest.mark.linux
def test_extra_values_load_from_a_new_and_from_the_golden_checkpoint(tmp_path):
    gqt.save_checkpoint(tmp_path, *small_training(2), extra=[PLAIN, TENSORS])
    for folder in tmp_path, GOLDEN:
        plain, tensors = gqt.load_checkpoint(folder, *(loaded := small_training(0)))
        assert repr(plain) == repr(PLAIN)
        models.assert_same(tensors, TENSORS)
        torch.testing.assert_close(state_of(*loaded), state_of(*small_training(2)))


@pytest.mark.linux
@pytest.mark.parametrize(
    ("part", "make_part", "make_optimizer", "words"),
    [
        ("tags", lambda: gqt.KeyedEmbedding(4), ADAGRAD, r"tags.weight: expected a keyed table with rows \[3\]"),
        ("more", lambda: gqt.KeyedEmbedding(4), ADAGRAD, "more.weight: expected no such member"),
        ("head", lambda: nn.Linear(3, 2), ADAGRAD, r"head.weight: expected a tensor \[1, 3\], got a tensor \[2, 3\]"),
        ("norm", nn.Identity, ADAGRAD, "norm.weight: .* got no such entry"),
        ("more", nn.Identity, optim.SparseAdam, "with Adagrad, got .* with SparseAdam"),
        ("more", nn.Identity, lambda parameters: ADAGRAD([*parameters][::-1]), "state of the optimizers"),
    ],
)
def test_checkpoint_of_another_model_is_rejected_and_changes_nothing(part, make_part, make_optimizer, words, tmp_path):
    other = Model(1)
    setattr(other, part, make_part())
    gqt.save_checkpoint(tmp_path, other, make_optimizer(other.parameters()))
    with pytest.raises(gq.InvalidArgumentError, match=words):
        gqt.load_checkpoint(tmp_path, *(training := trained()))
    models.assert_same(state_of(*training), state_of(*trained()))


@pytest.mark.linux
def test_damage_to_any_file_is_rejected_and_changes_nothing(tmp_path, monkeypatch):
    monkeypatch.setattr(checkpoint, "SPLIT_BYTES", 12)  # Some tensors get files of their own.
    training = trained()
    for folder in tmp_path, tmp_path / "none":
        with pytest.raises(FileNotFoundError, match="no checkpoint found"):
            gqt.load_checkpoint(folder, *training)
    gqt.save_checkpoint(tmp_path, *trained(seed=1))
    for path in tmp_path.iterdir():
        content = path.read_bytes()
        path.write_bytes(content[:-1] + bytes([content[-1] ^ 1]))
        with pytest.raises(gq.InvalidArgumentError, match="damaged"):
            gqt.load_checkpoint(tmp_path, *training)
        path.write_bytes(content)
    models.train(*training, BATCHES[5:7])
    models.assert_same(state_of(*training), state_of(*trained(num_steps=7)))


@pytest.mark.linux
@pytest.mark.posix
@pytest.mark.filterwarnings("ignore:.*fork")
def test_full_disk_or_kill_at_any_file_leaves_the_old_checkpoint(tmp_path, monkeypatch):
    old = trained(seed=1)
    new = trained()
    gqt.save_checkpoint(tmp_path, *old)
    files = set(os.listdir(tmp_path))

    def save(num_written, fail):
        calls = iter([os.replace] * num_written)
        with monkeypatch.context() as patch:
            patch.setattr(os, "replace", lambda *paths: next(calls, fail)(*paths))
            gqt.save_checkpoint(tmp_path, *new)

    def fill_disk(*_):
        raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))

    for num_written in range(len(files)):
        if not (child := os.fork()):
            try:
                save(num_written, lambda *_: os.kill(os.getpid(), signal.SIGKILL))
            finally:
                os._exit(1)
        assert os.waitpid(child, 0)[1] == signal.SIGKILL
        gqt.load_checkpoint(tmp_path, *(loaded := trained(num_steps=0)))
        models.assert_same(state_of(*loaded), state_of(*old))
        with pytest.raises(OSError, match=f"No space.*earlier checkpoint is unchanged.*{tmp_path}"):
            save(num_written, fill_disk)
        assert set(os.listdir(tmp_path)) == files
    with pytest.raises(gq.InvalidArgumentError, match=r"extra\['data'\]: expected .* got a PosixPath"):
        gqt.save_checkpoint(tmp_path, *new, extra={"data": tmp_path})
    models.assert_same(state_of(*new), state_of(*trained()))


@pytest.fixture(scope="module")
def large():
    """A table with 64 MiB of rows, and its optimizer with 64 MiB of state."""
    table = gqt.KeyedEmbedding(1024)
    optimizer = optim.Adagrad(table.parameters())
    models.train(lambda ids: table(ids).sum(), optimizer, torch.arange(1 << 14).split(512))
    return table, optimizer


@pytest.mark.linux
@pytest.mark.parametrize("with_optimizer", [True, False])
def test_saving_and_loading_hold_one_file_at_a_time(large, with_optimizer, tmp_path, monkeypatch):
    monkeypatch.setattr(checkpoint, "_PART_BYTES", 8 << 20)
    for name in "export_rows", "export_state":  # These copy into memory that tracemalloc does not see.
        monkeypatch.delattr(f"gradquorum.tables.keyed.KeyedTable.{name}")
    table, optimizer = large
    tracemalloc.start()
    try:
        gqt.save_checkpoint(tmp_path, table, [optimizer] * with_optimizer)
        if with_optimizer:
            gqt.load_checkpoint(tmp_path, table, optimizer)
        assert 4 << 20 < tracemalloc.get_traced_memory()[1] < 12 << 20
    finally:
        tracemalloc.stop()


@pytest.mark.linux
def test_state_dict_hook_gets_a_copy_of_a_keyed_state_during_a_save(tmp_path):
    table = gqt.KeyedEmbedding(2)
    optimizer = optim.Adagrad(table.parameters())
    models.train(lambda ids: table(ids).sum(), optimizer, [torch.tensor([7, 5])])
    seen = []

    def hook(_, saved):
        seen.append(saved["state"][0]["ids"].tolist())
        saved["state"][0]["sum"].zero_()

    with optimizer.register_state_dict_post_hook(hook):
        gqt.save_checkpoint(tmp_path, table, optimizer)
    assert seen == [[5, 7]]
    assert optimizer.state_dict()["state"][0]["sum"].tolist() == [[1, 1], [1, 1]]


@pytest.mark.linux
@pytest.mark.parametrize("part", [0, 1])
def test_state_dict_suggests_save_checkpoint_when_out_of_memory(large, part, monkeypatch):
    def fail(*_):
        raise MemoryError("std::bad_alloc")

    for name, replacement in [
        ("torch.weights.keyed.module_table.available_bytes", lambda: 1 << 20),
        (f"tables.keyed.KeyedTable.{['export_rows', 'export_state'][part]}", fail),
    ]:
        with monkeypatch.context() as patch, pytest.raises(gq.ResourceExhaustedError, match="save_checkpoint"):
            patch.setattr(f"gradquorum.{name}", replacement)
            large[part].state_dict()


@pytest.mark.linux
def test_keyed_table_error_names_the_file_size_limit():
    with pytest.raises(gq.ResourceExhaustedError, match="ulimit -f unlimited"), limited_file_size(1 << 40):
        gqt.KeyedEmbedding(1)


@pytest.fixture
def no_collector():
    gc.disable()
    yield
    gc.enable()


@pytest.fixture
def small_pieces(monkeypatch):
    """Treat the tensors of small models as large ones."""
    monkeypatch.setattr(checkpoint, "SPLIT_BYTES", 12)
    monkeypatch.setattr(checkpoint, "_SPLIT_PART_BYTES", 40)


def train_table(table, optimizer, steps):
    batches = [torch.tensor([step, step % 3]) for step in steps]
    models.train(lambda ids: (table(ids) - 1).square().sum(), optimizer, batches)


@pytest.mark.parametrize("has_hook", [False, True])
def test_each_save_costs_one_full_update_and_resumes_bitwise_identically(has_hook, no_collector, tmp_path, monkeypatch):
    def run(table, optimizer, start):
        for first in range(start, 300, 100):
            slow_steps.clear()
            train_table(table, optimizer, range(first, first + 100))
            assert len(slow_steps) == 1
            gqt.save_checkpoint(tmp_path / str(first + 100), table, optimizer)
        return state_of(table, optimizer)

    def make():
        table = gqt.sparsify(nn.Embedding(1 << 16, 4))
        if has_hook:
            table.register_load_state_dict_post_hook(lambda *_: None)
        return table, optim.Adam(table.parameters(), lr=0.1)

    slow_steps = []
    step_all_rows = get_engine().step_adam
    monkeypatch.setattr(get_engine(), "step_adam", lambda *args: slow_steps.append(step_all_rows(*args)))
    expected = run(*(original := make()), 0)
    for resumed in make(), original:
        gqt.load_checkpoint(tmp_path / "100", *resumed)
        models.assert_same(run(*resumed, 100), expected)


class Lookahead(torch.optim.Optimizer):
    def __init__(self, optimizer):
        self.optimizer = optimizer
        self.count = 0
        self.fast = [one for one in self.param_groups[0]["params"] if one.numel()]
        self.slow = [one.detach().clone() for one in self.fast]

    @property
    def param_groups(self):
        return self.optimizer.param_groups

    def zero_grad(self):
        self.optimizer.zero_grad()

    @torch.no_grad()
    def step(self):
        self.optimizer.step()
        self.count += 1
        if self.count % 3 == 0:
            for fast, slow in zip(self.fast, self.slow, strict=True):
                fast.copy_(slow.lerp_(fast, 0.5))

    def state_dict(self):
        return {"inner": self.optimizer.state_dict(), "slow": self.slow, "count": self.count}

    def load_state_dict(self, state):
        self.optimizer.load_state_dict(state["inner"])
        self.slow = state["slow"]
        self.count = state["count"]


class Counting(optim.Adagrad):
    def step(self):
        super().step()
        for state in self.state.values():
            state["count"] = state.get("count", 0) + 1


def with_lookahead(parameters):
    return Lookahead(ADAGRAD(parameters))


@pytest.mark.linux
@pytest.mark.parametrize("loaded_at", [0, 7])
@pytest.mark.parametrize("make", [with_lookahead, Counting, lambda parameters: Lookahead(with_lookahead(parameters))])
def test_optimizer_wrappers_and_subclasses_restore_all_their_state(make, loaded_at, small_pieces, tmp_path):
    gqt.save_checkpoint(tmp_path, *trained(make))
    gqt.load_checkpoint(tmp_path, *(loaded := trained(make, loaded_at, seed=1)))
    models.train(*loaded, BATCHES[5:10])
    models.assert_same(state_of(*loaded), state_of(*trained(make, 10)))


@pytest.mark.linux
@pytest.mark.parametrize(("saver", "loader"), [(with_lookahead, ADAGRAD), (ADAGRAD, with_lookahead)])
def test_inner_optimizer_loads_if_only_one_side_has_the_wrapper(saver, loader, tmp_path):
    gqt.save_checkpoint(tmp_path, *trained(saver, 2))
    model, optimizer = trained(loader, 0)
    gqt.load_checkpoint(tmp_path, model, optimizer)
    models.assert_same(state_of(model, getattr(optimizer, "optimizer", optimizer)), state_of(*trained(num_steps=2)))


@pytest.mark.linux
@pytest.mark.parametrize(
    ("prepare", "make"),
    [
        (gqt.sparsify, optim.Adam),
        (gqt.sparsify, lambda parameters: Lookahead(optim.AdamW(parameters))),
        (nn.Module.bfloat16, torch.optim.RMSprop),
    ],
)
def test_any_large_table_is_saved_and_loaded_without_a_copy(prepare, make, no_collector, tmp_path, monkeypatch):
    monkeypatch.setattr(checkpoint, "_SPLIT_PART_BYTES", 4 << 20)
    table = prepare(nn.Embedding.from_pretrained(torch.zeros(140_000, 64), freeze=False))
    optimizer = make(table.parameters())
    train_table(table, optimizer, range(2))
    expected = table(torch.arange(5)).detach()
    for call in gqt.save_checkpoint, gqt.load_checkpoint:
        Path("/proc/self/clear_refs").write_text("5")  # This resets the peak.
        before = status_bytes("VmHWM")
        call(tmp_path, table, optimizer)
        assert status_bytes("VmHWM") - before < 16 << 20
        models.assert_same(table(torch.arange(5)), expected)
        train_table(table, optimizer, [4])


MORE = [b"\xff", 1j, torch.int8, torch.device("cpu"), torch.Size([2]), collections.deque([1], 3)]
MORE += [collections.defaultdict(list, a=[1])]


def tied_training(num_steps):
    table = nn.Embedding.from_pretrained(torch.arange(14.0).view(7, 2), freeze=False)
    table.head = nn.Linear(2, 7, bias=False)
    table.head.weight = table.weight
    optimizer = Lookahead(optim.Adam(table.parameters(), lr=0.5))
    train_table(table, optimizer, range(num_steps))
    return table, optimizer


def test_adam_table_loads_and_serves_from_a_new_and_the_golden_format_3_checkpoint(tmp_path):
    gqt.save_checkpoint(tmp_path, *(saved := tied_training(4)), extra=MORE)
    for folder in tmp_path, GOLDEN_SPLIT:
        extra = gqt.load_checkpoint(folder, *(loaded := tied_training(0)))
        assert repr(extra) == repr(MORE)
        torch.testing.assert_close(state_of(*loaded), state_of(*saved))
        models.assert_same(gq.load_tables(folder).export("weight"), loaded[0].weight.detach().numpy())


def test_extra_accepts_pytorchs_version_and_large_values(small_pieces, tmp_path):
    gqt.save_checkpoint(tmp_path, nn.ReLU(), extra=[torch.__version__, TENSORS])
    version, tensors = gqt.load_checkpoint(tmp_path, nn.ReLU())
    assert version == str(torch.__version__)
    models.assert_same(tensors, TENSORS)


def test_weight_in_extra_is_not_changed_by_resumed_training(small_pieces, tmp_path):
    table, optimizer = tied_training(1)
    gqt.save_checkpoint(tmp_path, table, extra=table.state_dict())
    best = gqt.load_checkpoint(tmp_path, table)
    train_table(table, optimizer, [1])
    models.assert_same(best, tied_training(1)[0].state_dict())


def test_tensor_repeated_in_extra_loads_as_separate_copies(small_pieces, tmp_path):
    table, _ = tied_training(0)
    values = [one := torch.ones(100), one, {"view": one.view(100)}, table.weight, table.weight]
    gqt.save_checkpoint(tmp_path, table, extra=values)
    extra = gqt.load_checkpoint(tmp_path, table)
    extra[0].zero_()
    extra[3].zero_()
    models.assert_same([extra[1], extra[2]["view"], extra[4]], [one, one, table.weight.detach()])


def test_tensor_shared_between_states_loads_as_separate_copies(small_pieces, tmp_path):
    def make():
        model = nn.ModuleList([nn.Embedding(50, 2), nn.Embedding(50, 2), Vocabulary(1), Vocabulary(1)])
        return model, torch.optim.SGD(model.parameters(), momentum=0.5)

    model, optimizer = make()
    model[2].words = model[3].words = model[0].weight.detach()
    shared = torch.ones(50, 2)
    optimizer.state.update({one: {"momentum_buffer": shared} for one in model.parameters()})
    gqt.save_checkpoint(tmp_path, model, optimizer)
    model, optimizer = make()
    gqt.load_checkpoint(tmp_path, model, optimizer)
    buffers = [state["momentum_buffer"] for state in optimizer.state.values()]
    assert len({one.data_ptr() for one in (model[0].weight, model[2].words, model[3].words, *buffers)}) == 5
    models.assert_same([model[3].words, *buffers], [model[0].weight.detach(), shared, shared])


def test_tied_weights_and_a_wrappers_inner_state_are_read_once(small_pieces, tmp_path, monkeypatch):
    def read_split(folder, saved):
        reads[saved.parts[0].file] += 1
        return original(folder, saved)

    reads, original = collections.Counter(), checkpoint.read_split
    monkeypatch.setattr(checkpoint, "SPLIT_BYTES", 56)
    table, optimizer = tied_training(2)
    gqt.save_checkpoint(tmp_path, table, optimizer)
    monkeypatch.setattr(checkpoint, "read_split", read_split)
    gqt.load_checkpoint(tmp_path, *tied_training(0))
    assert list(reads.values()) == [2] * 4  # The weight, its slow copy and two moments are verified, and then read.


class Scheduled(Lookahead):
    def __init__(self, optimizer, schedule):
        super().__init__(optimizer)
        self.schedule = schedule

    def state_dict(self):
        if isinstance(self.schedule, Exception):
            raise self.schedule
        return super().state_dict() | {"schedule": self.schedule}

    def load_state_dict(self, state):
        super().load_state_dict(state)
        self.schedule = state["schedule"]


def with_schedule(schedule):
    return lambda parameters: Scheduled(ADAGRAD(parameters), schedule)


@pytest.mark.linux
def test_range_in_a_wrappers_state_is_restored(tmp_path, caplog):
    gqt.save_checkpoint(tmp_path, *trained(with_schedule(range(9, 1, -2))))
    model, optimizer = trained(with_schedule(None), 0)
    gqt.load_checkpoint(tmp_path, model, optimizer)
    assert (optimizer.schedule, optimizer.count, caplog.messages) == (range(9, 1, -2), 5, [])


@pytest.mark.linux
@pytest.mark.parametrize(
    ("schedule", "cause"),
    [
        ([object()], "state_dict()['schedule'][0]: expected"),
        ({len: 1}, "got a builtin_function_or_method"),
        (NotImplementedError("no state"), "no state"),
    ],
)
def test_unsavable_wrapper_state_raises_and_its_inner_optimizer_can_be_saved(schedule, cause, tmp_path):
    model, optimizer = trained(with_schedule(schedule), 2)
    gqt.save_checkpoint(tmp_path, model, optimizer.optimizer)
    models.train(model, optimizer, BATCHES[2:3])
    with pytest.raises(gq.InvalidArgumentError, match=r"Scheduled cannot be saved.*Nothing was saved") as caught:
        gqt.save_checkpoint(tmp_path, model, optimizer)
    assert cause in str(caught.value)
    model, optimizer = trained(with_schedule(schedule), 0)
    gqt.load_checkpoint(tmp_path, model, optimizer)
    assert optimizer.schedule is schedule
    models.assert_same(state_of(model, optimizer.optimizer), state_of(*trained(num_steps=2)))


@pytest.mark.linux
def test_wrapper_without_a_state_dict_before_its_first_step_is_loaded(tmp_path):
    gqt.save_checkpoint(tmp_path, *trained(with_schedule(3)))
    model, optimizer = trained(with_schedule(AttributeError()), 0)
    gqt.load_checkpoint(tmp_path, model, optimizer)
    assert (optimizer.schedule, optimizer.count) == (3, 5)


def refuse(*_):
    raise LookupError("refused")


@pytest.mark.filterwarnings("ignore:(?s).*(deprecated|reduce_range)")
def test_quantization_observers_are_resized_on_load(tmp_path):
    def make():
        model = nn.Sequential(nn.Linear(3, 4))
        model.qconfig = torch.ao.quantization.get_default_qat_qconfig()
        return torch.ao.quantization.prepare_qat(model)

    gqt.save_checkpoint(tmp_path, model := make())
    model(torch.randn(5, 3))
    gqt.save_checkpoint(tmp_path, model)
    before = copy.deepcopy((loaded := make()).state_dict())
    with loaded.register_load_state_dict_post_hook(refuse), pytest.raises(LookupError, match="refused"):
        gqt.load_checkpoint(tmp_path, loaded)
    models.assert_same(loaded.state_dict(), before)
    gqt.load_checkpoint(tmp_path, loaded)
    models.assert_same(loaded.state_dict(), model.state_dict())


class Vocabulary(nn.Module):
    def __init__(self, size):
        super().__init__()
        self.words = torch.arange(size)

    def get_extra_state(self):
        return self.words

    def set_extra_state(self, state):
        self.words = state


@pytest.mark.linux
@pytest.mark.parametrize("make", [optim.SparseAdam, with_lookahead])
@pytest.mark.parametrize("culprit", ["set_extra_state", "module's hook", "optimizer's hook"])
def test_load_changes_nothing_if_user_code_raises(culprit, make, small_pieces, tmp_path):
    def with_words(num_steps, seed=0):
        model, optimizer = trained(make, num_steps, seed)
        model.first = Vocabulary(3 + seed)
        model.second = Vocabulary(1)
        return model, optimizer

    gqt.save_checkpoint(tmp_path, *with_words(9, seed=1))
    model, optimizer = with_words(5)
    if culprit == "set_extra_state":
        model.second.set_extra_state = refuse
    elif culprit == "module's hook":
        model.register_load_state_dict_post_hook(refuse)
    else:
        getattr(optimizer, "optimizer", optimizer).register_load_state_dict_post_hook(refuse)
    with pytest.raises(LookupError, match="refused"):
        gqt.load_checkpoint(tmp_path, model, optimizer)
    models.train(model, optimizer, BATCHES[5:7])
    models.assert_same(state_of(model, optimizer), state_of(*with_words(7)))


@pytest.mark.linux
def test_hook_runs_once_and_sees_the_loaded_tables_even_without_a_backup(tmp_path, monkeypatch):
    def look(model, keys):
        assert keys == ([], [])
        seen.append([model.fixed.weight.clone(), model.user(models.IDS)])

    seen = []
    gqt.save_checkpoint(tmp_path, saved := trained()[0])
    look(saved, ([], []))
    (model := Model(1)).register_load_state_dict_post_hook(look)
    monkeypatch.setattr(tempfile, "tempdir", str(tmp_path / "none"))
    gqt.load_checkpoint(tmp_path, model)
    models.assert_same(seen[1:], seen[:1])


def test_error_of_a_hook_says_that_the_model_is_partially_loaded_if_there_is_no_backup(tmp_path, monkeypatch):
    gqt.save_checkpoint(tmp_path, model := torch.nn.Linear(1, 1))
    model.register_load_state_dict_post_hook(lambda *_: 1 / 0)
    with pytest.raises(ZeroDivisionError) as caught:
        gqt.load_checkpoint(tmp_path, model)
    assert not hasattr(caught.value, "__notes__")
    monkeypatch.setattr(tempfile, "tempdir", str(tmp_path / "none"))
    with pytest.raises(ZeroDivisionError, match=r"partially loaded.*could not be backed up to disk"):
        gqt.load_checkpoint(tmp_path, model)


def test_hook_may_rename_and_skip_entries_but_another_model_is_still_rejected(small_pieces, tmp_path):
    def convert(model, state, *_):
        state["new.weight"] = state.pop("old.weight")
        state["kept.weight"] = model.kept.weight

    def make(**sizes):
        return nn.ModuleDict({name: nn.Embedding(size, 2) for name, size in sizes.items()})

    (model := make(new=7, kept=7)).register_load_state_dict_pre_hook(convert)
    before = copy.deepcopy(model.state_dict())
    for other in make(old=8, kept=7), make(old=7, kept=7, more=1):
        gqt.save_checkpoint(tmp_path, other)
        with pytest.raises(gq.InvalidArgumentError, match="a different model"):
            gqt.load_checkpoint(tmp_path, model)
        models.assert_same(model.state_dict(), before)
    gqt.save_checkpoint(tmp_path, saved := make(old=7, kept=7))
    gqt.load_checkpoint(tmp_path, model)
    models.assert_same(model.state_dict(), before | {"new.weight": saved.old.weight})


def train_in(pool, optimizer, batches):
    for _ in pool.backward(lambda model, ids: model(ids), batches):
        optimizer.step()


@pytest.mark.linux
def test_local_pool_continues_from_a_checkpoint_loaded_in_the_loop(tmp_path):
    model, optimizer = trained()
    with gqt.WorkerPool(model, 0, batches_per_step=1) as pool:
        for step in pool.backward(lambda model, ids: model(ids), BATCHES[5:10] + BATCHES[6:]):
            optimizer.step()
            if step.number == 0:
                gqt.save_checkpoint(tmp_path, model, optimizer)
            if step.number == 4:
                gqt.load_checkpoint(tmp_path, model, optimizer)
    models.assert_same(state_of(model, optimizer), state_of(*trained(num_steps=len(BATCHES))))


def on_ray(model, optimizer, num_shards, num_workers=0):
    return gqt.WorkerPool(model, num_workers, batches_per_step=1, target=Target(num_shards), optimizer=optimizer)


@pytest.mark.ray
@pytest.mark.parametrize("make", [optim.SparseAdam, pytest.param(ADAGRAD, marks=pytest.mark.soak)])
def test_checkpoint_moves_between_one_process_and_any_number_of_shards(ray_pool, make, tmp_path):
    gqt.save_checkpoint(tmp_path, *trained(make), extra=5)
    for num_shards, device in (2, "meta"), (1, None):
        model, optimizer = trained(make, 0, seed=1, device=device)
        with ray_pool.used(), on_ray(model, optimizer, num_shards) as pool:
            if not device:
                train_in(pool, optimizer, BATCHES[:1])
            done = gqt.load_checkpoint(tmp_path, model, optimizer)
            train_in(pool, optimizer, BATCHES[done : done + 3])
            with model.register_load_state_dict_post_hook(refuse), pytest.raises(LookupError, match="refused"):
                gqt.load_checkpoint(tmp_path, model, optimizer)
            with pool.gathered(meta=False):
                model.load_state_dict(model.state_dict())
            gqt.save_checkpoint(tmp_path, model, optimizer, extra=done + 3)
            torch.testing.assert_close(gqt.freeze(model)(BATCHES[0]), model.eval()(BATCHES[0]))
            with pool.gathered():
                models.assert_same(state_of(model, optimizer), state_of(*trained(make, done + 3)))
            with pytest.raises(gq.InvalidArgumentError, match="whole model"):
                gqt.save_checkpoint(tmp_path, model.user)
        if device:
            with pytest.raises(gq.InvalidArgumentError, match="on the meta device"):
                gqt.save_checkpoint(tmp_path, copy.deepcopy(model))
    gqt.load_checkpoint(tmp_path, *(loaded := trained(make, 0, seed=2)))
    models.assert_same(state_of(*loaded), state_of(*trained(make, 11)))


@pytest.mark.long
@pytest.mark.ray
def test_meta_table_trains_saves_and_resumes_without_growing_the_chiefs_memory(ray_cluster, tmp_path):
    batches = torch.arange(1 << 14).split(256)
    table_bytes = 3 * 4 * 1024 << 14

    def run(batches, num_shards, num_workers=0):
        table = gqt.KeyedEmbedding(1024, device="meta")
        optimizer = optim.SparseAdam(table.parameters())
        with on_ray(table, optimizer, num_shards, num_workers) as pool:
            with contextlib.suppress(FileNotFoundError):
                gqt.load_checkpoint(tmp_path, table, optimizer)
            for _ in pool.backward(lambda table, ids: table(ids).sum(), batches):
                optimizer.step()
            gqt.save_checkpoint(tmp_path, table, optimizer)
            return len(table)

    run(batches[:4], 2)
    Path("/proc/self/clear_refs").write_text("5")  # This resets the peak.
    before = status_bytes("VmHWM")
    # An in-process worker would add every page of Ray's object store that its batches touched to our peak.
    run(batches[4:-1], 2, num_workers=1)
    assert run(batches[-1:], 1) == 1 << 14
    assert sum(path.stat().st_size for path in tmp_path.iterdir()) > table_bytes
    assert status_bytes("VmHWM") - before < table_bytes / 6
