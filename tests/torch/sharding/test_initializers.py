"""An initializer of a sharded table takes effect, or training raises."""

import copy

import pytest

import gradquorum as gq

torch = pytest.importorskip("torch")
gqt = pytest.importorskip("gradquorum.torch")
support = pytest.importorskip("tests.torch.sharding.support")
make_fx = pytest.importorskip("torch.fx.experimental.proxy_tensor").make_fx
nn, on_ranks, wrap = torch.nn, support.on_ranks, support.wrap


@on_ranks
def test_apply_zeros_the_padding_row_of_each_table_in_a_sharded_stack():
    def init(module):
        if isinstance(module, (nn.Embedding, nn.EmbeddingBag)):
            nn.init.normal_(module.weight)
            if module.padding_idx is not None:
                module.weight.data[module.padding_idx] = 0

    for kind in gqt.StackedEmbedding, gqt.StackedEmbeddingBag:
        stack = kind([5, 6, 7], 4, padding_idx=[1, None, -1], device="meta")
        ddp = wrap(stack).apply(init)
        with ddp.gathered():
            assert (stack.weight == 0).all(1).nonzero().ravel().tolist() == [1, 17]


@on_ranks
def test_tracing_a_step_of_a_sharded_table_raises():
    ddp = wrap(support.Model(device="meta"))
    optimizer = gqt.optim.SGD(ddp.parameters(), lr=0.1)
    support.backward(ddp, 1)
    with pytest.raises(gq.InvalidArgumentError, match="outside the traced function"):
        make_fx(lambda: optimizer.step())()
    optimizer.step()


def initialize(model):
    nn.init.normal_(model.table.weight, std=0.01)
    return model


def train(ddp):
    support.train(ddp, gqt.optim.SGD(ddp.parameters(), lr=0.1), [1])


@on_ranks
def test_step_raises_until_an_initializer_on_meta_is_repeated():
    model = initialize(support.Model(device="meta"))
    ddp, head = wrap(model), model.head.weight.clone()
    model.table.weight.data[0] = 0
    for _ in range(2):
        with pytest.raises(gq.InvalidArgumentError, match=r"'table\.weight' to have the values of your initializer"):
            train(ddp)
    assert torch.equal(model.head.weight, head)
    initialize(model)
    train(ddp)


@on_ranks
def test_step_raises_while_most_rows_lack_the_initializer():
    model = initialize(support.Model(device="meta"))
    ddp = wrap(model)
    model.table.weight.data[: support.ROWS // 3] = 0.01
    with pytest.raises(gq.InvalidArgumentError, match="To keep the standard normal values"):
        train(ddp)
    model.table.weight.data[: support.ROWS * 3 // 4] = 0.01
    train(ddp)


@on_ranks
def test_copy_of_a_table_on_meta_trains_from_standard_normal_values():
    model = copy.deepcopy(support.Model(device="meta"))
    train(wrap(model))
    assert 0.5 < model.table(torch.arange(support.ROWS)).std() < 2


def assert_trains(ddp):
    with ddp.gathered():
        before = ddp.module.table.weight.detach().clone()
    train(ddp)
    with ddp.gathered():
        assert not torch.equal(ddp.module.table.weight, before)


@on_ranks
def test_checkpoint_whose_rows_equal_the_drawn_ones_counts_as_an_initializer(tmp_path):
    torch.manual_seed(0)
    gqt.save_checkpoint(tmp_path, wrap(support.Model(device="meta")))
    torch.manual_seed(0)
    ddp = wrap(initialize(support.Model(device="meta")))
    gqt.load_checkpoint(tmp_path, ddp)
    assert_trains(ddp)


@on_ranks
def test_own_reset_parameters_on_meta_makes_the_step_raise():
    class Small(nn.Embedding):
        def reset_parameters(self):
            self.weight.data.normal_(0, 0.01)

    model = support.Model()
    model.table = Small(support.ROWS, support.DIM, device="meta", dtype=torch.float64)
    with pytest.raises(gq.InvalidArgumentError, match="values of your initializer"):
        train(wrap(model))


@pytest.mark.parametrize("way", ["checkpoint", "gathered", "assignment", "scaling"])
@on_ranks
def test_table_that_is_filled_after_wrapping_trains(way, tmp_path):
    model = initialize(support.Model(device="meta"))
    ddp = wrap(model)
    if way == "checkpoint":
        gqt.save_checkpoint(tmp_path, wrap())
        gqt.load_checkpoint(tmp_path, ddp)
    elif way == "gathered":
        with ddp.gathered():
            initialize(model)
    elif way == "assignment":
        model.table.weight.data[torch.arange(support.ROWS)] = 0.5
    else:
        model.table.weight.data.mul_(0.01)
    assert_trains(ddp)


@on_ranks
def test_stack_on_meta_trains_with_its_default_values():
    for kind in gqt.StackedEmbedding, gqt.StackedEmbeddingBag:
        ddp = wrap(kind([5, 6], 4, padding_idx=0, device="meta"))
        gqt.optim.SGD(ddp.parameters(), lr=0.1).step()
        with ddp.gathered():
            assert (ddp.module.weight == 0).all(1).nonzero().ravel().tolist() == [0, 5]
