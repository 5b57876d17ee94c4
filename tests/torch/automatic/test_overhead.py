"""Where `enable` cannot help, it holds no extra memory, falls back to PyTorch's code, and reports why."""

import copy
import gc
import itertools
import os
import sys
import tracemalloc
import weakref
from concurrent.futures import ThreadPoolExecutor

import pytest

import gradquorum as gq
from tests.support import are_signals_held

torch = pytest.importorskip("torch")
support = pytest.importorskip("tests.torch.automatic.test_enable")
is_deferring = pytest.importorskip("tests.torch.weights.programs").is_deferring
ROWS, check_same, fresh, make, train = support.ROWS, support.check_same, support.fresh, support.make, support.train
nn, gqt = torch.nn, gq.torch
IDS = torch.arange(100)


def trained():
    gqt.enable(quiet=True)
    model = make()
    optimizer = torch.optim.AdamW(model.parameters())
    train(model, optimizer)
    assert is_deferring(model[0].weight)
    return model, optimizer


def repeat(count, read):
    for _ in range(count):
        read()


EVALUATIONS = {
    "all rows": torch.no_grad()(lambda table: table(torch.arange(ROWS).repeat(2))),
    "small lookups": torch.inference_mode()(lambda table: repeat(200, lambda: table(IDS))),
    "lookups without no_grad": lambda table: repeat(200, lambda: table(IDS)),
    "single rows": lambda table: repeat(20, lambda: table.weight[1] @ table.weight[2]),
    "through .data": lambda table: repeat(200, lambda: table.weight.data[IDS]),
}


@pytest.mark.one_case
@pytest.mark.parametrize("evaluate", EVALUATIONS.values(), ids=EVALUATIONS)
def test_evaluated_table_is_a_plain_parameter_until_its_next_step(evaluate):
    def program():
        model = make()
        optimizer = torch.optim.AdamW(model.parameters(), 0.1)
        for _ in range(8):
            train(model, optimizer)
            evaluate(model[0])
            assert type(model[0].weight) is nn.Parameter
        return model.state_dict(), model[0].weight.grad, optimizer.state_dict()["state"]

    (table,) = check_same(program)
    assert (table.num_quick_steps, table.num_fused_steps) == (32, 8)


def test_training_step_with_many_lookups_is_not_treated_as_evaluation():
    model, _ = trained()
    optimizer = torch.optim.Adam(model.parameters())
    gqt.explain(clear=True)
    train(model, optimizer, 12, lambda model, ids: sum(model(ids).sum() for _ in range(300)))
    assert gqt.explain().tables[0].num_quick_steps >= 7 and is_deferring(model[0].weight)


def test_table_evaluated_after_every_step_stays_plain():
    model, optimizer = trained()
    for _ in range(10):
        EVALUATIONS["all rows"](model[0])
        train(model, optimizer, 1)
    assert type(model[0].weight) is nn.Parameter and "evaluated after almost every step" in str(gqt.explain())


def test_table_read_by_another_thread_is_brought_up_to_date_and_keeps_its_class():
    model, _optimizer = trained()
    with ThreadPoolExecutor(1) as thread:
        thread.submit(EVALUATIONS["all rows"], model[0]).result()
    EVALUATIONS["all rows"](model[0])
    assert not is_deferring(model[0].weight)


def test_moments_are_freed_with_their_optimizer():
    model, optimizer = trained()
    expected = model(IDS).detach()
    storages = [weakref.ref(one.memory().untyped_storage()) for one in [*optimizer.state[model[0].weight].values()][1:]]
    del optimizer
    gc.collect()
    assert [storage() for storage in storages] == [None, None] and torch.equal(model(IDS), expected)


@pytest.mark.posix
@pytest.mark.filterwarnings("ignore:.*fork:DeprecationWarning", "ignore:.*fork:RuntimeWarning")
def test_forked_child_inherits_no_deferred_updates():
    model, _optimizer = trained()
    if not (child := os.fork()):
        os._exit(is_deferring(model[0].weight))
    assert os.waitpid(child, 0)[1] == 0


