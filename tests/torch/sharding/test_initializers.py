"""An initializer of a sharded table takes effect, and a table from ``meta`` needs one."""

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
    ddp = wrap()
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


class Small(nn.Embedding):
    def reset_parameters(self):
        self.weight.data.normal_(0, 0.01)


def on_meta():
    model = support.Model()
    model.table = nn.Embedding(support.ROWS, support.DIM, padding_idx=0, device="meta", dtype=torch.float64)
    return model


BEFORE_WRAPPING = {
    "nothing": lambda table: None,
    "init": lambda table: nn.init.normal_(table.weight, std=0.01),
    "data": lambda table: table.weight.data.normal_(0, 0.02),
    "truncated": lambda table: nn.init.trunc_normal_(table.weight, std=0.02),
    "own method": Small.reset_parameters,
}


def uninitialized():
    return pytest.raises(
        gq.InvalidArgumentError, match=r"all rows of 'table\.weight'.*After wrapping.*reset_parameters"
    )


@pytest.mark.parametrize("before", BEFORE_WRAPPING)
@on_ranks
def test_first_use_raises_until_the_table_is_initialized_after_wrapping(before, tmp_path):
    BEFORE_WRAPPING[before]((model := on_meta()).table)
    ddp = wrap(model := copy.deepcopy(model))
    model.table.weight.data[0] = 0
    for use in train, lambda ddp: model.table(torch.tensor([0])), lambda ddp: gqt.save_checkpoint(tmp_path, ddp):
        with uninitialized():
            use(ddp)
    model.table.reset_parameters()
    rows = model.table(torch.arange(support.ROWS))
    assert not rows[0].any() and 0.5 < rows.std() < 2
    train(ddp)


@on_ranks
def test_first_use_raises_while_any_element_lacks_a_value():
    ddp = wrap(model := on_meta())
    weight = model.table.weight.data
    for write in (
        lambda: weight.mul_(0.01),
        lambda: weight.__setitem__(slice(-1), 1),
        lambda: weight.__setitem__((-1, 0), 1),
    ):
        write()
        with uninitialized():
            train(ddp)
    weight[-1] = 1
    train(ddp)


def assert_trains(ddp):
    with ddp.gathered():
        before = ddp.module.table.weight.detach().clone()
    train(ddp)
    with ddp.gathered():
        assert not torch.equal(ddp.module.table.weight, before)


@pytest.mark.parametrize("way", ["checkpoint", "gathered", "assignment", "filling"])
@on_ranks
def test_table_that_is_filled_after_wrapping_trains(way, tmp_path):
    ddp = wrap(model := on_meta())
    if way == "checkpoint":
        gqt.save_checkpoint(tmp_path, wrap())
        gqt.load_checkpoint(tmp_path, ddp)
    elif way == "gathered":
        with ddp.gathered():
            initialize(model)
    elif way == "assignment":
        model.table.weight.data[torch.arange(support.ROWS)] = 0.5
    else:
        model.table.weight.data.fill_(0.01)
    assert_trains(ddp)
