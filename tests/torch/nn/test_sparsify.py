"""`sparsify`: what it changes, when it defers updates, how exact they are, and how PyTorch's tools behave."""

import copy
import functools
import gc
import io
import itertools
import logging
import math
import pickle
import sys
import threading
import tracemalloc
import weakref

import pytest

import gradquorum as gq
from tests.interpreters import run_python
from tests.support import are_signals_held

torch = pytest.importorskip("torch")
torchscript = pytest.importorskip("tests.torch.torchscript")
is_deferring = pytest.importorskip("tests.torch.weights.programs").is_deferring
_compat = pytest.importorskip("gradquorum.torch._compat")
nn, gqt = torch.nn, gq.torch
clear_type_cache = sys._clear_internal_caches if sys.version_info >= (3, 13) else sys._clear_type_cache

sparsify = functools.partial(gqt.sparsify, min_numel=1)  # Small tables keep the tests fast.
IDS = torch.arange(6)


class Model(nn.Module):
    def __init__(self, **options):
        super().__init__()
        torch.manual_seed(0)
        self.table, self.bag = nn.Embedding(9000, 4, **options), nn.EmbeddingBag(9000, 4, **options)
        self.head = nn.Linear(4, 1)
        self.double()

    def forward(self, ids):
        return self.head(self.table(ids).sin() + self.bag(ids[:, None]))


_optimizers = weakref.WeakKeyDictionary()
"""Updates stay deferred only while the optimizer is alive, so this keeps each model's latest optimizer alive."""


def train(model, optimizer, num_steps=4, after_step=lambda: None):
    _optimizers[model] = optimizer
    for _ in range(num_steps):
        optimizer.zero_grad()
        model(torch.randint(50, (6,))).square().sum().backward()
        optimizer.step()
        after_step()


def trained(is_ours=True, **options):
    model = sparsify(Model()) if is_ours else Model()
    optimizer = (gqt.optim if is_ours else torch.optim).Adam(model.parameters(), **{"lr": 0.1, **options})
    train(model, optimizer)
    return model, optimizer


def test_weight_stays_the_same_object_with_its_gradient_hooks_and_attributes():
    model, calls = Model(), []
    weight = model.table.weight
    loss = model(IDS).sum()
    loss.backward()
    grad, weight.note = weight.grad, "mine"
    handle = weight.register_hook(lambda grad: calls.append(grad.layout))
    weight.register_post_accumulate_grad_hook(lambda one: calls.append(one is weight))
    assert sparsify(sparsify(model)).table.weight is weight
    assert type(weight) is not nn.Parameter and isinstance(weight, nn.Parameter)
    assert weight.grad is grad and weight.note == "mine" and type(model.head.weight) is nn.Parameter
    model(IDS).sum().backward()
    handle.remove()
    model(IDS).sum().backward()
    assert calls == [torch.strided, True, True]


@pytest.mark.linux
def test_unsupported_tables_are_unchanged_and_bad_arguments_are_rejected(caplog):
    tables = nn.Sequential(
        nn.Embedding(5, 2), nn.Embedding(9000, 4).half(), nn.Embedding(9000, 4, device="meta"), gqt.KeyedEmbedding(2)
    )
    kinds = [type(one) for one in tables.parameters()]
    assert [type(one) for one in sparsify(tables, min_numel=11).parameters()] == kinds
    sparsify(nn.Linear(1, 1))
    assert "no nn.Embedding" in caplog.text
    with pytest.raises(gq.InvalidArgumentError, match="model: expected"):
        sparsify(tables.parameters())
    with pytest.raises(gq.InvalidArgumentError, match="defer: expected"):
        sparsify(tables, defer="no")


@pytest.mark.parametrize(("options", "threshold"), [({}, 262_144), ({"min_numel": 100}, 100)])
def test_only_tables_with_at_least_min_numel_elements_change(options, threshold):
    below, at = gqt.sparsify(nn.Sequential(nn.Embedding(threshold - 1, 1), nn.Embedding(threshold, 1)), **options)
    assert type(below.weight) is nn.Parameter and type(at.weight) is not nn.Parameter
    assert type(gqt.sparsify(at, min_numel=threshold + 1).weight) is not nn.Parameter