@pytest.mark.parametrize(
    "build",
    [
        lambda: gqt.sparsify(nn.EmbeddingBag(ROWS, 8)),
        lambda: gqt.sparsify(nn.Embedding(ROWS, 8)),
        lambda: gqt.fuse(nn.EmbeddingBag(ROWS, 8, sparse=True)),
        pytest.param(lambda: gqt.KeyedEmbeddingBag(8), marks=pytest.mark.linux),
    ],
    ids=["bag", "embedding", "fused", "keyed"],
)
def test_sum_of_losses_keeps_no_ids_unless_the_graph_is_retained(build):
    table, ids, total = build(), torch.randint(ROWS, (256, 50)), 0
    tracemalloc.start()
    try:
        sizes = []
        for _ in range(12):
            table.zero_grad()
            loss = table(ids).sum()
            loss.backward(retain_graph=True)
            loss.backward()
            total += loss
            sizes.append(tracemalloc.get_traced_memory()[0])
    finally:
        tracemalloc.stop()
    assert sizes[-1] - sizes[1] < ids.nbytes
    with pytest.raises(RuntimeError, match="through the graph a second time"):
        loss.backward()


@pytest.fixture
def searches(monkeypatch):
    calls, search = [], gc.get_objects
    monkeypatch.setattr(gc, "get_objects", lambda generation=None: calls.append(1) or search())
    return calls


def test_copies_of_a_model_cost_one_search_and_count_as_one_table(searches):
    gqt.enable(quiet=True)
    model = make()
    for _ in range(4):
        client = copy.deepcopy(model)
        train(client, torch.optim.Adam(client.parameters()))
    (table,) = gqt.explain().tables
    assert len(searches) == 1 and (table.name, table.num_steps, table.num_quick_steps) == ("0.weight", 20, 16)


@pytest.mark.parametrize(
    ("build", "reason"),
    [
        (lambda model: torch.optim.SGD(model.parameters(), momentum=0.9), "momentum needs PyTorch's own SGD"),
        (lambda model: torch.optim.RMSprop(model.parameters()), "RMSprop is not among"),
        (lambda model: torch.optim.SGD(model.parameters()), "too small"),
        (lambda model: torch.optim.Adam(model.parameters(), fused=True), "too small"),
    ],
)
def test_no_speedup_falls_back_to_pytorch_without_a_module_search(build, reason, searches, monkeypatch):
    def program():
        model = make()
        train(model, build(model))
        return model.state_dict()

    if reason == "too small":
        monkeypatch.setattr("gradquorum.torch.nn.sparsify.SMALL_TABLE", 1 << 30)
    (table,) = check_same(program, rtol=0, atol=0)
    assert not searches and (table.num_steps, table.num_quick_steps, table.num_fused_steps) == (5, 0, 0)
    assert "left to PyTorch: " in str(gqt.explain()) and reason in table.reason


