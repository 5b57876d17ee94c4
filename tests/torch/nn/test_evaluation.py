"""Lookups without a gradient bring all rows up to date once that is cheaper. Steps batch all tables into one call."""

import pytest

import gradquorum as gq
from gradquorum.core.engine import get_engine

torch = pytest.importorskip("torch")
support = pytest.importorskip("tests.torch.nn.test_sparsify")
IDS, is_deferring, train, trained = support.IDS, support.is_deferring, support.train, support.trained
nn, gqt = torch.nn, gq.torch


@torch.inference_mode()
def rank_all(model):
    ids = torch.arange(9000)
    first, *later = [(model.table(ids), model.bag(ids.view(-1, 9)), model.table.weight[ids]) for _ in range(3)]
    torch.testing.assert_close(later, [first] * 2, rtol=0, atol=0)
    return first


def test_ranking_brings_rows_up_to_date_once_and_rounds_like_a_full_read(monkeypatch):
    saving, optimizer = trained()
    train(saving, optimizer, 1, after_step=saving.state_dict)
    train(saving, optimizer)
    model, optimizer = trained()
    train(model, optimizer, 1, after_step=lambda: [rank_all(model) for _ in range(7)])
    assert not is_deferring(model.table.weight) and not is_deferring(model.bag.weight)
    with monkeypatch.context() as patches:
        patches.setattr(get_engine(), "current_rows", None)
        rank_all(model)
    train(model, optimizer)
    assert is_deferring(model.table.weight)
    torch.testing.assert_close(model.state_dict(), saving.state_dict(), rtol=0, atol=0)


@pytest.mark.parametrize(
    "write",
    [
        lambda weight, optimizer: optimizer.step(),
        lambda weight, optimizer: weight.data.__setitem__(3, 0),
        lambda weight, optimizer: weight.data.mul_(2),
        lambda weight, optimizer: setattr(weight, "data", torch.ones_like(weight)),
        lambda weight, optimizer: nn.functional.embedding(IDS, weight, max_norm=0.1),
    ],
)
def test_evaluation_sees_writes_made_since_the_previous_evaluation(write):
    results = []
    for is_ours in True, False:
        model, optimizer = trained(is_ours)
        for _ in range(7):
            rank_all(model)
        write(model.table.weight, optimizer)
        results.append(rank_all(model))
    torch.testing.assert_close(*results)


@pytest.mark.parametrize("bad_id", [-1, 9000])
@pytest.mark.parametrize("prepare", [id, rank_all, nn.Module.state_dict])
@pytest.mark.parametrize("name", ["table", "bag"])
def test_bad_id_raises_as_in_pytorch(name, prepare, bad_id):
    errors = []
    for is_ours in True, False:
        prepare(model := trained(is_ours)[0])
        with torch.no_grad(), pytest.raises((IndexError, RuntimeError)) as error:
            getattr(model, name)(torch.tensor([[0, bad_id]]))
        errors.append(repr(error.value))
    assert errors[0] == errors[1]


def test_all_tables_are_updated_in_one_engine_call(monkeypatch):
    model, optimizer = trained()
    train(model, optimizer, 100)  # The first steps often empty the backlog.
    model.state_dict()
    train(model, optimizer, 2)
    sizes, step = [], get_engine().defer_adam_many
    monkeypatch.setattr(get_engine(), "defer_adam_many", lambda tasks, n: sizes.append(len(tasks)) or step(tasks, n))
    train(model, optimizer, 3)
    assert sizes == [2] * 3


@pytest.mark.parametrize("is_enabled", [False, True])
def test_small_table_stays_plain(is_enabled, request):
    model = nn.Sequential(nn.Embedding(6040, 32), nn.Linear(32, 1))
    if is_enabled:
        gqt.enable(quiet=True)
        request.addfinalizer(gqt.disable)
        optimizer = torch.optim.Adam(model.parameters())
    else:
        optimizer = gqt.optim.Adam(gqt.sparsify(model).parameters())
    train(model, optimizer)
    assert type(model[0].weight) is nn.Parameter
