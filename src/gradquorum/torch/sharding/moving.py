"""Turns whole tables into shards, and back. The parameters stay the same objects, so optimizers keep working."""

from __future__ import annotations

import contextlib
from collections.abc import Iterator, Sequence

import numpy as np
import torch
import torch.distributed as dist
from torch import Tensor
from torch.optim import Optimizer

from gradquorum.tables.initializers import Normal
from gradquorum.torch.modules import Usage
from gradquorum.torch.sharding.channel import Channel
from gradquorum.torch.sharding.gradient import ShardedTableGradient
from gradquorum.torch.sharding.group import ShardGroup
from gradquorum.torch.sharding.optimizers import shard_state
from gradquorum.torch.sharding.shard import AbstractShard, FixedShard, KeyedShard
from gradquorum.torch.sharding.weight import ShardedTable
from gradquorum.torch.weights.keyed import KeyedWeight
from gradquorum.torch.weights.optimizer_check import watch_optimizers
from gradquorum.torch.weights.sparsified import SparsifiedWeight, make_plain
from gradquorum.torch.weights.swapping import record_reducer_hooks, replace_table, wrappers_hooking


def distribute(tables: Sequence[Usage], process_group: dist.ProcessGroup) -> ShardGroup:
    """Shard tables, with rank 0's values. A table on ``meta`` is initialized as `nn.Embedding` would do it."""
    watch_optimizers()
    channel = Channel(process_group, len(tables))
    group = ShardGroup(channel, [_new_shard(usage, channel) for usage in tables])
    for usage, shard in zip(tables, group.shards, strict=True):
        channel.announce(f"the sharding of {shard.name}")
        # An earlier wrapper may still exist. Training through it cannot go unnoticed, because the step would raise.
        for earlier in wrappers_hooking(usage.weight):
            record_reducer_hooks(earlier, [])
        if type(usage.weight) is SparsifiedWeight:
            make_plain(usage.weight)  # Even if the swap fails, the rows and the moments are then up to date.
        if usage.weight.is_meta and isinstance(shard, FixedShard):
            shard.draw(Normal(0, 1))
            padding = np.array([one.padding_idx for one in usage.embeddings if one.padding_idx is not None], np.int64)
            shard.assign(padding, np.zeros((len(padding), 1)))
        else:
            shard.scatter()
        _replace(shard, ShardedTable(group, shard))
    return group


def _new_shard(usage: Usage, channel: Channel) -> AbstractShard:
    if type(usage.weight) is KeyedWeight:
        return KeyedShard(usage.name, usage.weight, channel)
    return FixedShard(usage.name, usage.weight, channel, usage.has_sparse_gradients)


@contextlib.contextmanager
def gathered(group: ShardGroup, optimizers: Sequence[Optimizer]) -> Iterator[None]:
    """Give every rank the whole tables, and these optimizers' state for them. Rank 0's changes to tables are kept."""
    # The shards stay as they are, so that a rank can leave the block with an exception without any collective.
    with contextlib.ExitStack() as undo:
        with torch.inference_mode(False):
            for optimizer in optimizers:
                for shard in group.shards:
                    _gather_state(group, shard, optimizer, undo)
            if is_outermost := not group.is_gathered:
                group.channel.announce("gathered()")
                for shard in group.shards:
                    group.forget_fetched(shard)
                    placeholder = ShardedTable(group, shard)
                    _replace(shard, shard.gather())
                    undo.callback(_replace, shard, placeholder)
                group.is_gathered = True
                undo.callback(setattr, group, "is_gathered", False)
        yield
        if is_outermost:
            group.channel.announce("the end of gathered()")
            for shard in group.shards:
                shard.scatter()


def _gather_state(group: ShardGroup, shard: AbstractShard, optimizer: Optimizer, undo: contextlib.ExitStack) -> None:
    if any(one is shard.weight for its_group in optimizer.param_groups for one in its_group["params"]):
        state = shard_state(optimizer, shard)
        group.channel.announce(f"gathered() with the state {sorted(state)} of {shard.name}")
        optimizer.state[shard.weight] = shard.gather_state(state)
        undo.callback(torch.inference_mode(False)(shard_state), optimizer, shard)


def _replace(shard: AbstractShard, content: Tensor) -> None:
    grad = shard.weight.grad
    replace_table(shard.name, shard.weight, content, grad if type(grad) is ShardedTableGradient else None)
