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


def test_step_raises_until_an_initializer_on_meta_is_repeated():
    model = torch.nn.Embedding(20, 3, device="meta")
    torch.nn.init.normal_(model.weight, std=0.01)
    optimizer = torch.optim.SGD(model.parameters(), 0.5)
    with gqt.WorkerPool(model, 0, batches_per_step=1, target=Target(2), optimizer=optimizer) as pool:

        def train():
            for _ in pool.backward(total, [torch.tensor([1])]):
                optimizer.step()

        pool.parameters.assign("weight", [0], np.zeros((1, 3), np.float32))
        with pytest.raises(gq.InvalidArgumentError, match="values of your initializer"):
            train()
        pool.parameters.assign("weight", np.arange(20), np.zeros((20, 3), np.float32))
        train()
        assert model(torch.tensor([0, 1]))[:, 0].tolist() == [0, -0.5]


def test_reopened_pool_expects_an_initializer_or_a_checkpoint_only_after_a_write_on_meta(tmp_path):
    model = torch.nn.Embedding(20, 3, padding_idx=0, device="meta")
    optimizer = torch.optim.SGD(model.parameters(), 0.5)

    def open_pool():
        return gqt.WorkerPool(model, 0, batches_per_step=1, target=Target(2), optimizer=optimizer, seed=0)

    def train(pool):
        for _ in pool.backward(total, [torch.tensor([1])]):
            optimizer.step()

    with open_pool():
        pass
    with open_pool() as pool:
        train(pool)
        gqt.save_checkpoint(tmp_path, model, optimizer)
    torch.nn.init.normal_(model.weight, std=0.01)
    with open_pool():
        pass
    with open_pool() as pool:
        with pytest.raises(gq.InvalidArgumentError, match="values of your initializer"):
            train(pool)
        gqt.load_checkpoint(tmp_path, model, optimizer)  # Most of its rows are those that this pool has drawn.
        train(pool)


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


def test_next_pool_accepts_a_state_dict_whose_rows_are_mostly_those_of_its_seed(tmp_path):
    model, ids = torch.nn.Embedding(2000, 3, device="meta"), torch.tensor([1])
    optimizer = torch.optim.SGD(model.parameters(), 0.5)

    def open_pool():
        return gqt.WorkerPool(model, 0, batches_per_step=1, target=Target(2), optimizer=optimizer, seed=0)

    def train(pool):
        for _ in pool.backward(total, [ids]):
            optimizer.step()

    with open_pool() as pool:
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
    with gqt.WorkerPool(stack, 0, batches_per_step=1, target=Target(2), optimizer=optimizer) as pool, pool.gathered():
        assert (stack.weight == 0).all(1).nonzero().ravel().tolist() == [1, 17]
