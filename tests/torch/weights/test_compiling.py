"""A compiled model keeps its sparse updates, in one graph, with the result of plain PyTorch."""

import contextlib
import copy
import functools
import gc
import io
import random
import re
import threading
import weakref
import zipfile

import pytest

from tests.interpreters import run_python

torch = pytest.importorskip("torch")
gqt = pytest.importorskip("gradquorum.torch")
nn, functional = torch.nn, torch.nn.functional
from torch._dynamo.testing import CompileCounterWithBackend  # noqa: E402
from torch.utils.checkpoint import checkpoint  # noqa: E402

from gradquorum.torch import _compat  # noqa: E402
from gradquorum.torch.weights.gradients import has_rows  # noqa: E402
from gradquorum.torch.weights.sparsified import row_operators  # noqa: E402
from tests.torch.weights.programs import is_deferring  # noqa: E402

ROWS, DIM = 1 << 15, 8
IDS = torch.arange(12).view(3, 4)


@pytest.fixture(autouse=True)
def fresh():
    torch.compiler.reset()
    gqt.explain(clear=True)
    yield
    gqt.disable()
    torch.compiler.reset()


LOOKUPS = {
    "embedding": lambda table, ids: table(ids),
    "the same ids twice": lambda table, ids: table(ids) + table(ids),
    "padding": lambda table, ids: functional.embedding(ids.int(), table.weight, padding_idx=3 - ROWS),
    "index": lambda table, ids: table.weight[ids - 5] + table.weight[ids[:, 1:2], :],
    "index_select": lambda table, ids: (
        table.weight.index_select(0, ids[0]) + torch.index_select(table.weight, 0, ids[1])
    ),
    "bags": lambda table, ids: functional.embedding_bag(ids, table.weight),
    "ragged bags": lambda table, ids: sum(
        functional.embedding_bag(ids.ravel() % 5, table.weight, torch.tensor([0, 1, 2, 2, 7]), mode=mode, padding_idx=3)
        for mode in ("sum", "mean", "max")
    ),
    "weighted bags": lambda table, ids: functional.embedding_bag(
        ids, table.weight, mode="sum", per_sample_weights=table(ids.flip(0))[..., 0], padding_idx=2
    ),
    "metadata": lambda table, ids: (
        table(ids) * table.weight.shape[1] / len(table.weight)
        + table.weight.new_ones(1)
        + ids.sum().to(table.weight.device).type_as(table.weight).sin()
    ),
    "checkpoint": lambda table, ids: checkpoint(lambda ids: table(ids).sin(), ids, use_reentrant=False) + table(ids),
}
OTHER_USES = {
    "linear": lambda table, ids: functional.linear(table(ids), table.weight)[..., :DIM],
    "embedding": lambda table, ids: functional.embedding(ids, table.weight, max_norm=1.0),
    "getitem": lambda table, ids: table.weight[2:5] * table(ids).mean(),
    "cond": lambda table, ids: torch.cond(
        ids.sum() > 170, lambda ids: table(ids).sin(), lambda ids: table(ids), (ids,)
    ),
    "a transform": lambda table, ids: torch.vmap(lambda row: table(row))(ids),
    "data": lambda table, ids: table.weight.data[:3].mul_(0.5).mean() * table(ids),
}


class Model(nn.Module):
    def __init__(self, *uses):
        super().__init__()
        torch.manual_seed(0)
        self.uses = uses or [LOOKUPS["embedding"]]
        self.tables = nn.ModuleList(nn.Embedding(ROWS, DIM) for _ in self.uses)
        self.head = nn.Linear(DIM, 1)
        self.double()

    def forward(self, ids):
        return sum(
            self.head(use(table, ids)).square().mean() for use, table in zip(self.uses, self.tables, strict=True)
        )

    @property
    def weight(self):
        return self.tables[0].weight


def train(call, optimizer, num_steps=5, backward=lambda call, ids: call(ids).backward()):
    draws = torch.Generator().manual_seed(0)
    for _ in range(num_steps):
        optimizer.zero_grad()
        backward(call, torch.randint(30, (3, 4), generator=draws))
        optimizer.step()


