"""A table on ``meta`` starts as the program initialized it, or training raises."""

import copy

import numpy as np
import pytest

import gradquorum as gq
from gradquorum.ray import Target

torch = pytest.importorskip("torch")
gqt = pytest.importorskip("gradquorum.torch")
pytestmark = [pytest.mark.ray, pytest.mark.usefixtures("pooled")]


def total(model, ids):
    return model(ids).sum()


def test_first_use_raises_until_the_table_is_initialized_in_the_pool(tmp_path):
    model = torch.nn.Embedding(20, 3, device="meta")
    model.weight.data.normal_(0, 0.01)
    optimizer = torch.optim.SGD(model.parameters(), 0.5)
    with gqt.WorkerPool(model, 0, batches_per_step=1, target=Target(2), optimizer=optimizer) as pool:

        def train():
            for _ in pool.backward(total, [torch.tensor([1])]):
                optimizer.step()

        pool.parameters.assign("weight", np.arange(19), np.zeros((19, 3), np.float32))
        for use in train, lambda: model(torch.tensor([0])), lambda: gqt.save_checkpoint(tmp_path, model):
            with pytest.raises(gq.InvalidArgumentError, match=r"all rows of 'weight'.*After opening the pool"):
                use()
        pool.parameters.assign("weight", [19], np.zeros((1, 3), np.float32))
        train()
        assert model(torch.tensor([0, 1]))[:, 0].tolist() == [0, -0.5]


def test_initializers_run_on_the_shards():
    model, ids = torch.nn.Embedding(2000, 3, padding_idx=0, device="meta").requires_grad_(False), torch.arange(2000)
    with gqt.WorkerPool(model, 0, target=Target(2), optimizer=[]):
        model.reset_parameters()
        assert not model(ids)[0].any() and 0.9 < model(ids).std() < 1.1
        torch.nn.init.uniform_(model.weight, 1, 2)
        assert 1 <= model(ids).min() < 1.01 and 1.99 < model(ids).max() <= 2
        torch.nn.init.trunc_normal_(model.weight, std=0.02, a=-0.04, b=0.04)
        assert 0.039 < model(ids).abs().max() <= 0.04


@pytest.mark.parametrize("is_keyed", [False, True])
def test_next_pool_raises_until_it_has_loaded_the_rows_that_the_last_one_saved(tmp_path, is_keyed):
    model = gqt.KeyedEmbedding(3, device="meta") if is_keyed else torch.nn.Embedding(20, 3, device="meta")
    optimizer, ids = gqt.optim.SGD(model.parameters(), 0.5), torch.tensor([1])

    def open_pool():
        return gqt.WorkerPool(model, 0, batches_per_step=1, target=Target(2), optimizer=optimizer)

    def train(pool):
        for _ in pool.backward(total, [ids]):
            optimizer.step()

    def save():
        gqt.save_checkpoint(tmp_path, model, optimizer)

    with open_pool() as pool:
        if not is_keyed:
            model.reset_parameters()
        train(pool)
        saved = model(ids).detach()
        save()
    with open_pool():
        pass
    with open_pool() as pool:
        for use in train, lambda _: model(ids), lambda _: gqt.freeze(model), lambda _: save():
            with pytest.raises(gq.InvalidArgumentError, match=f"left in the checkpoint '{tmp_path}"):
                use(pool)
        gqt.load_checkpoint(tmp_path, model, optimizer)
        train(pool)
        torch.testing.assert_close(model(ids).detach(), saved - 0.5)


def test_next_pool_accepts_a_state_dict(tmp_path):
    model, ids = torch.nn.Embedding(2000, 3, device="meta"), torch.tensor([1])
    optimizer = torch.optim.SGD(model.parameters(), 0.5)

    def open_pool():
        return gqt.WorkerPool(model, 0, batches_per_step=1, target=Target(2), optimizer=optimizer, seed=0)

    def train(pool):
        for _ in pool.backward(total, [ids]):
            optimizer.step()

    with open_pool() as pool:
        model.reset_parameters()
        train(pool)
        with pool.gathered():
            state = copy.deepcopy(model.state_dict())
        gqt.save_checkpoint(tmp_path, model, optimizer)
    with open_pool() as pool:
        with pool.gathered():
            pass
        with pytest.raises(gq.InvalidArgumentError, match="left in the checkpoint"):
            train(pool)
        with pool.gathered():
            model.load_state_dict(state)
        train(pool)
        torch.testing.assert_close(model(ids).detach(), state["weight"][ids] - 0.5)


def test_each_table_of_a_stack_gets_its_own_padding_row():
    stack = gqt.StackedEmbedding([5, 6, 7], 4, padding_idx=[1, None, -1], device="meta")
    optimizer = torch.optim.SGD(stack.parameters(), 0.5)
    with gqt.WorkerPool(stack, 0, batches_per_step=1, target=Target(2), optimizer=optimizer) as pool:
        stack.reset_parameters()
        with pool.gathered():
            assert (stack.weight == 0).all(1).nonzero().ravel().tolist() == [1, 17]
