"""`enable`, `disable` and `explain`: which tables are found, which are left unchanged, and what is reported."""

import copy
import gc
import inspect
import pickle
import weakref
from concurrent.futures import ThreadPoolExecutor

import pytest

import gradquorum as gq

torch = pytest.importorskip("torch")
bypasses = pytest.importorskip("gradquorum.torch.weights.sparsified.bypasses")
sparsified = pytest.importorskip("gradquorum.torch.weights.sparsified.weight")
nn, gqt = torch.nn, gq.torch

ROWS = 1 << 16


@pytest.fixture(autouse=True)
def fresh():
    torch.compiler.reset()
    gqt.explain(clear=True)
    yield
    gqt.disable()


def make(**options):
    torch.manual_seed(0)
    return nn.Sequential(nn.Embedding(ROWS, 8, **options), nn.Linear(8, 1)).double()


def loss_of(model, ids):
    return model(ids).square().sum()


def train(model, optimizer, num_steps=5, loss_of=loss_of, set_to_none=True):
    for step in range(num_steps):
        optimizer.zero_grad(set_to_none)
        loss_of(model, torch.arange(4) + 2 * step).backward()
        optimizer.step()


def quick_steps():
    return {table.name: table.num_quick_steps for table in gqt.explain(clear=True).tables}


def check_same(program, **tolerances):
    """Run a program without and with `enable`, and return the reports of its tables."""
    expected = program()
    gqt.explain(clear=True)
    with gqt.enable(quiet=True):
        torch.testing.assert_close(program(), expected, **tolerances)
    return gqt.explain().tables


@pytest.mark.filterwarnings("ignore:Sparse invariant")
@pytest.mark.parametrize("set_to_none", [True, False])
@pytest.mark.parametrize(
    ("name", "sparse"),
    [*((name, False) for name in ("Adam", "AdamW", "Adagrad", "SGD")), ("Adagrad", True), ("SparseAdam", True)],
)
def test_each_optimizer_gives_the_same_result_with_sparse_updates(name, sparse, set_to_none):
    def program():
        table = make(sparse=sparse)[0]
        optimizer = getattr(torch.optim, name)(table.parameters(), 0.1)
        train(table, optimizer, set_to_none=set_to_none)
        state = optimizer.state_dict()["state"]
        assert {type(one) for one in state.get(0, {}).values()} <= {torch.Tensor, int}
        return table.state_dict(), state

    (table,) = check_same(program)
    assert (table.name, table.shape, table.num_steps, table.num_quick_steps) == ("weight", (ROWS, 8), 5, 4 + sparse)
    assert table.touched_share == 4 / ROWS and table.reason is None


def test_enable_applies_to_an_existing_optimizer_subclass_without_extra_hook_calls():
    class Mine(torch.optim.AdamW):
        def step(self, closure=None):
            return super().step(closure)

    model, calls = make(), []
    optimizer = Mine(model.parameters())
    torch.optim.lr_scheduler.StepLR(optimizer, 1)
    optimizer.register_step_post_hook(lambda *_: calls.append(1))
    train(model, optimizer)
    num_calls, attributes = len(calls), set(vars(optimizer))
    gqt.enable(quiet=True)
    train(model, optimizer)
    assert (len(calls), set(vars(optimizer))) == (2 * num_calls, attributes)
    assert optimizer.step(closure=lambda: 7) == 7 and quick_steps() == {"0.weight": 5}


def test_disable_restores_pytorch_and_the_model_after_repeated_calls():
    def look():
        owners = nn.Module, torch.optim.Optimizer, torch.optim.Adam, nn.parallel.DistributedDataParallel
        inside = inspect.getclosurevars(torch.optim.Adam.step.__wrapped__).nonlocals
        return [dict(vars(owner)) for owner in owners], inside, torch.utils.swap_tensors

    model = make()
    optimizer = torch.optim.Adam(model.parameters())
    gc.collect()
    sparsified.unpatch_if_unused()  # `disable` also removes the patches that earlier tests no longer need.
    before = look()
    gqt.enable(quiet=True)
    with gqt.enable(quiet=True):
        pass
    train(model, optimizer)
    view = model[0].weight[:2]
    assert quick_steps() == {"0.weight": 4} and look() != before
    gqt.disable()
    gqt.disable()
    train(model, optimizer)
    assert look() == before and type(model[0].weight) is nn.Parameter and quick_steps() == {}
    assert torch.equal(view.detach(), model[0].weight[:2])
    with pytest.raises(gq.InvalidArgumentError, match="defer: expected"):
        gqt.enable(defer=None)