@pytest.mark.parametrize(
    ("min_numel", "error"),
    [(0, gq.InvalidArgumentError), ([1], gq.InvalidArgumentError), (1.5, TypeError), (True, TypeError)],
)
def test_invalid_min_numel_is_rejected_and_nothing_changes(min_numel, error):
    table = nn.Embedding(1 << 18, 1)
    with pytest.raises(error, match="min_numel"):
        gqt.sparsify(table, min_numel=min_numel)
    assert type(table.weight) is nn.Parameter


def test_table_with_sparse_gradients_keeps_them_and_defers_its_updates():
    model = sparsify(Model(sparse=True))
    train(model, gqt.optim.Adam(model.parameters(), 0.1))
    assert model.table.weight.grad.is_sparse and model.bag.weight.grad.is_sparse and is_deferring(model.bag.weight)
    torch.testing.assert_close(model.state_dict(), trained(False)[0].state_dict())


@pytest.mark.parametrize(
    ("name", "options", "stays_rows"),
    [
        ("SGD", {}, True),
        ("Adagrad", {}, True),
        ("Adagrad", {"eps": 0}, False),
        ("RowWiseAdagrad", {}, True),
        ("RowWiseAdagrad", {"weight_decay": 0.1}, False),
        ("SparseAdam", {}, False),
    ],
)
def test_row_optimizers_skip_rows_only_if_the_result_is_unchanged(name, options, stays_rows):
    states = []
    for change in copy.copy, sparsify:
        model = change(Model())
        train(model, getattr(gqt.optim, name)(model.parameters(), 0.01, **options))
        states.append(model.state_dict())
    torch.testing.assert_close(*states, equal_nan=True)
    assert (model.table.weight.grad.content.dense is None) == stays_rows


@pytest.mark.parametrize(
    ("cycles", "options"),
    [
        (True, {"weight_decay": 0.1}),
        pytest.param(False, {"weight_decay": 0}, marks=pytest.mark.soak),
        pytest.param(False, {"betas": (0.9, 0.99), "eps": 1e-5}, marks=pytest.mark.soak),
    ],
)
def test_error_stays_small_over_3000_steps_with_gradients_from_1_to_1e_minus_10(monkeypatch, cycles, options):
    monkeypatch.setattr("gradquorum.torch.kernels.interface._MIN_STEPS", 1024)  # Act like a large table.
    longest = []

    def moves(optim, dtype):
        torch.manual_seed(0)
        first = (torch.randn(300, 11) / 8).to(dtype)
        table = nn.Embedding.from_pretrained(first.clone(), freeze=False)
        optimizer = optim.AdamW((sparsify(table) if optim is gqt.optim else table).parameters(), **options)
        schedule = cycles and torch.optim.lr_scheduler.OneCycleLR(optimizer, 0.01, 3001)
        gradients = (torch.randn(3000, 4, 11) * 0.1 ** torch.arange(11)).to(dtype)
        for ids, gradient in zip((300 ** torch.rand(3000, 4)).long(), gradients, strict=True):
            table.zero_grad()
            table(ids).backward(gradient)
            optimizer.step()
            if schedule:
                schedule.step()
            if optim is gqt.optim and is_deferring(table.weight):
                longest.append(table.weight.deferred.table.num_steps)
        return (table.weight.detach() - first).double()

    right = moves(torch.optim, torch.float64)
    ours64, ours32, theirs32 = (
        float((moves(*way) - right).abs().max() / right.abs().max())
        for way in [(gqt.optim, torch.float64), (gqt.optim, torch.float32), (torch.optim, torch.float32)]
    )
    print(f"error / largest move: {ours64=:.1e} {ours32=:.1e} {theirs32=:.1e}; longest wait {max(longest)}")
    assert len(longest) == 2 * 2999 and max(longest) > 50
    assert ours64 < 1e-9
    assert ours32 <= 2 * theirs32


@pytest.mark.parametrize("number", [1.0, 1e200, math.inf, math.nan])
@pytest.mark.parametrize(
    "options",
    [{}, {"eps": 0}, {"lr": 0.0}, {"betas": (0.0, 0.999)}, {"betas": (0.9, 0.0), "eps": 0.1}, {"lr": math.inf}],
    ids=str,
)
def test_extreme_values_match_pytorch(options, number):
    results = []
    for is_ours in True, False:
        model, optimizer = trained(is_ours, **options)
        optimizer.zero_grad()
        (model.table(IDS + 100).sum() * number).backward()
        optimizer.step()
        train(model, optimizer)
        results.append((model.table(IDS + 100), model.state_dict(), optimizer.state_dict()["state"]))
    torch.testing.assert_close(*results, equal_nan=True)


