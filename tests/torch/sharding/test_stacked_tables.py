"""Stacked tables work under DDP, replicated and sharded."""

import pytest
import torch
import torch.distributed as dist
from torch import nn

import gradquorum as gq
import gradquorum.torch as gqt
from tests.torch.sharding.support import on_ranks, wrap
from tests.torch.stacking import Program

pytestmark = pytest.mark.linux


def shard(stack):
    return wrap(stack, shard_tables=[stack.embedding])


@pytest.mark.parametrize("is_ours", [False, True])
@on_ranks
def test_replicated_stack_trains_like_separate_tables(is_ours):
    for seed in range(6):
        program = Program(seed, min_rows=70_000 if is_ours else 1)
        ddp = (gqt if is_ours else nn.parallel).DistributedDataParallel(program.stack)
        program.train(ddp, program.make_optimizer(ddp, gqt.optim), range(3), ranks=[dist.get_rank()])
        program.train_separate(steps=range(3), ranks=range(3))
        program.assert_same_tables()


@on_ranks
def test_sharded_stack_trains_and_resumes_like_separate_tables(tmp_path):
    for seed in range(6):
        for steps in range(2), range(2, 4):
            program = Program(seed, min_rows=50)
            ddp = shard(program.stack)
            optimizer = program.make_optimizer(ddp, gqt.optim)
            if steps.start:
                gqt.load_checkpoint(tmp_path / str(seed), ddp, optimizer)
            program.train(ddp, optimizer, steps, ranks=[dist.get_rank()])
            gqt.save_checkpoint(tmp_path / str(seed), ddp, optimizer)
        program.train_separate(steps=range(4), ranks=range(3))
        with ddp.gathered():
            program.assert_same_tables()


@pytest.mark.parametrize("resets", [False, True])
@on_ranks
def test_each_table_on_meta_gets_its_own_padding_row(resets):
    for kind in gqt.StackedEmbedding, gqt.StackedEmbeddingBag:
        with torch.device("meta"):
            stack = kind([5, 6, 7], 4, padding_idx=[1, None, -1])
        ddp = wrap(stack)
        if resets:
            stack.reset_parameters()
        with ddp.gathered():
            assert (stack.weight == 0).all(1).nonzero().ravel().tolist() == [1, 17]


@on_ranks
def test_bad_id_on_one_rank_raises_before_anything_is_sent():
    ddp = shard(gqt.StackedEmbedding([5, 6], 4))
    ids = torch.tensor([4, 5])
    with torch.no_grad():
        before = ddp(ids)
        if dist.get_rank() == 1:
            with pytest.raises(IndexError, match="table 0"):
                ddp(torch.tensor([5, 5]))
        assert ddp(ids).equal(before)


@on_ranks
def test_wrapper_allows_uneven_lookups():
    ddp = shard(gqt.StackedEmbedding([5, 6], 4, padding_idx=0))
    with torch.no_grad(), ddp.uneven_lookups():
        for _ in range(dist.get_rank()):
            assert ddp(torch.tensor([4, 0])).any(1).tolist() == [True, False]


@on_ranks
def test_checkpoint_with_other_sizes_leaves_the_shards_unchanged(tmp_path):
    gqt.save_checkpoint(tmp_path, shard(gqt.StackedEmbedding([6, 5], 4)))
    ddp, ids = shard(gqt.StackedEmbedding([5, 6], 4)), torch.tensor([4, 5])
    before = ddp.module(ids).detach()
    with pytest.raises(gq.InvalidArgumentError, match="sizes_5_6"):
        gqt.load_checkpoint(tmp_path, ddp)
    assert ddp.module(ids).equal(before)


@on_ranks
def test_conversions_reject_sharded_tables():
    ddp = shard(gqt.StackedEmbedding([5, 6], 4))
    with pytest.raises(gq.InvalidArgumentError, match="gathered"):
        ddp.module.to_tables()
    with pytest.raises(gq.InvalidArgumentError, match=r"tables\[0\].*sharded"):
        gqt.StackedEmbedding.from_tables([ddp.module.embedding])
