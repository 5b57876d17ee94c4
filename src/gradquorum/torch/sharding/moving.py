"""Turns whole tables into shards, and back. The parameters stay the same objects, so optimizers keep working."""

from __future__ import annotations

import contextlib
import functools
from collections.abc import Callable, Iterator, Sequence

import numpy as np
import torch
import torch.distributed as dist
from torch import Tensor, nn
from torch.optim import Optimizer

from gradquorum.core.engine.checksums import checksum
from gradquorum.core.errors import InvalidArgumentError
from gradquorum.core.system.signals import HeldSignals
from gradquorum.torch import _compat
from gradquorum.torch.sharding.channel import Channel
from gradquorum.torch.sharding.gradient import ShardedTableGradient
from gradquorum.torch.sharding.group import ShardGroup
from gradquorum.torch.sharding.optimizers import set_shard_state, shard_state
from gradquorum.torch.sharding.shard import AbstractShard, FixedShard, KeyedShard, per_row_entries
from gradquorum.torch.sharding.weight import ShardedTable
from gradquorum.torch.survey import Usage
from gradquorum.torch.weights.base import memory_of
from gradquorum.torch.weights.keyed.copies import Copies
from gradquorum.torch.weights.keyed.weight import KeyedWeight, checksum_of
from gradquorum.torch.weights.optimizer_check import watch_optimizers
from gradquorum.torch.weights.placeholders.initializers import patch_initializers
from gradquorum.torch.weights.sparsified.weight import SparsifiedWeight, make_plain
from gradquorum.torch.weights.state_dicts import SaveGuard, tracking
from gradquorum.torch.weights.swapping import (
    free_for_swap,
    held_error,
    record_reducer_hooks,
    replace_table,
    wrappers_hooking,
)


def distribute(tables: Sequence[Usage], process_group: dist.ProcessGroup) -> ShardGroup:
    """Shard tables, with rank 0's values. A table on ``meta`` gets only its padding rows."""
    if type(weight := tables[0].weight) is ShardedTable:  # `choose_tables` has checked that they are one group's.
        if weight.group.channel.ranks != dist.get_process_group_ranks(process_group):
            raise InvalidArgumentError(
                f"process_group: expected the ranks {weight.group.channel.ranks}, which store {weight.member!r}; to "
                "change them, save a checkpoint, and load it into a new model"
            )
        return weight.group
    watch_optimizers()
    patch_initializers()
    channel = Channel(process_group, len(tables))
    group = ShardGroup(channel, [_new_shard(usage, channel) for usage in tables])
    for usage in tables:
        # An earlier wrapper may still exist. Training through it cannot go unnoticed, because the step would raise.
        for earlier in wrappers_hooking(usage.weight):
            record_reducer_hooks(earlier, [])
    _agree_to_move(group, "the sharding of the tables")
    differing = _differing_from_rank_0(group, "the tables' values")
    for usage, shard in zip(tables, group.shards, strict=True):
        if type(usage.weight) is SparsifiedWeight:
            make_plain(usage.weight)  # Even if the swap fails, the rows and the moments are then up to date.
        if usage.weight.is_meta and isinstance(shard, FixedShard):
            shard.clear()
            padding = np.array(usage.padding_rows, np.int64)
            shard.assign(padding, torch.zeros(len(padding), 1, device="cpu"))
        else:
            shard.scatter()
        with group.reader.copies[shard].leaving(shard.weight):
            _replace(shard, ShardedTable(group, shard))
    for shard in differing:
        group.reader.forget_fetched(shard)
    return group


def _differing_from_rank_0(group: ShardGroup, operation: str) -> list[AbstractShard]:
    """Return the whole tables that rank 0's values will change on this rank. A keyed table notices that itself."""
    checksums = [0] * len(group.shards)
    for index, shard in enumerate(group.shards):
        if isinstance(shard, FixedShard) and shard.weight.is_cpu and group.channel.size > 1:
            checksums[index] = checksum(shard.weight.detach().contiguous().view(torch.uint8).numpy())
    first = group.channel.announce(operation, flags=checksums).flags[0]
    return [shard for shard, ours, theirs in zip(group.shards, checksums, first, strict=True) if ours != theirs]


def _new_shard(usage: Usage, channel: Channel) -> AbstractShard:
    if type(usage.weight) is KeyedWeight:
        return KeyedShard(usage.name, usage.weight, channel)
    return FixedShard(usage.name, usage.weight, channel, usage.has_sparse_gradients)


def _agree_to_move(group: ShardGroup, operation: str) -> None:
    """Raise on all ranks if one of them cannot swap a table."""
    are_held = group.channel.announce(operation, flags=[not free_for_swap(one.weight) for one in group.shards]).flags
    for rank, index in np.argwhere(are_held).tolist():
        raise held_error(f"{operation}: {group.shards[index].name} on rank {rank}")