@pytest.mark.parametrize(
    "call",
    [
        lambda model: model.table(torch.tensor([0, 9000])),
        lambda model: model.table(torch.tensor([-1])),
        lambda model: model.table(torch.tensor([1.0])),
        lambda model: model.table.weight[torch.tensor([-9001])],
        lambda model: model.table.weight.index_select(0, torch.tensor([2**62])),
        lambda model: model.bag(torch.tensor([[9000]])),
        lambda model: model.bag(IDS),
        lambda model: model.bag(IDS, torch.tensor([1])),
    ],
)
def test_bad_lookup_raises_as_in_pytorch(call):
    errors = []
    for is_ours in True, False:
        with pytest.raises((IndexError, RuntimeError, ValueError)) as error:
            call(trained(is_ours)[0])
        errors.append(repr(error.value))
    assert errors[0] == errors[1]


def test_state_of_the_wrong_shape_is_rejected_and_nothing_changes():
    model, optimizer = trained()
    optimizer.state[model.bag.weight]["exp_avg"] = torch.zeros(5, 4)
    with pytest.raises(gq.InvalidArgumentError, match=r"shape \[9000, 4\].*got \[5, 4\]"):
        optimizer.step()
    torch.testing.assert_close(model.state_dict(), trained()[0].state_dict(), rtol=0, atol=0)


@pytest.mark.parametrize("num_steps", [1, 3], ids=["as deferring begins", "while it lasts"])
def test_step_is_atomic_under_ctrl_c_at_any_line(num_steps):
    def run(interrupted_line):
        torch.manual_seed(0)
        table, lines = sparsify(nn.Embedding(50, 2).double()), itertools.count()
        optimizer = gqt.optim.AdamW(table.parameters(), 0.1)
        train(table, optimizer, num_steps)

        def trace(frame, event, argument):
            if event == "line" and not are_signals_held() and next(lines) == interrupted_line:
                raise KeyboardInterrupt
            return (
                trace
                if frame.f_code.co_filename.endswith(("steps/adam.py", "sparsified.py", "moments.py", "deferred.py"))
                else None
            )

        try:
            sys.settrace(trace)
            optimizer.step()
            table.weight.sum()
        except KeyboardInterrupt:
            pass
        finally:
            sys.settrace(None)
        return torch.cat([table(torch.arange(50)), table.weight, optimizer.state[table.weight]["exp_avg"]]), next(lines)

    (before, _), (after, num_lines) = run(0), run(None)
    assert num_lines > 50 and not torch.allclose(before, after)
    for line in range(num_lines):
        # Unlike a signal, a trace function can raise just before a `with` block exits. These guards restore the state.
        with torch._C._EnableTorchFunction(), torch._C._PreserveDispatchKeyGuard():
            got, _ = run(line)
        assert torch.equal(got, before) or torch.equal(got, after), line


def test_training_lookups_and_concurrent_reads_keep_results_bitwise_identical():
    model, optimizer = trained()
    train(model, optimizer, after_step=lambda: model(torch.arange(9000)))
    expected, results = model.table(IDS), []
    assert is_deferring(model.table.weight)
    reads = [lambda: model.table(IDS), lambda: model.table.weight.clone()[IDS]] * 3
    threads = [threading.Thread(target=lambda read=read: results.extend(read() for _ in range(20))) for read in reads]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join(60)
    assert len(results) == 120 and all(torch.equal(one, expected) for one in results)
    other, optimizer = trained()
    train(other, optimizer)
    torch.testing.assert_close(model.state_dict(), other.state_dict(), rtol=0, atol=0)


@pytest.mark.parametrize("form", ["states", "whole"])
def test_resumed_run_defers_updates_again_and_is_bitwise_identical(form):
    model, optimizer = trained()
    file = io.BytesIO()
    torch.save((model, optimizer) if form == "whole" else (model.state_dict(), optimizer.state_dict()), file)
    resumed = checkpoint = torch.load(io.BytesIO(file.getvalue()), weights_only=form == "states")
    if form == "states":
        resumed = trained()
        for one, state in zip(resumed, checkpoint, strict=True):
            one.load_state_dict(state)
    for one, its_optimizer in (model, optimizer), resumed:
        torch.manual_seed(1)
        train(sparsify(one), its_optimizer, 20)
        assert is_deferring(one.table.weight)
    torch.testing.assert_close(resumed[0].state_dict(), model.state_dict(), rtol=0, atol=0)
    assert b"gradquorum" not in pickle.dumps(model.table)


