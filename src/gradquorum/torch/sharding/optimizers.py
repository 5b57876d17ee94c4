"""Lets our optimizers update shards, although their parameter groups hold the placeholders."""

from __future__ import annotations

import contextlib
from collections import UserDict
from collections.abc import Iterator
from typing import Any

import numpy as np
import torch
from torch import Tensor
from torch.optim import Optimizer
from torch.optim.adagrad import Adagrad

from gradquorum.core.errors import InvalidArgumentError
from gradquorum.core.system.signals import HeldSignals
from gradquorum.torch.sharding.gradient import ShardedTableGradient
from gradquorum.torch.sharding.group import GROUPS, parts_in
from gradquorum.torch.sharding.shard import AbstractShard, State
from gradquorum.torch.sharding.weight import ShardedTable
from gradquorum.torch.weights.partial import InMemory, PartialTensor
from gradquorum.torch.weights.placeholders.tracing import is_traced
from gradquorum.torch.weights.row_operations import Rows

_SHARDED_STATE = (
    "an optimizer's state that is sharded over the ranks; read or change it inside `with ddp.gathered(optimizer):`"
)


class ShardState(UserDict[str, Any], dict[str, Any]):  # type: ignore[misc]
    """An optimizer's state for this rank's rows. A plain dict is a state for the whole table.

    The entries are in `data`. The program gets a guard for each one that has a value per row. This class
    derives from `dict` only because code that walks an optimizer's state tests for that. C code that reads a
    dict directly, as `json` does, sees no entries.
    """

    __ne__ = object.__ne__

    def __reduce__(self) -> tuple[object, ...]:
        return ShardState, (), vars(self)

    def __getitem__(self, name: str) -> Any:
        value = self.data[name]
        if not isinstance(value, Tensor) or not value.ndim:
            return value
        if type(value) is PartialTensor:
            return value.alias(_SHARDED_STATE, has_all_rows=False)
        return PartialTensor(value, InMemory(value), _SHARDED_STATE)

    def __setitem__(self, name: str, value: Any) -> None:
        if type(value) is PartialTensor and value.numel():  # A keyed table stores the rows of an empty guard itself.
            value = value.rows("an assignment")
        self.data[name] = value


def _is_sharded(state: State) -> bool:
    """Return whether a state is a `ShardState`, or a dict that the program has built from the guards of one."""
    if isinstance(state, ShardState):
        return True
    return any(type(one) is PartialTensor and not one.has_all_rows for one in state.values())


def shard_state(optimizer: Optimizer, shard: AbstractShard) -> State:
    """Return an optimizer's state for a shard. Of a state for the whole table, select this rank's part."""
    state: State = optimizer.state.get(shard.weight, {})
    if isinstance(state, ShardState):
        return state.data
    if _is_sharded(state):
        return ShardState(state).data
    if isinstance(optimizer, Adagrad) and ("sum" not in state or _is_unallocated(optimizer, state)):
        sums = torch.full_like(shard.local, optimizer.defaults["initial_accumulator_value"])
        return {"step": torch.tensor(0.0, device="cpu")} | state | {"sum": sums}
    return dict(shard.select_state(state))


def set_shard_state(optimizer: Optimizer, shard: AbstractShard, state: State) -> None:
    """Store a shard's state. An empty one gets no entry, because libraries take any entry as proof of a step."""
    if not state:
        optimizer.state.pop(shard.weight, None)
    elif getattr(optimizer.state.get(shard.weight), "data", None) is not state:
        guarded = ShardState()
        guarded.data = state  # A keyed table recognizes its state by identity.
        optimizer.state[shard.weight] = guarded


def _is_unallocated(optimizer: Optimizer, state: State) -> bool:
    """Return whether this is what Adagrad's constructor made for a placeholder, or for a table on ``meta``."""
    sums = state.get("sum")
    if not isinstance(optimizer, Adagrad) or not isinstance(sums, Tensor) or state.get("step"):
        return False
    if sums.is_meta:
        return True
    return sums.stride() == (0, 0) and bool((sums[:1] == optimizer.defaults["initial_accumulator_value"]).all())