@pytest.mark.parametrize(("name", "multiple"), [("Adam", 3), ("Adam", 4), ("AdamW", 3)])
def test_l2_penalty_keeps_a_table_plain_unless_it_is_four_times_the_minimum(name, multiple, monkeypatch):
    def program():
        model = make()
        train(model, getattr(torch.optim, name)(model.parameters(), weight_decay=0.1))
        kinds.append(type(model[0].weight))
        return model.state_dict()

    kinds = []
    monkeypatch.setattr("gradquorum.torch.nn.sparsify.SMALL_TABLE", ROWS * 8 // multiple)
    (table,) = check_same(program)
    assert (kinds[1] is nn.Parameter) == ((name, multiple) == ("Adam", 3))
    assert name == "AdamW" or (table.num_fused_steps == 5 and "weight_decay gives every row" in table.reason)


@pytest.mark.parametrize("name", ["SGD", "Adagrad"])
def test_all_other_parameters_go_to_pytorch_in_one_call(name, monkeypatch):
    gqt.enable(quiet=True)
    model, calls = nn.Sequential(*make(), nn.Linear(1, 300), nn.Linear(300, 300)).double(), []
    optimizer = getattr(torch.optim, name)(model.parameters(), 0.01)
    train(model, optimizer)
    module = sys.modules[f"torch.optim.{name.lower()}"]
    monkeypatch.setattr(module, name.lower(), lambda parameters, *_, **__: calls.append(len(parameters)))
    optimizer.step()
    assert calls == [6] and gqt.explain().tables[0].num_quick_steps == 5


def test_tied_output_layer_and_half_touched_parameter_get_the_fused_update():
    def program():
        torch.manual_seed(0)
        tied, bare = nn.Sequential(nn.Embedding(ROWS, 8), nn.Linear(8, ROWS)).double(), make()[0].weight
        tied[1].weight = tied[0].weight
        train(tied, torch.optim.Adam(tied.parameters()), 10)
        train(bare, torch.optim.Adam([bare]), 10, lambda bare, _: bare[torch.arange(ROWS * 3 // 4)].square().sum())
        assert type(tied[0].weight) is type(bare) is nn.Parameter
        return tied.state_dict(), bare

    tied, bare = check_same(program)
    assert [(table.num_steps, table.num_fused_steps) for table in (tied, bare)] == [(10, 10)] * 2
    assert tied.name == "0.weight" and "used by linear" in tied.reason and "rows" in bare.reason


@pytest.mark.parametrize("name", ["SGD", "Adam"])
def test_table_with_all_rows_looked_up_becomes_plain_and_reports_no_gain(name):
    gqt.enable(quiet=True)
    model = make()
    train(model, getattr(torch.optim, name)(model.parameters()), 12, lambda model, _: model(torch.arange(ROWS)).sum())
    assert type(model[0].weight) is nn.Parameter and not gqt.explain().tables[0].num_quick_steps
    assert "no gain from sparsity" in str(gqt.explain())


def test_steps_followed_by_a_full_pass_are_not_reported_as_sparse():
    model, optimizer = trained()
    other = torch.optim.Adam(model.parameters())
    between_steps = {"the optimizer's state_dict": optimizer.state_dict, "several optimizers": other.step}
    for reason, call in between_steps.items():
        gqt.explain(clear=True)
        for _ in range(6):
            call()
            train(model, optimizer, 1)
        (table,) = gqt.explain().tables
        assert not table.num_quick_steps and reason in table.reason


@pytest.mark.parametrize("num_optimizers", [1, 2])
def test_same_named_tables_trained_together_are_reported_separately(num_optimizers):
    gqt.enable(quiet=True)
    tables = [nn.Embedding(ROWS, 8) for _ in range(2)]
    optimizers = [torch.optim.Adam([one.weight for one in tables[i::num_optimizers]]) for i in range(num_optimizers)]
    for _ in range(20):
        sum(table(IDS).sum() for table in tables).backward()
        for optimizer in optimizers:
            optimizer.step()
            optimizer.zero_grad()
    assert str(gqt.explain()).startswith("gradquorum: 2 tables, 20 steps")


@pytest.mark.parametrize("num_steps", [1, 3], ids=["as deferring begins", "while it lasts"])
def test_signal_handler_at_any_line_of_a_step_gets_up_to_date_tensors(num_steps):
    def run(interrupted_line):
        torch.manual_seed(0)
        table, lines, kept = gqt.sparsify(nn.Embedding(50, 2).double(), min_numel=1), itertools.count(), []
        optimizer = gqt.optim.AdamW(table.parameters(), 0.1)
        train(table, optimizer, num_steps)

        def trace(frame, event, argument):
            if event == "line" and not are_signals_held() and next(lines) == interrupted_line:
                kept.extend([table.state_dict()["weight"], optimizer.state_dict()["state"][0]["exp_avg"].numpy()])
            is_traced = frame.f_code.co_filename.endswith(
                ("steps/adam.py", "sparsified.py", "moments.py", "deferred.py")
            )
            return trace if is_traced else None

        sys.settrace(trace)
        try:
            optimizer.step()
        finally:
            sys.settrace(None)
        seen = copy.deepcopy(kept)
        return seen, [table.state_dict()["weight"], optimizer.state[table.weight]["exp_avg"].numpy()], next(lines)

    _, expected, num_lines = run(None)
    assert num_lines > 50
    for line in range(num_lines):
        seen, final, _ = run(line)
        torch.testing.assert_close([seen, final], [expected, expected], msg=f"interrupted at line {line}")


@pytest.mark.parametrize(("num_ids", "num_sparse_updates"), [(100, 0), (2000, 5)])
def test_sparse_gradient_goes_to_pytorchs_sgd_unless_it_has_many_rows(num_ids, num_sparse_updates):
    def program():
        model = make(sparse=True)
        optimizer = torch.optim.SGD(model.parameters(), 1e-4)
        train(model, optimizer, 5, lambda model, _: model(torch.arange(num_ids) // 2).square().sum())
        return model.state_dict()

    (table,) = check_same(program)
    assert (table.num_steps, table.num_quick_steps) == (5, num_sparse_updates)
    assert table.touched_share == (num_ids / 2 / ROWS if num_sparse_updates else 0)