def test_backlog_uses_at_most_8_bytes_per_row_and_memory_does_not_grow():
    model, optimizer = trained()
    tracemalloc.start()
    try:
        sizes = []
        for _ in range(2):
            train(model, optimizer, 150)
            gc.collect()  # This also empties the interpreter's tuple free lists.
            clear_type_cache()  # The cache holds thousands of attribute names that PyTorch has looked up.
            sizes.append(tracemalloc.get_traced_memory()[0])
    finally:
        tracemalloc.stop()
    assert sizes[1] - sizes[0] < 10_000
    assert sum(array.nbytes for array in model.table.weight.deferred.table.backlog) <= 8 * 9000
    assert model.table.weight.grad.content.dense is None


@pytest.mark.parametrize(
    ("options", "use", "reason"),
    [
        ({}, lambda weight: weight.shape, None),
        ({}, lambda weight: weight.data.clamp_(-1, 1).shape, f"used by clamp_ at {__file__}:"),
        ({}, lambda weight: weight.data, "holds its memory"),
        ({"weight_decay": 0.1}, id, "AdamW"),
        ({"amsgrad": True}, id, "PyTorch's own Adam"),
    ],
)
def test_log_says_once_why_a_table_is_slow(caplog, options, use, reason):
    caplog.set_level(logging.INFO, "gradquorum")
    (model, optimizer), kept = trained(**options), []
    model.state_dict()  # An occasional save must not be logged.
    train(model, optimizer, 30, lambda: kept.append(use(model.table.weight)))
    said = [message for message in caplog.messages if message.startswith("table.weight")]
    assert [reason in message for message in said] == ([True] if reason else [])


def test_log_names_the_line_or_option_that_makes_a_gradient_dense(caplog):
    caplog.set_level(logging.INFO, "gradquorum")
    model, optimizer = trained()
    model.bag.scale_grad_by_freq = True
    model.table.weight.register_post_accumulate_grad_hook(lambda weight: weight.grad.numpy().fill(1))
    train(model, optimizer, 10)
    assert f"all of its gradient is used at {__file__}:" in caplog.text
    assert f"used by scale_grad_by_freq at {__file__}:" in caplog.text


def test_pytorch_optimizer_logs_one_warning_per_sparsified_table(caplog):
    model, _ = trained(amsgrad=True)
    assert not caplog.messages
    train(model, torch.optim.AdamW(model.parameters()))
    assert [message.partition(":")[0] for message in caplog.messages] == ["table.weight", "bag.weight"]
    assert "use gradquorum.torch.optim.AdamW" in caplog.text


@pytest.mark.parametrize("sparse", [False, True])
def test_log_says_once_that_a_large_table_is_not_sparsified(caplog, sparse):
    caplog.set_level(logging.INFO, "gradquorum")
    model = sparsify(nn.Sequential(nn.Embedding(1 << 18, 4, sparse=sparse), nn.Linear(4, 1 << 18)))
    model.load_state_dict(copy.deepcopy(model.state_dict()), assign=True)
    train(model, gqt.optim.Adam(model.parameters()), 2)
    (message,) = caplog.messages
    assert "262144 x 4" in message and "not sparsified" in message


def test_autograd_rejects_the_same_in_place_writes_as_in_pytorch():
    table = trained()[0].table
    with pytest.raises(RuntimeError, match="leaf Variable"):
        table.weight[IDS] = 0
    table.max_norm = 0.1
    for write in lambda: table(IDS), torch.no_grad()(lambda: table.weight.__setitem__(0, 1)):
        loss = table.weight.square().sum()
        write()
        with pytest.raises(RuntimeError, match="modified by an inplace operation"):
            loss.backward()


