"""Lets our optimizers update shards, although their parameter groups hold the placeholders."""

from __future__ import annotations

import contextlib
from collections.abc import Iterator
from typing import Any

import numpy as np
import torch
from torch import Tensor
from torch.optim import Optimizer

from gradquorum.core.errors import InvalidArgumentError
from gradquorum.torch.sharding.gradient import ShardedTableGradient
from gradquorum.torch.sharding.group import GROUPS, parts_in
from gradquorum.torch.sharding.shard import AbstractShard, State
from gradquorum.torch.sharding.weight import ShardedTable
from gradquorum.torch.weights.row_operations import Rows


class ShardState(dict[str, Any]):
    """An optimizer's state for this rank's rows. A plain dict is a state for the whole table."""


def shard_state(optimizer: Optimizer, shard: AbstractShard) -> ShardState:
    """Return an optimizer's state for a shard. A state for the whole table is replaced by this rank's part of it."""
    state = optimizer.state[shard.weight]
    if type(state) is not ShardState:
        if isinstance(sums := state.get("sum"), Tensor) and sums.is_meta:  # Adagrad has seen the table on ``meta``.
            initial = torch.tensor(optimizer.defaults["initial_accumulator_value"], dtype=sums.dtype, device="cpu")
            state = state | {"sum": initial.expand(sums.shape)}
        state = optimizer.state[shard.weight] = ShardState(shard.select_state(state))
    return state


@contextlib.contextmanager
def groups_with_shards(optimizer: Optimizer) -> Iterator[list[dict[str, Any]]]:
    """Yield the parameter groups for one step, in which each shard stands in for its table."""
    if not GROUPS:
        yield optimizer.param_groups
        return
    shards: list[Tensor] = []
    try:
        yield [
            group | {"params": [_to_update(optimizer, parameter, shards) for parameter in group["params"]]}
            for group in optimizer.param_groups
        ]
    finally:
        for local in shards:
            local.grad = None
            optimizer.state.pop(local, None)


def _to_update(optimizer: Optimizer, parameter: Tensor, shards: list[Tensor]) -> Tensor:
    """Return the tensor that a step updates. A shard gets its table's gradient and state, and is added to `shards`."""
    if type(parameter) is not ShardedTable:
        if type(parameter.grad) is ShardedTableGradient or type(optimizer.state.get(parameter)) is ShardState:
            raise InvalidArgumentError(
                "step: the tables are gathered; train outside of `with ddp.gathered():`. Nothing has changed"
            )
        return parameter
    shard = parameter.shard
    parts = parts_in(shard)
    if parts is None:
        return shard.local
    if parts.unsent is not None:
        raise InvalidArgumentError(
            f"step: the gradient of {shard.name!r} has not reached the ranks that own its rows; call the "
            "DistributedDataParallel module and not the inner model, and run the last backward pass outside no_sync. "
            "If a batch does not use all parameters, pass find_unused_parameters=True. Nothing has changed"
        )
    shards.append(shard.local)
    optimizer.state[shard.local] = shard_state(optimizer, shard)
    mean = parts.mean or Rows(np.empty(0, np.int64), shard.local.new_empty(0, shard.spec.shape[1]))
    shard.local.grad = shard.as_gradient(mean)
    parameter.group.forget_fetched(shard)
    return shard.local


def check_state_is_whole(parameter: Tensor, state: State) -> None:
    """Raise if saving this optimizer state would save only one rank's rows."""
    is_sharded = type(state) is ShardState or type(parameter) is ShardedTable
    if state and is_sharded and not getattr(parameter, "passes_for_meta", False):
        raise InvalidArgumentError(
            "the optimizer's state is sharded over the ranks; save it with gq.torch.save_checkpoint, or inside "
            "`with ddp.gathered(optimizer):`. Both need all ranks"
        )
