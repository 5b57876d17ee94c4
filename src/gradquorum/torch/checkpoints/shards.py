"""What `save_checkpoint` and `load_checkpoint` do besides, if tables are sharded over DDP's ranks."""

from __future__ import annotations

import contextlib
from collections.abc import Iterator, Sequence

import torch
from torch import nn
from torch.optim import Optimizer

from gradquorum.core.errors import InvalidArgumentError
from gradquorum.core.system.signals import HeldSignals
from gradquorum.tables.checkpoint import Manifest
from gradquorum.torch.checkpoints.optimizers import has_own_state, innermost_of, with_hooks
from gradquorum.torch.checkpoints.ranks import Ranks
from gradquorum.torch.checkpoints.trees import ModelDecoder
from gradquorum.torch.sharding.group import GROUPS
from gradquorum.torch.sharding.optimizers import ShardState, set_shard_state, shard_state
from gradquorum.torch.sharding.shard import AbstractShard
from gradquorum.torch.sharding.weight import ShardedTable, groups_in
from gradquorum.torch.steps.kinds import group_of
from gradquorum.torch.weights.keyed.weight import KeyedWeight
from gradquorum.torch.weights.sparsified.moments import flush_moments


@contextlib.contextmanager
def on_all_ranks(operation: str, model: nn.Module) -> Iterator[Ranks | None]:
    """Run the block together with the ranks that share the model's tables. Yield None if all its tables are whole."""
    groups = groups_in(model)
    if len(groups) > 1:
        raise InvalidArgumentError(
            f"model: expected the sharded tables of one wrapper, got those of {len(groups)}; call {operation} for each "
            "wrapper, with its own folder and optimizers"
        )
    with contextlib.ExitStack() as stack:
        for shard in _shards_in(model):
            if type(shard.weight) is KeyedWeight:  # This gathered table is temporary, so it must not keep any state.
                stack.callback(shard.weight.own.detach_optimizer_state)
        ranks = None
        if groups:
            stack.enter_context(HeldSignals()).hold()  # A handler that saves would mix its collectives with ours.
            stack.enter_context(groups[0].channel.exclusively(operation))
            ranks = Ranks(groups[0].channel, operation)
            if operation == "save_checkpoint" and (reason := groups[0].why_inconsistent(operation)):
                raise InvalidArgumentError(
                    f"{reason}; nothing was saved. To stop cleanly, let a signal handler only set a flag, and have all "
                    "ranks save between two steps"
                )
            stack.enter_context(ranks.together())
        yield ranks


def _shards_in(model: nn.Module) -> list[AbstractShard]:
    """Return the shards of a model's tables, even while they are gathered."""
    ids = set(map(id, model.parameters()))
    return [shard for group in GROUPS for shard in group.shards if id(shard.weight) in ids]


def unwrapped(model: nn.Module) -> nn.Module:
    """Return the module of a wrapper with sharded tables, and any other model as it is."""
    if isinstance(model, nn.parallel.DistributedDataParallel) and _shards_in(model):
        module: nn.Module = model.module
        return module
    return model


def as_saved(model: nn.Module, folder: str, manifest: Manifest) -> nn.Module:
    """Return `unwrapped(model)`, unless the saved names start with ``module.``, as those of other wrappers do."""
    module = unwrapped(model)
    if module is model or hasattr(module, "module"):
        return module
    saved_modules = ModelDecoder(folder, manifest).read(versions=None)["versions"] or {}
    return model if "module" in saved_modules else module


@contextlib.contextmanager
def plain_states(model: nn.Module, optimizers: Sequence[Optimizer]) -> Iterator[None]:
    """Give the optimizers a plain, up-to-date dict for each shard of the model, for the length of the block.

    Raises:
        InvalidArgumentError: an optimizer has the state of a shard, which would be taken for that of a whole table.
    """
    with contextlib.ExitStack() as undo:
        with torch.inference_mode(False):
            for optimizer, shard in _owners(model, optimizers) if GROUPS else ():
                state = optimizer.state[shard.weight] = shard_state(optimizer, shard)
                undo.callback(_guard_state, optimizer, shard)
                flush_moments(state)
        yield


def _guard_state(optimizer: Optimizer, shard: AbstractShard) -> None:
    set_shard_state(optimizer, shard, optimizer.state[shard.weight])


def _owners(model: nn.Module, optimizers: Sequence[Optimizer]) -> list[tuple[Optimizer, AbstractShard]]:
    """Return each pair of an optimizer and a shard that it updates."""
    owners = []
    tables = {id(one): one for one in model.parameters() if type(one) is ShardedTable}
    plain = [innermost_of(one) for one in optimizers if not has_own_state(one)]
    for optimizer in with_hooks(optimizers):
        for parameter, state in optimizer.state.items():
            if type(state) is ShardState and state and id(parameter) not in tables:
                raise InvalidArgumentError(
                    "optimizer: it has a sharded state for a table that is gathered, or is not in this model; pass the "
                    "whole model, outside of `gathered()` or inside `with ddp.gathered(optimizer):`"
                )
        for table in tables.values():
            if group_of(optimizer, table) is not None:
                if optimizer not in plain:
                    raise InvalidArgumentError(f"optimizer: {table.member} is sharded; pass its optimizer unwrapped")
                owners.append((optimizer, table.shard))
    return owners