@pytest.mark.parametrize("is_compiled", [False, True])
def test_table_sparsified_under_enable_is_exported_up_to_date_after_disable(is_compiled):
    def export(model):
        return torch.from_dlpack(torch.utils.dlpack.to_dlpack(model[0].weight)).clone()

    def program(prepare, optim):
        model = make()
        prepare(model)
        optimizer = optim.Adam(model.parameters(), 0.1)  # Freeing it would bring the rows up to date.
        train(model, optimizer)
        return torch.compile(export, backend="eager", disable=not is_compiled)(model)

    def sparsify_under_enable(model):
        with gqt.enable(quiet=True):
            gqt.sparsify(model)

    bypasses.unpatch_bypasses()  # Begin as a process that has not sparsified a table yet.
    torch.testing.assert_close(program(sparsify_under_enable, gqt.optim), program(lambda _: None, torch.optim))


def test_disable_restores_swap_tensors_although_a_table_was_sparsified_under_enable():
    bypasses.unpatch_bypasses()
    original = torch.utils.swap_tensors
    try:
        with gqt.enable(quiet=True):
            model = gqt.sparsify(make())
        assert torch.utils.swap_tensors is original
        assert type(model[0].weight) is not nn.Parameter
    finally:
        bypasses.unpatch_bypasses()
        bypasses.patch_bypasses()  # Other tests' tables may still be alive.


@pytest.mark.parametrize("protocol", [2, pickle.HIGHEST_PROTOCOL])  # `torch.save` uses protocol 2.
def test_pickled_to_dlpack_stays_patched_in_a_process_without_patches(protocol):
    bypasses.unpatch_bypasses()
    with gqt.enable(quiet=True):
        patched = torch.utils.dlpack.to_dlpack
        pickled = pickle.dumps(patched, protocol)
    try:
        assert torch.utils.dlpack.to_dlpack is not patched
        assert pickle.loads(pickled) is patched
    finally:
        bypasses.patch_bypasses()


def test_layers_with_dead_units_and_small_tables_give_bitwise_identical_results():
    def program():
        torch.manual_seed(0)
        dead = nn.Sequential(nn.Embedding(50, 8), nn.Linear(8, ROWS), nn.Threshold(2, 0))
        train(dead, torch.optim.Adam(dead.parameters()))
        return dead.state_dict()

    assert check_same(program, rtol=0, atol=0) == ()
    assert "no embedding table was recognized" in str(gqt.explain())


def test_bare_unfrozen_and_replaced_tables_are_found():
    gqt.enable(quiet=True)
    model, bare = make(), nn.Parameter(torch.ones(ROWS, 8))
    optimizer = torch.optim.Adam([*model.requires_grad_(False).parameters(), bare])
    train(bare.__getitem__, optimizer)
    assert quick_steps() == {"parameter 3": 4}
    train(model.requires_grad_(), optimizer)
    assert quick_steps() == {"0.weight": 4}
    model[0].weight = optimizer.param_groups[0]["params"][0] = nn.Parameter(model[0].weight.data.repeat(2, 1))
    train(model, optimizer)
    assert quick_steps() == {"0.weight": 4}


def test_updates_are_deferred_while_the_program_holds_a_loaded_checkpoint():
    def program():
        model = make()
        optimizer = torch.optim.Adam(model.parameters(), 0.1)
        train(model, optimizer)
        checkpoint = copy.deepcopy(optimizer.state_dict())
        optimizer.load_state_dict(checkpoint)
        train(model, optimizer)
        return checkpoint["state"], model.state_dict()

    assert check_same(program)[0].num_quick_steps >= 8


def penalized(model, ids):
    return loss_of(model, ids) + model[0].weight.square().sum()


@pytest.mark.parametrize(
    ("options", "loss", "reason"),
    [
        ({}, penalized, f"square at {__file__}:{penalized.__code__.co_firstlineno + 1}\nIf that is an L2 penalty"),
        ({"weight_decay": 0.1}, loss_of, "it gives different results"),
        ({"amsgrad": True}, loss_of, "amsgrad needs PyTorch's own Adam"),
    ],
)
def test_report_explains_full_updates_and_nothing_is_logged(options, loss, reason, caplog):
    def program():
        model = make()
        train(model, torch.optim.Adam(model.parameters(), **options), 8, loss)
        return model.state_dict()

    caplog.set_level("INFO", "gradquorum")
    (table,) = check_same(program)
    assert reason in table.reason and not table.num_quick_steps and not caplog.messages