def whole_state(optimizer: Optimizer, parameter: Tensor, state: State) -> State:
    """Return a state for `state_dict`. Raise if it has only one rank's rows."""
    is_in_checkpoint = type(parameter) is ShardedTable and parameter.passes_for_meta  # It unwraps a `ShardState`.
    if not (isinstance(state, ShardState) if is_in_checkpoint else _is_sharded(state)):
        is_placeholder = type(parameter) is ShardedTable and not is_in_checkpoint
        if is_placeholder and _is_unallocated(optimizer, state):  # A copy of the sums would have the table's size.
            return {name: value for name, value in state.items() if name != "sum"}
        return state
    if not state:
        return {}
    remedy = "enter the block as `with ddp.gathered(optimizer):`"
    if type(parameter) is ShardedTable:
        remedy = (
            "call gq.torch.save_checkpoint(folder, ddp, optimizer) on all ranks, in place of a trainer's own saving"
        )
    raise InvalidArgumentError(f"the optimizer's state is sharded over the ranks; {remedy}")


@contextlib.contextmanager
def groups_with_shards(optimizer: Optimizer) -> Iterator[list[dict[str, Any]]]:
    """Yield the parameter groups for one step, in which each shard stands in for its table."""
    tables = _tables_of(optimizer) if GROUPS else []
    if not tables:
        yield optimizer.param_groups
        return
    if is_traced():
        raise InvalidArgumentError(
            f"step: a tracer cannot record the update of the sharded table {tables[0].member!r}; call step outside the "
            "traced function. Nothing has changed"
        )
    with contextlib.ExitStack() as undo:
        undo.enter_context(HeldSignals()).hold()  # No checkpoint may see half a step.
        for group in {table.group for table in tables}:
            undo.enter_context(group.channel.exclusively("step"))
        updated = [table for table in tables if _prepare_shard(optimizer, table.shard, undo)]
        yield [
            group | {"params": [one.shard.local if type(one) is ShardedTable else one for one in group["params"]]}
            for group in optimizer.param_groups
        ]
        for table in updated:
            table.group.note_step(table.shard)
            while table.shard.leftovers:
                table.shard.leftovers.pop().expire(table.member)


def _tables_of(optimizer: Optimizer) -> list[ShardedTable]:
    parameters = [one for group in optimizer.param_groups for one in group["params"]]
    others = [one for one in parameters if type(one) is not ShardedTable]
    for parameter in others if any(group.is_gathered for group in GROUPS) else ():
        if type(parameter.grad) is ShardedTableGradient or type(optimizer.state.get(parameter)) is ShardState:
            raise InvalidArgumentError(
                "step: the tables are gathered; train outside of `with ddp.gathered():`. Nothing has changed"
            )
    return list({id(one): one for one in parameters if type(one) is ShardedTable}.values())


def _prepare_shard(optimizer: Optimizer, shard: AbstractShard, undo: contextlib.ExitStack) -> bool:
    """Lend a shard its table's gradient and state. Return False if the table has no gradient."""
    parts = parts_in(shard)
    if parts is None:
        return False
    if parts.unsent is not None:
        raise InvalidArgumentError(
            f"step: the gradient of {shard.name!r} has not reached the ranks that own its rows; call the "
            "DistributedDataParallel module and not the inner model, and run the last backward pass outside no_sync. "
            "If a batch does not use all parameters, pass find_unused_parameters=True. Nothing has changed"
        )
    optimizer.state[shard.local] = shard_state(optimizer, shard)
    undo.callback(_finish_shard, optimizer, shard)
    mean = parts.mean or Rows(torch.from_numpy(np.empty(0, np.int64)), shard.local.new_empty(0, shard.spec.shape[1]))
    shard.local.grad = shard.as_gradient(mean)
    return True


def _finish_shard(optimizer: Optimizer, shard: AbstractShard) -> None:
    shard.local.grad = None
    set_shard_state(optimizer, shard, optimizer.state.pop(shard.local))
