"""A kept `state_dict` follows tables on Ray or raises, and closing the pool discards no trained rows."""

import copy

import pytest

import gradquorum as gq
from gradquorum.ray import Target

torch = pytest.importorskip("torch")
gqt = pytest.importorskip("gradquorum.torch")
keeping = pytest.importorskip("tests.torch.keeping")
pytestmark = [pytest.mark.ray, pytest.mark.usefixtures("pooled")]
KINDS = ["sparse", "keyed"]


def start(model, optimizer=None):
    is_on_meta = model[0].weight.is_meta
    optimizer = optimizer or gqt.optim.SGD(model.parameters(), 0.1)
    pool = gqt.WorkerPool(model, 0, batches_per_step=1, target=Target(1), optimizer=optimizer)
    if is_on_meta and not isinstance(model[0], gqt.KeyedEmbedding):
        model[0].reset_parameters()
    return pool, keeping.pools_stepper(pool, optimizer)


def on_meta(kind):
    if kind == "keyed":
        return torch.nn.Sequential(gqt.KeyedEmbedding(3, device="meta"), torch.nn.Linear(3, 1))
    return torch.nn.Sequential(torch.nn.Embedding(keeping.ROWS, 3, device="meta"), torch.nn.Linear(3, 1))


@pytest.mark.one_case
@pytest.mark.parametrize("kind", KINDS)
@pytest.mark.parametrize("seed", range(3))
def test_random_programs_get_pytorchs_result_or_an_error(kind, seed):
    model, twin = keeping.make_model(kind), keeping.make_model()
    kept = [(model.state_dict(), twin.state_dict())]
    pool, step = start(model)
    with pool:
        twins_step = keeping.stepper(twin, torch.optim.SGD(twin.parameters(), 0.1))
        keeping.run_program(seed, model, twin, kept, step, twins_step, pool.gathered)


def test_assign_before_the_optimizers_step_keeps_the_gradient():
    model = torch.nn.Sequential(torch.nn.Embedding(4, 1, sparse=True))
    optimizer = gqt.optim.SGD(model.parameters(), 1.0)
    with gqt.WorkerPool(model, 0, batches_per_step=1, target=Target(1), optimizer=optimizer) as pool:
        for _ in pool.backward(lambda model, ids: model(ids).sum(), [torch.tensor([1])]):
            pool.parameters.assign("0.weight", [1], [[10.0]])
            optimizer.step()
    assert model[0].weight[1].item() == 9


@pytest.mark.parametrize("kind", KINDS)
def test_state_dict_raises_once_the_shards_have_changed_the_table(kind, tmp_path):
    model = keeping.make_model(kind)
    kept = model.state_dict()
    pool, step = start(model)
    with pool:
        pool.parameters.save(tmp_path)
        changes = step, lambda _: pool.parameters.load(tmp_path), lambda _: pool.parameters.assign("0.weight", [1], row)
        row = torch.ones(1, 3, dtype=torch.float64)
        for change in changes:
            keeping.saved(kept)
            change(keeping.IDS)
            with pytest.raises(gq.InvalidArgumentError, match=r"outdated copy of 0\.weight"):
                keeping.saved(kept)
            with pool.gathered():
                kept = model.state_dict()
    keeping.assert_same(keeping.saved(kept), model.state_dict())
    keeping.stepper(model, gqt.optim.SGD(model.parameters(), 0.1))(keeping.IDS)
    if kind != "keyed":
        keeping.assert_same(kept, model.state_dict())


@pytest.mark.parametrize("kind", KINDS)
def test_failed_save_leaves_the_earlier_file(kind, tmp_path):
    model = keeping.make_model(kind)
    kept = model.state_dict()
    torch.save(kept, path := tmp_path / "model.pt")
    before = path.read_bytes()
    pool, step = start(model)
    with pool:
        step(keeping.IDS)
        with pytest.raises(gq.InvalidArgumentError, match="outdated copy"):
            torch.save(kept, path)
    assert path.read_bytes() == before


def test_optimizer_state_from_gathered_raises_after_a_step():
    model = keeping.make_model("sparse")
    optimizer = gqt.optim.Adagrad(model.parameters(), 0.1)
    pool, step = start(model, optimizer)
    with pool:
        with pool.gathered():
            kept = optimizer.state_dict()
        with pool.gathered():
            keeping.assert_same(keeping.saved(kept)["state"], optimizer.state_dict()["state"])
        step(keeping.IDS)
        with pytest.raises(gq.InvalidArgumentError, match="outdated copy"):
            keeping.saved(kept)


@pytest.mark.parametrize("keeps_state_dict", [False, True])
def test_pretrained_vectors_stay_the_programs_own(keeps_state_dict):
    vectors = torch.randn(keeping.ROWS, 3)
    expected = vectors + 1
    model = torch.nn.Sequential(torch.nn.Embedding.from_pretrained(vectors, freeze=False, sparse=True))
    kept = model.state_dict() if keeps_state_dict else None
    pool, _ = start(model)
    with pool:
        vectors += 1
    assert vectors.equal(expected) and (model[0].weight + 1).equal(expected)
    if kept:
        keeping.stepper(model, gqt.optim.SGD(model.parameters(), 0.1))(keeping.IDS)
        keeping.assert_same(kept, model.state_dict())
        assert vectors.equal(expected)


@pytest.mark.parametrize("kind", KINDS)
def test_write_that_misses_the_shards_raises(kind):
    model = keeping.make_model(kind)
    kept = model.state_dict()
    pool, step = start(model)
    with pool:
        for use in model, step:
            kept["0.weight"].mul_(2)
            with pytest.raises(gq.InvalidArgumentError, match="was modified"):
                use(keeping.IDS)
        kept["0.weight"].zero_()
        with pool.gathered():
            model.load_state_dict(kept)
        assert not model[0](keeping.IDS).any()


@pytest.mark.parametrize("kind", KINDS)
@pytest.mark.parametrize("last", ["step", "edit"])
def test_closing_fetches_meta_tables_with_unsaved_rows(kind, last, tmp_path):
    pool, step = start(model := on_meta(kind))
    with pool:
        step(keeping.IDS)
        gqt.save_checkpoint(tmp_path, model)
        if last == "step":
            step(keeping.IDS)
        else:
            with pool.gathered():
                model.load_state_dict(model.state_dict() | {"0.weight": torch.ones(keeping.ROWS, 3)})
        rows = model[0](keeping.IDS).detach()
    assert keeping.saved(model.state_dict())["0.weight"].equal(rows)


@pytest.mark.parametrize("kind", KINDS)
def test_closing_keeps_unsaved_rows_that_do_not_fit_on_the_shards(kind, tmp_path, monkeypatch):
    pool, step = start(model := on_meta(kind))
    with pool:
        step(keeping.IDS)
        rows = model[0](keeping.IDS).detach()
        monkeypatch.setattr("gradquorum.torch.workers.pool.ray.tables.available_bytes", lambda: 10, raising=False)
        with pytest.raises(gq.ResourceExhaustedError, match="save_checkpoint"):
            pool.close()
        gqt.save_checkpoint(tmp_path, model)
    assert model[0].weight.is_meta
    for save in model.state_dict, copy.deepcopy(model).state_dict, lambda: keeping.saved(model):
        with pytest.raises(gq.InvalidArgumentError, match=tmp_path.name):
            save()
    with start(model)[0]:
        gqt.load_checkpoint(tmp_path, model)
        assert model[0](keeping.IDS).equal(rows)