def compare(model, program=train, backend="aot_eager", **options):
    """Run a program on a plain copy of a model, and then on the sparsified model in one graph."""
    plain = copy.deepcopy(model)
    expected = program(plain, torch.optim.AdamW(plain.parameters(), 0.01))
    compiled = torch.compile(gqt.sparsify(model), fullgraph=True, backend=backend, **options)
    model.optimizer = gqt.optim.AdamW(model.parameters(), 0.01)
    got = program(compiled, model.optimizer)
    are_deferring = [is_deferring(table.weight) for table in model.tables]
    torch.testing.assert_close((got, model.state_dict()), (expected, plain.state_dict()))
    return are_deferring


@pytest.mark.parametrize("backend", ["aot_eager", "eager", pytest.param("inductor", marks=pytest.mark.long)])
def test_each_lookup_keeps_sparse_updates(backend):
    model = Model(*LOOKUPS.values())
    assert compare(model, backend=backend) == [True] * len(LOOKUPS)
    assert all(has_rows(table.weight.grad) for table in model.tables)


@pytest.mark.parametrize("backend", ["aot_eager", pytest.param("inductor", marks=pytest.mark.soak)])
@pytest.mark.parametrize("use", OTHER_USES)
def test_any_other_use_gives_only_its_table_full_updates_and_the_report_names_it(use, backend):
    assert compare(Model(OTHER_USES[use], LOOKUPS["embedding"]), backend=backend) == [False, True]
    assert re.search(rf"all of it is used by \w*{use}.* in compiled code", str(gqt.explain()))