@pytest.mark.parametrize("name", ["Adam", "AdamW", "Adagrad", "SGD"])
def test_report_advises_weight_decay_only_for_adam(name):
    gqt.enable(quiet=True)
    model = make()
    train(model, getattr(torch.optim, name)(model.parameters()), 14, penalized)
    report = str(gqt.explain())
    assert "all of it is used by square" in report and ("weight_decay" in report) == (name == "Adam")


def test_growing_table_is_reported_as_one_table():
    gqt.enable(quiet=True)
    table = make()[0]
    optimizer = torch.optim.SGD(table.parameters())
    train(table, optimizer, 3)
    optimizer.zero_grad()
    table.weight.data = torch.cat([table.weight.data, table.weight.data])
    train(table, optimizer, 2)
    (report,) = gqt.explain().tables
    assert (report.shape, report.num_steps) == ((2 * ROWS, 8), 5)
    assert report.touched_share == pytest.approx(4 / (1.5 * ROWS))


@pytest.mark.parametrize(
    ("convert", "cause"),
    [(torch.Tensor.bfloat16, "it is torch.bfloat16"), (lambda weight: weight.T.contiguous().T, "it is not contiguous")],
)
def test_table_that_the_kernels_cannot_take_trains_as_in_pytorch_and_is_named(convert, cause):
    def program():
        model = make()[:1]
        model[0].weight.data = convert(model[0].weight.data)
        train(model, torch.optim.AdamW(model.parameters()))
        return model.state_dict()

    (table,) = check_same(program, rtol=0, atol=0)
    assert (table.name, table.num_steps, table.num_fused_steps) == ("0.weight", 5, 0) and cause in table.reason


@pytest.mark.parametrize("optim", [torch.optim, gqt.optim])
def test_frozen_table_is_named_after_its_model_is_gone(optim):
    gqt.enable(quiet=True)
    model = nn.Sequential(nn.Embedding(ROWS, 64).requires_grad_(False), nn.Linear(64, 1))
    train(model, optim.AdamW(model[1].parameters()))
    del model
    assert gqt.explain().reason == "0.weight is frozen"


def test_program_without_a_frozen_table_pays_for_no_search(monkeypatch):
    monkeypatch.setattr("gradquorum.torch.automatic.switch.live_instances", None)
    gqt.enable(quiet=True)
    _unused = nn.Embedding(ROWS, 64, device="meta").requires_grad_(False)
    layer = nn.Linear(1, 1)
    train(lambda ids: layer(ids.float().unsqueeze(-1)), torch.optim.Adam(layer.parameters()))
    assert "no embedding table" in gqt.explain().reason


def test_report_names_a_table_that_sparsify_has_skipped():
    model = gqt.sparsify(make().bfloat16())
    train(model, gqt.optim.AdamW(model.parameters()))
    assert "0.weight" in gqt.explain().reason and "torch.bfloat16" in gqt.explain().reason


class Lion(torch.optim.Optimizer):
    @torch.no_grad()
    def step(self):
        for one in self.param_groups[0]["params"]:
            one.sub_(one.grad.sign())


@pytest.mark.parametrize("build", [lambda parameters: Lion(parameters, {}), torch.optim.RMSprop])
def test_report_names_another_optimizer_of_a_sparsified_table(build):
    model = gqt.sparsify(make())
    train(model, optimizer := build(model.parameters()))
    assert type(optimizer).__name__ in gqt.explain().reason and "sparsify" not in gqt.explain().reason


def test_report_does_not_deny_a_table_that_it_cannot_recognize():
    gqt.enable(quiet=True)
    table = nn.Parameter(torch.ones(ROWS, 2, 2))
    train(table.__getitem__, torch.optim.Adam([table]), 1)
    assert "no embedding table was recognized; we look for" in str(gqt.explain())


def test_defer_false_keeps_the_table_memory_up_to_date():
    model = make()
    with gqt.enable(defer=False, quiet=True):
        train(model, torch.optim.Adam(model.parameters()))
        assert torch.equal(model[0].weight.memory().clone(), model[0].weight)
    assert "5 fused full updates: defer=False" in str(gqt.explain())