@pytest.mark.parametrize("name", ["SGD", "Adagrad", "AdamW"])
def test_fused_optimizer_under_a_grad_scaler_updates_only_the_touched_rows(name):
    """The strided parameter falls back to PyTorch, which must not unscale its gradient again."""
    results = []
    for is_ours in False, True:
        torch.manual_seed(0)
        table, strided = nn.Embedding(100, 4), nn.Parameter(torch.ones(3, 2).T)
        parameters = [*(sparsify(table) if is_ours else table).parameters(), strided]
        optimizer = getattr(gqt.optim if is_ours else torch.optim, name)(parameters, lr=0.1, fused=True)
        scaler = torch.amp.GradScaler("cpu")
        gqt.explain(clear=True)
        for factor in 1.0, math.inf, 2.0, 1.0:
            optimizer.zero_grad()
            scaler.scale((table(torch.tensor([7, 1])).sum() + strided.sum()) * factor).backward()
            scaler.step(optimizer)
            scaler.update()
        results.append([table.weight.grad.norm(), *parameters])
    assert gqt.explain().tables[0].num_quick_steps >= 2
    torch.testing.assert_close(*results)


def test_fused_adam_unscales_shared_sparse_gradients_once_and_half_precision_without_underflow():
    results = []
    for is_ours in False, True:
        torch.manual_seed(0)
        tables = nn.ModuleList(nn.Embedding(9, 4, sparse=is_ours) for _ in range(2))
        half = nn.Parameter(torch.zeros(4, dtype=torch.float16))
        optimizer = (gqt.optim if is_ours else torch.optim).Adam([*tables.parameters(), half], eps=1e-6, fused=True)
        scaler, ids = torch.amp.GradScaler("cpu"), torch.tensor([7, 1])
        scaler.scale((tables[0](ids) + tables[1](ids)).square().sum() + 1e-8 * half.float().sum()).backward()
        for table in tables if is_ours else ():  # As on autograd's path for a gradient that it need not copy.
            grad = tables[0].weight.grad
            table.weight.grad = torch.sparse_coo_tensor(
                grad._indices(), grad._values(), grad.shape, check_invariants=False
            )
        scaler.step(optimizer)
        results.append([half.float() * 1e4, *(optimizer.state[one]["exp_avg"] for one in tables.parameters())])
    assert results[0][0].count_nonzero() == 4
    torch.testing.assert_close(*results)


@pytest.mark.parametrize("name", ["SGD", "Adagrad"])
def test_fused_optimizer_rejects_a_sparse_gradient_as_in_pytorch(name):
    table = nn.Embedding(100, 4, sparse=True)
    optimizer = getattr(gqt.optim, name)(table.parameters(), fused=True)
    table(torch.tensor([7, 1])).sum().backward()
    with pytest.raises(RuntimeError, match="sparse"):
        optimizer.step()


@pytest.mark.parametrize(("shape", "capacity"), [((100, 4), 16), ((100_000, 8), 316), ((100_000, 128), 1024)])
def test_backlog_is_shorter_where_a_flush_is_cheap(shape, capacity):
    table = sparsify(nn.Embedding(*shape))
    optimizer = gqt.optim.Adam(table.parameters())
    for _ in range(2):
        table(torch.tensor([7])).sum().backward()
        optimizer.step()
        optimizer.zero_grad()
    assert len(table.weight.deferred.table.backlog.plans) == capacity


def test_self_check_does_not_start_autograds_engine(monkeypatch):
    """On a machine with a GPU, the engine starts threads, and then refuses to run in a forked child."""
    from gradquorum.torch.weights.sparsified.self_check import find_fault

    monkeypatch.setattr(torch.autograd, _compat.RUN_BACKWARD, None)
    assert find_fault() is None


@pytest.mark.parametrize("fused", [False, True])
def test_grad_scaler_unscales_and_skips_an_overflow(fused):
    states = []
    for is_ours in False, True:
        (model, optimizer), scaler = trained(is_ours, fused=fused), torch.amp.GradScaler("cpu")
        assert not is_ours or is_deferring(model.table.weight)
        for factor in 1.0, math.inf, 2.0:
            optimizer.zero_grad()
            scaler.scale(model(IDS).sum() * factor).backward()
            scaler.step(optimizer)
            scaler.update()
        assert not is_ours or is_deferring(model.table.weight)
        states.append(model.state_dict())
    torch.testing.assert_close(*states)


@pytest.fixture
def process_group(monkeypatch):
    """Start a process group of one rank. Its store and the name of the loopback interface need Linux."""
    monkeypatch.setenv("GLOO_SOCKET_IFNAME", "lo")
    torch.distributed.init_process_group("gloo", store=torch.distributed.HashStore(), rank=0, world_size=1)
    yield
    torch.distributed.destroy_process_group()


