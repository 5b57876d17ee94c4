"""The check for a leftover `zero_grad()`, and steps in the chief, also work with tables on the shards."""

import copy

import pytest

import gradquorum as gq

torch = pytest.importorskip("torch")
nn = torch.nn
from tests.torch.workers.pool.plain_loop import PlainLoop  # noqa: E402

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
    monkeypatch.setattr("gradquorum.torch.workers.pool.ray.placement.as_slices", lambda grad: ([1], torch.ones(1, 3)))
    model = nn.Embedding(25, 2, sparse=True)
    with pytest.raises(gq.InvalidArgumentError) as expected:
        gq.AccumulatorGroup({"weight": gq.SparseSpec("float32", (25, 2))}).apply({"weight": ([1], torch.ones(1, 3))})
    with gq.torch.WorkerPool(model, 0, target="ray", optimizer=torch.optim.SGD(model.parameters())) as pool:
        with pytest.raises(gq.InvalidArgumentError) as caught:
            next(pool.backward(lambda model, ids: model(ids).sum(), BATCHES))
        assert str(caught.value) == str(expected.value)


def test_function_that_starts_to_write_trains_the_shards_as_one_process_would():
    def loss_of(model, ids):
        if ids[0] > 6:
            model.seen.append(int(ids[0]))
        return model(ids % 5).square().sum() * (1 + len(model.seen))

    def train(loop, model, optimizer):
        model.seen = []
        for _ in loop.backward(loss_of, BATCHES):
            optimizer.step()

    plain = copy.deepcopy(model := nn.Embedding(5, 2, sparse=True))
    train(PlainLoop(plain, 2), plain, gq.torch.optim.SparseAdam(plain.parameters(), 0.1))
    optimizer = gq.torch.optim.SparseAdam(model.parameters(), 0.1)
    with gq.torch.WorkerPool(model, 1, batches_per_step=2, target="ray", optimizer=optimizer) as pool:
        train(pool, model, optimizer)
    assert pool.stats().num_steps_in_chief == 5
    torch.testing.assert_close((model.state_dict(), model.seen), (plain.state_dict(), plain.seen))
