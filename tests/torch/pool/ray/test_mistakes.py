"""The checks for a leftover `zero_grad()` and for running totals also work with tables on the shards."""

import copy

import pytest

import gradquorum as gq

torch = pytest.importorskip("torch")
nn = torch.nn

pytestmark = [
    pytest.mark.ray,
    pytest.mark.usefixtures("ray_cluster"),
    pytest.mark.filterwarnings("ignore:Sparse invariant checks are implicitly disabled"),
]
BATCHES = torch.arange(1, 25).split(2)


@pytest.mark.long
@pytest.mark.parametrize("set_to_none", [True, False])
def test_zero_grad_before_each_optimizer_step_raises(set_to_none):
    model = nn.Embedding(25, 2, sparse=True)
    optimizer = torch.optim.SGD(model.parameters())
    with (
        gq.torch.WorkerPool(model, 0, target="ray", optimizer=optimizer) as pool,
        pytest.raises(gq.InvalidArgumentError, match=r"Delete the zero_grad\(\)"),
    ):
        for _ in pool.backward(lambda model, ids: model(ids).sum(), BATCHES):
            optimizer.zero_grad(set_to_none)
            optimizer.step()


def test_table_gradient_of_the_wrong_shape_raises_before_it_is_sent(monkeypatch):
    monkeypatch.setattr("gradquorum.targets.ray.client.apply.Sender.prepare", lambda *_: pytest.fail("it was sent"))
    monkeypatch.setattr("gradquorum.torch.pool.ray.placement.as_slices", lambda grad: ([1], torch.ones(1, 3)))
    model = nn.Embedding(25, 2, sparse=True)
    with pytest.raises(gq.InvalidArgumentError) as expected:
        gq.AccumulatorGroup({"weight": gq.SparseSpec("float32", (25, 2))}).apply({"weight": ([1], torch.ones(1, 3))})
    with gq.torch.WorkerPool(model, 0, target="ray", optimizer=torch.optim.SGD(model.parameters())) as pool:
        with pytest.raises(gq.InvalidArgumentError) as caught:
            next(pool.backward(lambda model, ids: model(ids).sum(), BATCHES))
        assert str(caught.value) == str(expected.value)


def test_rehearsal_of_a_growing_value_leaves_no_trace_on_the_shards():
    def loss_of(model, ids):
        if model.keeps_largest:
            model.largest = max(model.largest, int(ids.max()))
        return model(ids % 5).square().sum()

    def train(model, keeps_largest):
        model.largest, model.keeps_largest = 0, keeps_largest
        optimizer = gq.torch.optim.SparseAdam(model.parameters(), 0.1)
        with gq.torch.WorkerPool(model, 0, batches_per_step=2, target="ray", optimizer=optimizer) as pool:
            for _ in pool.backward(loss_of, BATCHES):
                optimizer.step()
        return model.state_dict(), pool.stats()[0].batches

    model = nn.Embedding(5, 2, sparse=True)
    expected, num_batches = train(copy.deepcopy(model), False)
    torch.testing.assert_close(train(model, True), (expected, num_batches + 2), rtol=0, atol=0)
