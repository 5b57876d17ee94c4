"""An initializer of a sharded table takes effect, or training raises."""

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