def test_report_keeps_no_table_alive_is_truncated_and_escapes_names():
    gqt.enable(quiet=True)
    tables = nn.ModuleDict({f"\x1b[2J{i}": nn.Embedding(ROWS, 8) for i in range(12)})
    train(tables, torch.optim.SGD(tables.parameters()), 3, lambda all, ids: sum(loss_of(t, ids) for t in all.values()))
    storage = weakref.ref(next(tables.parameters()).untyped_storage())
    del tables
    gc.collect()
    lines = str(gqt.explain()).splitlines()
    assert storage() is None and len(lines) == 12 and all(map(str.isprintable, lines))
    assert lines[0] == "gradquorum: 12 tables, 3 steps" and "and 2 more, of which 2" in lines[-1]


@pytest.mark.linux
def test_enable_coexists_with_sparsify_our_optimizers_and_keyed_tables(caplog):
    model, keyed = gqt.sparsify(make()), gqt.KeyedEmbedding(2)
    with gqt.enable(quiet=True):
        train(model, torch.optim.Adam(model.parameters()))
        train(keyed, gqt.optim.Adagrad(keyed.parameters()))
        train(model, gqt.optim.Adam(model.parameters(), amsgrad=True))
    assert gqt.explain().tables[0].num_steps == 10 and quick_steps() == {"0.weight": 4}
    train(model, gqt.optim.Adam(model.parameters()))
    assert quick_steps() == {"0.weight": 4} and len(keyed) == 12 and not caplog.messages


@pytest.mark.long
@pytest.mark.linux
@pytest.mark.parametrize("optim", [torch.optim, gqt.optim], ids=["PyTorch's", "ours"])
@pytest.mark.usefixtures("preloaded_torch")
def test_results_are_unchanged_with_a_worker_pool_and_a_checkpoint(optim, tmp_path):
    def program():
        model = make()
        optimizer = optim.Adam(model.parameters(), 0.1)
        with gqt.WorkerPool(model, num_workers=1) as pool:
            for _ in pool.backward(loss_of, torch.arange(24).view(6, 4)):
                optimizer.step()
            gqt.save_checkpoint(tmp_path, model, optimizer)
        train(model, optimizer)
        gqt.load_checkpoint(tmp_path, model, optimizer)
        train(model, optimizer)
        return model.state_dict()

    assert check_same(program)[0].num_quick_steps == 5 + 4 + 4


def test_new_optimizers_for_a_known_model_do_not_repeat_the_module_search(monkeypatch):
    searches, search = [], gc.get_objects
    monkeypatch.setattr(gc, "get_objects", lambda generation: searches.append(1) or search())
    gqt.enable(quiet=True)
    model = make(sparse=True)
    for _ in range(3):
        train(model[0], torch.optim.SparseAdam(model[0].parameters()), 1)
    assert len(searches) == 1 and quick_steps() == {"0.weight": 3}


def test_table_stays_plain_while_several_threads_update_it():
    gqt.enable(quiet=True)
    model = make()
    optimizer = torch.optim.Adam(model.parameters())
    with ThreadPoolExecutor(1) as other:
        other.submit(train, model, optimizer, 2).result()
        train(model, optimizer)
    assert type(model[0].weight) is nn.Parameter and "several threads update it" in str(gqt.explain())
    train(model, optimizer)
    assert quick_steps() == {"0.weight": 4}


def test_report_omits_directories_and_gives_advice_once():
    gqt.enable(quiet=True)
    both = nn.ModuleList([make(), make()])
    train(both, torch.optim.Adam(both.parameters()), 3, lambda both, ids: sum(penalized(one, ids) for one in both))
    report = str(gqt.explain())
    assert report.count("square at test_enable.py:") == 2 and report.count("L2 penalty") == 1


def test_failure_to_enable_logs_one_warning_and_is_reported(monkeypatch, caplog):
    monkeypatch.delattr("gradquorum.torch.automatic.takeover.Takeover")
    monkeypatch.setattr("gradquorum.torch.report.ledger.failure", None)
    gqt.enable(quiet=True)
    model = make()
    train(model, torch.optim.Adam(model.parameters()))
    assert len(caplog.messages) == 1 and "could not be enabled" in str(gqt.explain())


def test_table_with_dense_gradients_becomes_plain_and_is_retried_later(monkeypatch):
    def program():
        model = make()
        optimizer = torch.optim.Adam(model.parameters())
        train(model, optimizer, 10, penalized)
        assert type(model[0].weight) is nn.Parameter
        train(model, optimizer, 10)
        return model.state_dict()

    monkeypatch.setattr("gradquorum.torch.automatic.tables._PAUSE_STEPS", 4)
    (table,) = check_same(program)
    assert (table.num_steps, table.num_quick_steps) == (20, 7) and "square at" in table.reason