@contextlib.contextmanager
def gathered(group: ShardGroup, model: nn.Module, optimizers: Sequence[Optimizer]) -> Iterator[None]:
    """Give every rank the whole tables, and these optimizers' state for them. Rank 0's changes to tables are kept."""
    is_outermost = not group.is_gathered
    is_mixed = None
    # The shards stay as they are, so that a rank can leave the block with an exception without any collective.
    with contextlib.ExitStack() as undo:
        with torch.inference_mode(False), HeldSignals() as signals:
            signals.hold()
            for optimizer in optimizers:
                for shard in group.shards:
                    _gather_state(shard, optimizer, undo)
            if is_outermost:
                _agree_to_move(group, "gathered()")
                reason = group.why_inconsistent("gathered()")
                _gather_tables(group, undo)
                undo.enter_context(tracking())
                if reason:  # Do not raise yet, because the block may be about to load a good state.
                    is_mixed = _guard_mixed_tables(group, model, reason, undo)
        yield
        if is_outermost:
            with HeldSignals() as signals:
                signals.hold()
                differing = _differing_from_rank_0(group, "the end of gathered()")
                is_repaired = (
                    is_mixed and not group.channel.announce("the end of a repair", flags=is_mixed()).flags[0, 0]
                )
                for shard in group.shards:
                    shard.scatter()
                    if is_repaired:
                        shard.last_step = 0
                undo.close()
                for shard in differing:
                    group.reader.forget_fetched(shard)


def _gather_tables(group: ShardGroup, undo: contextlib.ExitStack) -> None:
    for shard, copies in group.reader.copies.items():
        group.reader.drop_rows(shard)
        whole = shard.gather()
        if isinstance(whole, KeyedWeight):
            whole.own.adopt_copies(copies)
        else:
            whole = nn.Parameter(copies.returned(whole.detach()))
        _replace(shard, whole)
        undo.callback(_restore_placeholder, group, shard)
    group.is_gathered = True
    undo.callback(setattr, group, "is_gathered", False)
    for shard, copies in group.reader.copies.items():
        if isinstance(shard, FixedShard):  # A keyed table checks this itself, and may be about to load the copy.
            copies.check_unwritten(shard.name)


def _guard_mixed_tables(
    group: ShardGroup, model: nn.Module, reason: str, undo: contextlib.ExitStack
) -> Callable[[], bool]:
    """Make `state_dict` raise until other values are loaded. Return the function that says whether it still does."""
    weights = [shard.weight for shard in group.shards]
    mixed = list(map(checksum_of, weights))

    def is_mixed() -> bool:
        return list(map(checksum_of, weights)) == mixed

    advice = "so it cannot be saved. Load a good state with load_state_dict or gq.torch.load_checkpoint"
    guard = SaveGuard(is_mixed, functools.partial(InvalidArgumentError, f"{reason}, {advice}"))
    for module in model.modules():
        if any(one is weight for one in module.parameters(recurse=False) for weight in weights):
            undo.enter_context(module.register_state_dict_pre_hook(guard))
    return is_mixed


def _gather_state(shard: AbstractShard, optimizer: Optimizer, undo: contextlib.ExitStack) -> None:
    if not any(one is shard.weight for group in optimizer.param_groups for one in group["params"]):
        return
    state = shard_state(optimizer, shard)
    shard.channel.announce(f"gathered() with the state {sorted(state)} of {shard.name}")
    whole = shard.gather_state(state)
    if whole:
        optimizer.state[shard.weight] = whole
    else:
        optimizer.state.pop(shard.weight, None)
    undo.callback(_scatter_state, shard, optimizer)
    if isinstance(shard, FixedShard):  # The step count beside these copies follows the training.
        copies = Copies()
        for column in per_row_entries(whole).values():
            copies.add(column)
        shard.leftovers.append(copies)


@torch.inference_mode(False)
def _scatter_state(shard: AbstractShard, optimizer: Optimizer) -> None:
    set_shard_state(optimizer, shard, shard_state(optimizer, shard))


@torch.inference_mode(False)
def _restore_placeholder(group: ShardGroup, shard: AbstractShard) -> None:
    with group.reader.copies[shard].leaving(shard.weight):
        _put_placeholder(shard, ShardedTable(group, shard))


def _put_placeholder(shard: AbstractShard, placeholder: ShardedTable) -> None:
    weight = shard.weight
    if free_for_swap(weight):
        _replace(shard, placeholder)
        return
    # A profiler holds the table, but training must go on. Without a swap, the placeholder lacks `__torch_dispatch__`.
    # Code that bypasses `__torch_function__` then reads NaN instead of raising.
    with _compat.unguarded():
        weight.data = memory_of(placeholder)
    weight.__class__ = ShardedTable
    vars(weight).update(vars(placeholder))


def _replace(shard: AbstractShard, content: Tensor) -> None:
    grad = shard.weight.grad
    replace_table(shard.name, shard.weight, content, grad if type(grad) is ShardedTableGradient else None)