@pytest.mark.parametrize("kind", ["sparse", "stack", "stack of bags"])
def test_modules_keep_sparse_updates(kind):
    make, arguments = {
        "sparse": (lambda: nn.EmbeddingBag(ROWS, DIM, sparse=True, padding_idx=1), IDS),
        "stack": (lambda: gqt.StackedEmbedding([ROWS // 4] * 4, DIM, padding_idx=1), IDS),
        "stack of bags": (lambda: gqt.StackedEmbeddingBag([ROWS // 2] * 2, DIM, padding_idx=1), [IDS, IDS[:, :2]]),
    }[kind]
    plain = copy.deepcopy(module := make())
    plain(arguments).sin().sum().backward()
    torch.compile(gqt.sparsify(module), fullgraph=True, backend="aot_eager")(arguments).sin().sum().backward()
    [weight], [expected] = module.parameters(), plain.parameters()
    assert weight.grad.is_sparse if kind == "sparse" else has_rows(weight.grad)
    torch.testing.assert_close(weight.grad.to_dense(), expected.grad.to_dense())


def accumulate(call, ids):
    call(ids).backward()
    (call(ids + 1) + call(ids + 2)).backward()


def clip(call, ids):
    call(ids).backward()
    nn.utils.clip_grad_norm_(call.parameters(), 0.01)


def hook(call, ids):
    calls = []
    with call.weight.register_hook(lambda grad: calls.append(1) or grad * 2):
        (call(ids) + call(ids + 1) + call.tables[0](ids).sum()).backward()
    assert calls == [1]


def take_gradients(call, ids):
    loss = call(ids)
    torch.autograd.grad(loss, call.head.bias, retain_graph=True)
    [call.weight.grad] = torch.autograd.grad(loss, call.weight)


def autocast(call, ids):
    with torch.autocast("cpu"):
        loss = call(ids)
    loss.backward()


def recompute(call, ids):
    checkpoint(call, ids, use_reentrant=False).backward()
    checkpoint(lambda scale: call(ids) * scale, torch.ones((), requires_grad=True), use_reentrant=True).backward()


def evaluate(call, ids):
    with torch.inference_mode():
        scale = call(ids + 3).item()
    (call(ids) * scale).backward()


def fail_once(call, ids):
    loss = call(ids + 7)
    with call.head.bias.register_hook(lambda grad: 1 / 0), pytest.raises(ZeroDivisionError):
        loss.backward()
    call.zero_grad()
    call(ids).backward()


def copy_the_model(call, ids):
    other = copy.deepcopy(call)
    (call(ids) * other(ids + 1).item()).backward()


HABITS = [accumulate, clip, hook, take_gradients, autocast, recompute, evaluate, fail_once]


@pytest.mark.parametrize("backward", HABITS)
def test_habit_keeps_sparse_updates(backward):
    assert compare(Model(LOOKUPS["the same ids twice"]), lambda *both: train(*both, backward=backward)) == [True]


@pytest.mark.parametrize("seed", [*range(8), *(pytest.param(seed, marks=pytest.mark.soak) for seed in range(8, 100))])
def test_random_program_matches_pytorch(seed):
    def program(call, optimizer):
        draw = random.Random(seed)
        for _ in range(4):
            train(call, optimizer, draw.randint(1, 3), draw.choice([*HABITS, copy_the_model]))
            if draw.random() < 0.3:
                torch.save([call.state_dict(), optimizer.state_dict()], file := io.BytesIO())
                train(call, optimizer, 2)
                for owner, state in zip((call, optimizer), torch.load(io.BytesIO(file.getvalue())), strict=True):
                    owner.load_state_dict(state)

    draw = random.Random(seed)
    uses = [*LOOKUPS.values(), OTHER_USES["linear"], OTHER_USES["getitem"]]
    first, second, third = draw.choices(uses, k=3)
    # With donated buffers, PyTorch rejects `retain_graph` after a pass without it.
    with torch._dynamo.config.patch(recompile_limit=32), torch._functorch.config.patch(donated_buffer=False):
        compare(Model(lambda table, ids: first(table, ids).mean(0) + second(table, ids + 1).mean(), third), program)


def test_dynamic_shapes_need_no_more_graphs_than_in_pytorch():
    def backward(call, ids):
        call(ids.repeat(2 + int(ids[0, 0]) % 5, 1)).backward()

    plain, counter = CompileCounterWithBackend("aot_eager"), CompileCounterWithBackend("aot_eager")
    model = Model(LOOKUPS["embedding"], LOOKUPS["weighted bags"], LOOKUPS["ragged bags"])
    train(torch.compile(model, backend=plain, dynamic=True), torch.optim.SGD(model.parameters()), backward=backward)
    assert compare(model, lambda *both: train(*both, backward=backward), counter, dynamic=True) == [True] * 3
    assert counter.frame_count <= plain.frame_count


def test_compiled_evaluation_of_all_rows_costs_training_only_one_full_update():
    def program(call, optimizer):
        score = torch.compile(lambda: call.weight @ call.head.weight.T, fullgraph=True, backend="aot_eager")
        scores = []
        for _ in range(2):
            with torch.no_grad():
                scores.append(score())
            train(call, optimizer, 3)
        return scores

    assert compare(Model(), program) == [True]


@pytest.mark.filterwarnings("ignore::UserWarning")
def test_compiled_code_may_read_and_write_the_gradient():
    def backward(call, ids):
        call(ids).backward()
        clip_values(call.weight)

    clip_values = torch.compile(lambda weight: weight.grad.clamp_(-0.01, 0.01), fullgraph=True, backend="aot_eager")
    compare(Model(), lambda *both: train(*both, backward=backward))


def test_lookup_sees_an_earlier_write_through_a_state_dict():
    def replace_and_look_up(state):
        state["weight"].fill_(3)
        return table(IDS)

    table = gqt.sparsify(Model()).tables[0]
    with torch.no_grad():
        rows = torch.compile(replace_and_look_up, fullgraph=True, backend="aot_eager")(table.state_dict())
    assert rows.unique().tolist() == [3]


@pytest.mark.filterwarnings("ignore::UserWarning")
def test_compiled_autograd_gets_the_whole_table_in_one_graph(monkeypatch):
    monkeypatch.setattr("gradquorum.torch.weights.sparsified.compiling._has_precompiled", False)
    model, plain = gqt.sparsify(Model()), Model()
    compiler = torch.compile(backend="aot_eager", fullgraph=True)
    with torch._dynamo.compiled_autograd._enable(compiler):
        compiler(model)(IDS).backward()
    plain(IDS).backward()
    torch.testing.assert_close(model.weight.grad, plain.weight.grad)


@pytest.mark.filterwarnings("ignore::UserWarning")
def test_table_stays_plain_if_only_the_backward_pass_is_compiled(monkeypatch):
    monkeypatch.setattr("gradquorum.torch.weights.sparsified.compiling._has_precompiled", False)
    compiler = torch.compile(backend="aot_eager", fullgraph=True)
    table = nn.Embedding(ROWS, 8)
    optimizer = torch.optim.Adam(table.parameters())
    with gqt.enable(quiet=True):
        for _ in range(3):
            optimizer.zero_grad()
            loss = table(IDS).sum()
            with torch._dynamo.compiled_autograd._enable(compiler):
                loss.backward()
            optimizer.step()
        assert "compiled autograd" in str(gqt.explain())


def test_takeovers_do_not_use_up_the_limit_on_recompilations():
    with gqt.enable(quiet=True), torch._dynamo.config.patch(recompile_limit=2):
        compiled = torch.compile(lambda table, ids: table(ids).sum(), fullgraph=True, backend="aot_eager")
        for width in 8, 9:
            table = nn.Embedding(ROWS, width)
            train(functools.partial(compiled, table), optimizer := torch.optim.Adam(table.parameters()))
            assert is_deferring(table.weight) and optimizer.state


def test_second_derivative_works_with_an_eager_backend():
    def backward(call, ids):
        [grad] = torch.autograd.grad(call(ids), call.weight, create_graph=True)
        grad.square().sum().backward()

    compare(Model(), lambda *both: train(*both, backward=backward), "eager")


def test_two_models_share_one_graph_and_two_threads_keep_their_gradients_apart():
    def gradient(model, ids):
        return torch.autograd.grad(compiled(model, ids), model.weight)[0]

    def run(index):
        results[index] = gradient(models[index // 2], IDS + index)

    counter, results = CompileCounterWithBackend("aot_eager"), {}
    compiled = torch.compile(Model.forward, fullgraph=True, backend=counter)
    models = [gqt.sparsify(Model()) for _ in range(2)]
    models[1].weight.data.mul_(2)
    for model in models:
        gradient(model, IDS)
    assert counter.frame_count == 1  # Another thread may have other settings of PyTorch, and so need its own graph.
    # All threads set their rows aside before any hands them to autograd.
    barrier = threading.Barrier(4, timeout=60)
    backward = row_operators._Link.backward
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(row_operators._Link, "backward", lambda *both: (barrier.wait(), backward(*both))[1])
        threads = [threading.Thread(target=run, args=[index]) for index in range(4)]
        for thread in threads:
            thread.start()
        for thread in threads:
            thread.join()
    for index in range(4):
        model = models[index // 2]
        torch.testing.assert_close(results[index], torch.autograd.grad(model(IDS + index), model.weight)[0])


def test_unused_and_failed_gradients_and_the_table_are_freed():
    model = gqt.sparsify(Model())
    compiled = torch.compile(model, fullgraph=True, backend="aot_eager")
    loss = compiled(IDS)
    take_gradients(compiled, IDS)
    fail_once(compiled, IDS)
    gc.collect()
    assert not row_operators._tables[id(model.weight)]._gradients
    memory = weakref.ref(model.weight.memory().untyped_storage())
    del model, compiled, loss
    gc.collect()
    assert memory() is None


@pytest.mark.parametrize("lookup", ["embedding", "bags", "index"])
@pytest.mark.parametrize("bad", [ROWS + 5, -ROWS - 1])
def test_id_out_of_range_raises_and_writes_nowhere(lookup, bad):
    def program(call, optimizer):
        train(call, optimizer, 3)
        with pytest.raises((IndexError, RuntimeError)):
            call(IDS.masked_fill(IDS == 5, bad)).backward()
        train(call, optimizer, 2)

    assert compare(Model(LOOKUPS[lookup]), program) == [True]


def test_compiling_with_a_gradient_in_place_keeps_it_sparse():
    model = gqt.sparsify(Model())
    model(IDS).backward()
    torch.compile(model, fullgraph=True, backend="aot_eager")(IDS).backward()
    assert has_rows(model.weight.grad)


@pytest.mark.parametrize("uses", [["embedding"], ["embedding", "linear"]])
@pytest.mark.parametrize("when", ["before", "after"])
def test_enable_takes_a_table_over_with_one_more_compilation(when, uses):
    def program():
        model = Model(LOOKUPS["embedding"], *[OTHER_USES[use] for use in uses[1:]])
        optimizer = torch.optim.AdamW(model.parameters(), 0.01)
        train(model, optimizer, 0 if when == "before" else 3)
        compiled = torch.compile(model, fullgraph=True, backend=(counter := CompileCounterWithBackend("aot_eager")))
        train(compiled, optimizer, 12)
        with torch.no_grad():
            model.tables[0](torch.arange(ROWS).repeat(3))  # An evaluation this long releases an uncompiled table.
        train(compiled, optimizer, 4)
        return model, optimizer, counter.frame_count

    expected, _, _ = program()
    torch.compiler.reset()
    with gqt.enable(quiet=True):
        model, _optimizer, num_compilations = program()
        assert is_deferring(model.weight) and num_compilations == (2 if when == "before" else 1)
    torch.testing.assert_close(model.state_dict(), expected.state_dict())


def test_code_without_guards_sees_no_outdated_row_and_survives_unsparsify():
    def without_guards(model):
        return torch.compile(model, backend="aot_eager", options={"guard_filter_fn": lambda all: [False] * len(all)})

    gqt.sparsify(Model())
    model, plain = Model(), Model()
    compiled = without_guards(model)
    compiled(IDS)
    optimizer = gqt.optim.AdamW(gqt.sparsify(model).parameters(), 0.01)
    train(model, optimizer), train(plain, torch.optim.AdamW(plain.parameters(), 0.01))
    torch.testing.assert_close(compiled(IDS), plain(IDS))
    assert not is_deferring(model.weight)

    torch.compiler.reset()
    compiled = without_guards(model)
    compiled(IDS)
    gqt.unsparsify(model).zero_grad(), plain.zero_grad()
    compiled(IDS).backward(), plain(IDS).backward()
    torch.testing.assert_close(model.weight.grad, plain.weight.grad)


@pytest.mark.filterwarnings("ignore::DeprecationWarning", "ignore::FutureWarning")
@pytest.mark.parametrize("strict", [False, True])
def test_export_names_none_of_our_operators_and_training_goes_on(strict):
    with gqt.enable(quiet=True):
        model = Model()
        optimizer = torch.optim.AdamW(model.parameters(), 0.01)
        train(compiled := torch.compile(model, fullgraph=True, backend="aot_eager"), optimizer)
        torch.export.export(model, (IDS,), strict=strict)
        gc.collect()
        train(compiled, optimizer)
        assert is_deferring(model.weight)
        torch.export.save(torch.export.export(model, (IDS,), strict=strict), file := io.BytesIO())
        with zipfile.ZipFile(file) as archive:
            assert not any(b"gradquorum." in archive.read(name) for name in archive.namelist())
        torch.testing.assert_close(torch.export.load(io.BytesIO(file.getvalue())).module()(IDS), model(IDS))


@pytest.mark.parametrize("cause", ["an older PyTorch", "aot_compile"])
def test_enable_leaves_tables_plain_for_code_that_cannot_run_through_us(cause, monkeypatch):
    monkeypatch.setattr("gradquorum.torch.weights.sparsified.compiling._has_precompiled", False)
    model = Model()
    optimizer = torch.optim.AdamW(model.parameters(), 0.01)
    with gqt.enable(quiet=True), contextlib.ExitStack() as stack:
        train(model, optimizer)
        compiled = torch.compile(lambda model, ids: model.tables[0](ids).sum(), fullgraph=True, backend="aot_eager")
        if cause == "aot_compile":
            stack.enter_context(torch._dynamo.config.patch(enable_aot_compile=True))
            compiled = torch.compile(compiled.__wrapped__, fullgraph=True, backend="eager")
            compiled = compiled.aot_compile(((model, IDS), {}))
        else:
            monkeypatch.setattr(_compat, "dynamo_places", lambda: None)
        train(lambda ids: compiled(model, ids), optimizer)
        assert type(model.weight) is nn.Parameter and "needs plain tables" in str(gqt.explain())


SCRIPT = """
import sys, torch, gradquorum.torch as gqt
from torch._dynamo.utils import counters
table = torch.nn.Embedding.from_pretrained(torch.full((1 << 15, 8), float(sys.argv[1])), freeze=False)
compiled = torch.compile(lambda ids: table(ids).square().sum(), fullgraph=True)
compiled(torch.arange(3))
gqt.sparsify(table)
compiled(torch.arange(3)).backward()
print(len(table.weight.grad.rows), int(table.weight.grad.sum()), counters["inductor"]["fxgraph_cache_miss"] > 0)
"""


@pytest.mark.long
def test_second_process_shares_inductors_cache(tmp_path):
    variables = {"TORCHINDUCTOR_CACHE_DIR": str(tmp_path)}
    outputs = [run_python("-c", SCRIPT, value, variables=variables).stdout.split() for value in "12"]
    assert outputs == [["3", "48", "True"], ["3", "96", "False"]]
