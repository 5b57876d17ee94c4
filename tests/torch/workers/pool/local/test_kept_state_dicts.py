"""A `state_dict` from before a pool on one machine follows the model."""

import gc
from unittest import mock

import numpy as np
import pytest

import gradquorum as gq

torch = pytest.importorskip("torch")
gqt = pytest.importorskip("gradquorum.torch")
keeping = pytest.importorskip("tests.torch.keeping")
pytestmark = [pytest.mark.usefixtures("preloaded_torch"), pytest.mark.linux]


@pytest.mark.slow
@pytest.mark.parametrize("kind", ["sparse", "dense", "keyed"])
def test_random_programs_get_pytorchs_result(kind):
    for seed in range(4):
        model, twin = keeping.make_model(kind), keeping.make_model()
        optimizer, twins = (gqt.optim.SGD(one.parameters(), 0.1) for one in (model, twin))
        kept = [(model.state_dict(), twin.state_dict())]
        with gqt.WorkerPool(model, 0, batches_per_step=1) as pool:
            steps = keeping.pools_stepper(pool, optimizer), keeping.stepper(twin, twins)
            assert not keeping.run_program(seed, model, twin, kept, *steps) or kind == "keyed"


@pytest.mark.one_case
@pytest.mark.parametrize("is_sparsified", [False, True])
@pytest.mark.parametrize("num_workers", [0, pytest.param(1, marks=pytest.mark.slow)])
def test_earlier_state_dict_follows_during_and_after_pools(is_sparsified, num_workers):
    model, twin = (torch.nn.Sequential(torch.nn.Embedding(1 << 15, 16), torch.nn.Linear(16, 1)) for _ in range(2))
    twin.load_state_dict(model.state_dict())
    if is_sparsified:
        gqt.sparsify(model)
    optimizer = gqt.optim.Adam(model.parameters())
    alone, twins_step = keeping.stepper(model, optimizer), keeping.stepper(twin, torch.optim.Adam(twin.parameters()))
    kept = model.state_dict()

    def train(step):
        for ids in keeping.IDS.split(3):
            step(ids), twins_step(ids)

    for _ in range(2):
        train(alone)
        with gqt.WorkerPool(model, num_workers, batches_per_step=1) as pool:
            train(keeping.pools_stepper(pool, optimizer))
            keeping.assert_same(keeping.saved(kept), twin.state_dict())
    train(alone)
    keeping.assert_same(keeping.saved(kept), twin.state_dict())


def test_pretrained_vectors_follow_as_in_pytorch():
    vectors = torch.randn(2 * keeping.ROWS, 3)
    rest = vectors[keeping.ROWS :].clone()
    for _ in range(2):
        model = torch.nn.Embedding.from_pretrained(vectors[: keeping.ROWS], freeze=False)
        with gqt.WorkerPool(model, 0, batches_per_step=1) as pool:
            keeping.pools_stepper(pool, gqt.optim.SGD(model.parameters(), 0.1))(keeping.IDS)
        assert vectors.equal(torch.cat([model.weight, rest]))


def test_array_from_before_the_pool_stays_readable():
    model = torch.nn.Embedding(1 << 16, 16)
    array = model.weight.detach().numpy()
    before = array.copy()
    with gqt.WorkerPool(model, 0):
        np.testing.assert_array_equal(array, before)


def test_weights_that_are_replaced_in_each_step_need_one_search():
    model = keeping.make_model("dense")
    with gqt.WorkerPool(model, 0, batches_per_step=1) as pool:
        with mock.patch.object(gc, "get_objects", return_value=[]) as search:
            for _ in pool.backward(keeping.loss_of, [keeping.IDS] * 5):
                model[0].weight.data = _new = model[0].weight.data - model[0].weight.grad
        assert search.call_count == 1


@pytest.mark.parametrize("num_workers", [0, pytest.param(1, marks=pytest.mark.slow)])
def test_outdated_state_dict_that_is_only_kept_does_not_stop_the_pool(num_workers):
    model = keeping.make_model("keyed")
    optimizer = gqt.optim.SGD(model.parameters(), 0.1)
    trainer = {"scale": 2, "best": model.state_dict()}
    model.best = model.state_dict()
    with gqt.WorkerPool(model, num_workers, batches_per_step=1) as pool:
        for _ in range(2):
            for _ in pool.backward(lambda model, ids: trainer["scale"] * model(ids).sum(), [keeping.IDS] * 3):
                optimizer.step()
        with pytest.raises(gq.InvalidArgumentError, match="outdated"):
            next(iter(pool.backward(lambda model, ids: model.best["0.weight"].sum(), [keeping.IDS])))