DDP_WRAPPERS = {
    "DistributedDataParallel": nn.parallel.DistributedDataParallel,
    "bucket views": lambda model: nn.parallel.DistributedDataParallel(model, gradient_as_bucket_view=True),
}
TOOLS = {
    "compile": lambda model: torch.compile(model, backend="aot_eager"),
    "inductor": pytest.param(torch.compile, marks=pytest.mark.soak),
    "export": lambda model: torch.export.export(model, (IDS,), strict=False).module(),
    "script": torchscript.script,
    "trace": lambda model: torchscript.trace(model, IDS),
    "fx": torch.fx.symbolic_trace,
    **{name: pytest.param(wrap, marks=pytest.mark.linux) for name, wrap in DDP_WRAPPERS.items()},
}


@pytest.mark.filterwarnings("ignore::DeprecationWarning", "ignore::FutureWarning", "ignore:The .grad attribute")
@pytest.mark.parametrize("wrap", TOOLS.values(), ids=TOOLS)
def test_pytorch_compilers_exporters_and_ddp_see_up_to_date_rows(wrap, request):
    if wrap in DDP_WRAPPERS.values():
        request.getfixturevalue("process_group")
    results = []
    for is_ours in True, False:
        model, optimizer = trained(is_ours)
        wrapped = wrap(model)
        first = wrapped(IDS).detach()
        train(wrapped, optimizer)
        train(model, optimizer)
        results.append((first, wrapped(IDS), model.state_dict()))
    torch.testing.assert_close(*results)


@pytest.mark.slow
@pytest.mark.filterwarnings("ignore::DeprecationWarning", "ignore:The .grad attribute")
@pytest.mark.parametrize("backend", ["aot_eager", pytest.param("inductor", marks=pytest.mark.soak)])
@pytest.mark.parametrize(
    "read",
    [
        lambda table: table(IDS) @ table.weight.T,
        lambda table: nn.functional.linear(table(IDS), table.weight),
        lambda table: table.weight.data * 2,
        lambda table: table.weight.detach().sin(),
        lambda table: torch.as_tensor(table.weight) + 1,
    ],
)
def test_compiled_read_of_the_whole_table_sees_up_to_date_rows_in_each_call(read, backend):
    torch.compiler.reset()
    (model, optimizer), compiled = trained(), torch.compile(read, backend=backend)
    for _ in range(2):
        assert is_deferring(model.table.weight)
        torch.testing.assert_close(compiled(model.table), read(model.table))
        gc.collect()
        train(model, optimizer)


@pytest.mark.slow
@pytest.mark.filterwarnings("ignore::UserWarning")
def test_whole_step_may_be_compiled():
    def step(model, optimizer, ids):
        optimizer.zero_grad()
        model(ids).square().sum().backward()
        nn.utils.clip_grad_norm_(model.parameters(), 0.1)
        optimizer.step()

    ours, theirs, compiled = trained(), trained(False), torch.compile(step, backend="aot_eager")
    for ids in IDS, IDS + 3:
        compiled(*ours, ids)
        step(*theirs, ids)
    torch.testing.assert_close(ours[0].state_dict(), theirs[0].state_dict())


@pytest.mark.slow
def test_strict_export_raises_an_error_that_names_sparsify():
    torch.compiler.reset()
    with pytest.raises(RuntimeError, match=r"(?i)sparsif"):
        torch.export.export(trained()[0], (IDS,), strict=True)


@pytest.mark.linux
def test_table_already_wrapped_in_ddp_is_skipped_with_a_warning(process_group, caplog):
    model = sparsify(nn.parallel.DistributedDataParallel(Model()))
    assert "before the model is wrapped" in caplog.text
    train(model, gqt.optim.Adam(model.parameters(), 0.1))
    torch.testing.assert_close(model.module.state_dict(), trained(False)[0].state_dict())


def test_accumulators_micro_batches_and_replicas_accept_a_sparsified_model():
    results = []
    for is_ours in True, False:
        model, _ = trained(is_ours)
        with gq.AccumulatorGroup(gqt.module_specs(model)) as group:
            gqt.apply_grad(group, model)
            gqt.assign_grads(dict(model.named_parameters()), group.take(1))
        micro_batches = gqt.MicroBatchAccumulator(model.parameters(), 2)
        micro_batches.step()
        model(IDS).sum().backward()
        assert micro_batches.step()
        del micro_batches  # `make_replica` would reject the accumulator's hooks.
        group, params = gqt.make_parameters(model, gq.optim.SGD(0.1))
        with group:
            results.append((model.table.weight.grad, gqt.make_replica(model, params)(IDS)))
    torch.testing.assert_close(*results)


def from_another_table(path):
    return trained()[0].table.weight.data


def from_safetensors(path):
    safetensors = pytest.importorskip("safetensors.torch")
    safetensors.save_file(trained()[0].state_dict(), path)
    return safetensors.load_file(path)["table.weight"]


def from_mapped_file(path):
    torch.save(trained()[0].state_dict(), path)
    return torch.load(path, mmap=True)["table.weight"]


@pytest.mark.parametrize(
    "load",
    [from_another_table, *(pytest.param(one, marks=pytest.mark.linux) for one in (from_safetensors, from_mapped_file))],
)
def test_pretrained_table_defers_updates_once_its_memory_is_no_longer_shared(load, tmp_path):
    vectors = load(tmp_path / "file")
    table = sparsify(nn.Embedding.from_pretrained(vectors, freeze=False))
    optimizer = gqt.optim.Adam(table.parameters(), 0.1)
    train(table, optimizer)
    assert not is_deferring(table.weight) and torch.equal(vectors, table.weight)
    del vectors
    train(table, optimizer)
    assert is_deferring(table.weight)


def test_numpy_backed_table_logs_a_warning_and_the_suggested_fix_works(caplog):
    table = nn.Embedding.from_pretrained(torch.from_numpy(torch.ones(9000, 4).numpy()), freeze=False)
    optimizer = gqt.optim.Adam(sparsify(table).parameters())
    train(table, optimizer, 9)
    (warning,) = caplog.messages
    exec(warning.rpartition(": ")[2], {"weight": table.weight})
    train(table, optimizer)
    assert is_deferring(table.weight)


def test_bare_parameter_defers_updates_and_its_gradient_can_be_deleted():
    weight = sparsify(nn.Parameter(torch.ones(9000, 4)))
    optimizer = gqt.optim.Adam([weight])
    train(lambda ids: weight.index_select(0, ids), optimizer)
    del weight.grad
    assert weight.grad is None and is_deferring(weight)


WRAPPED_INDEX_SELECT = """
import torch

original = torch.index_select
torch.index_select = lambda *arguments: original(*arguments)  # PyTorch Geometric does this when it is imported.

from gradquorum.torch import sparsify
from gradquorum.torch.weights.gradients import has_rows

weight = sparsify(torch.nn.Parameter(torch.ones(9000, 4)), min_numel=1)
torch.index_select(weight, 0, torch.tensor([3])).sum().backward()
print(has_rows(weight.grad))
"""


def test_index_select_stays_sparse_if_it_was_wrapped_before_our_import():
    assert run_python("-c", WRAPPED_INDEX_SELECT).stdout == "True\n"


def test_log_names_a_replaced_weight_and_a_slow_option(caplog):
    caplog.set_level(logging.INFO, "gradquorum")
    model, optimizer = trained()
    model.table.weight = optimizer.param_groups[0]["params"][0] = nn.Parameter(torch.ones(1 << 18, 4).double())
    train(model, optimizer)
    train(model, gqt.optim.Adagrad(model.parameters(), weight_decay=1e-6), 10)
    replaced, slow = caplog.messages
    assert "262144 x 4" in replaced and "weight_decay needs PyTorch's own Adagrad" in slow


@pytest.mark.parametrize(
    ("name", "stand_in", "cause"),
    [
        ("_compat.num_users", _compat._function("_C._gone", "sparsify"), "_C._gone"),
        ("_compat.num_users", lambda tensor: 1, "count as users"),
        ("_compat.STATE_DICT_CODE", None, "intercepts state_dict"),
        ("_compat.renew_gradient_hooks", id, "hooks survive"),
        ("weights.sparsified.self_check.engine_name", "reference", "no native engine"),
    ],
)
def test_failed_self_check_warns_once_and_falls_back_to_pytorch(name, stand_in, cause, monkeypatch, caplog, request):
    from gradquorum.torch.weights.sparsified.self_check import passes_check

    passes_check.cache_clear()
    request.addfinalizer(passes_check.cache_clear)
    monkeypatch.setattr(f"gradquorum.torch.{name}", stand_in)
    model, _ = trained()
    (warning,) = caplog.messages
    assert cause in warning and type(model.table.weight) is nn.Parameter
    torch.testing.assert_close(model.state_dict(), trained(False)[0].state_dict())
