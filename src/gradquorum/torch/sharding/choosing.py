"""Decides which tables `shard_tables` means."""

from __future__ import annotations

import logging
from collections.abc import Iterable

import torch
from torch import nn

from gradquorum.core.errors import InvalidArgumentError
from gradquorum.torch import _compat
from gradquorum.torch.nn.sparsify import is_small
from gradquorum.torch.sharding.group import GROUPS
from gradquorum.torch.survey import Usage, survey
from gradquorum.torch.tensors import SUPPORTED_DTYPES, gradient_dtype
from gradquorum.torch.weights.keyed.weight import KeyedWeight
from gradquorum.torch.weights.sparsified.weight import SparsifiedWeight

_logger = logging.getLogger("gradquorum")


def choose_tables(model: nn.Module, shard_tables: bool | Iterable[nn.Module], num_ranks: int) -> list[Usage]:
    """Return the tables to shard, in the model's order.

    Raises:
        InvalidArgumentError: a table that is listed or on ``meta`` cannot be sharded.
    """
    ignored = set(getattr(model, _compat.DDP_IGNORED, ()))
    usages = [usage for usage in survey(model) if usage.name not in ignored]
    if sharded := _already_sharded(usages, shard_tables):
        return sharded
    if shard_tables is False:
        return []
    tables = [usage for usage in usages if usage.embeddings or type(usage.weight) is KeyedWeight]
    if shard_tables is True:
        chosen = [one for one in tables if one.weight.is_meta or (_is_large(one) and not _why_not(one, num_ranks))]
    else:
        chosen = _listed(tables, shard_tables)
    names = {usage.name for usage in chosen}
    if name := next((usage.name for usage in usages if usage.weight.is_meta and usage.name not in names), None):
        raise InvalidArgumentError(f"module: only sharded tables may be on meta, but {name!r} is; create it on the CPU")
    for usage in chosen:
        if reason := _why_not(usage, num_ranks):
            raise InvalidArgumentError(
                f"shard_tables: {usage.name!r} cannot be sharded, because {reason}; to replicate it, create it on the "
                "CPU and do not list it"
            )
    if shard_tables is True and not chosen:
        reasons = [f"{one.name!r}, because {_why_not(one, num_ranks) or 'it is small'}" for one in tables[:3]]
        _logger.warning(
            "shard_tables=True shards nothing. %s",
            f"It skips {'; '.join(reasons)}" if tables else "Put each table into an nn.Embedding or nn.EmbeddingBag",
        )
    return chosen


def _already_sharded(usages: list[Usage], shard_tables: bool | Iterable[nn.Module]) -> list[Usage]:
    """Return the tables that an earlier wrapper has sharded. Raise unless the new one takes over exactly those."""
    groups = {id(shard.weight): group for group in GROUPS for shard in group.shards}
    sharded = [usage for usage in usages if id(usage.weight) in groups]
    if not sharded:
        return []
    group = groups[id(sharded[0].weight)]
    theirs = {id(shard.weight) for shard in group.shards}
    if isinstance(shard_tables, bool):
        wanted = [one for one in usages if shard_tables and (id(one.weight) in groups or one.weight.is_meta)]
    else:
        wanted = _listed(usages, shard_tables)
    if group.is_gathered or {id(one.weight) for one in wanted} != theirs or len(sharded) != len(theirs):
        raise InvalidArgumentError(
            f"module: another wrapper has sharded {[shard.name for shard in group.shards]}; wrap exactly these tables "
            "with shard_tables again, outside of gathered(), or load a checkpoint into a new model"
        )
    return sharded


def _is_large(usage: Usage) -> bool:
    return type(usage.weight) is KeyedWeight or not is_small(usage.weight)


def _listed(tables: list[Usage], modules: Iterable[nn.Module]) -> list[Usage]:
    if not isinstance(modules, Iterable):
        raise InvalidArgumentError(f"shard_tables: expected True, False or a list of embeddings, got {modules!r}")
    names = {id(owner): usage.name for usage in tables for owner, _ in usage.owners}
    listed = set()
    for module in modules:
        if id(module) not in names:
            raise InvalidArgumentError(f"shard_tables: expected embeddings that this wrapper covers, got {module!r}")
        listed.add(names[id(module)])
    return [usage for usage in tables if usage.name in listed]


def _why_not(usage: Usage, num_ranks: int) -> str | None:
    weight = usage.weight
    if weight.dtype not in SUPPORTED_DTYPES or gradient_dtype(weight) is not weight.dtype:
        return "it is neither float32 nor float64"
    if not (weight.is_cpu or weight.is_meta):
        return f"it is on {weight.device}"
    if type(weight) is KeyedWeight:
        return None
    if type(weight) not in (nn.Parameter, SparsifiedWeight) or weight.layout is not torch.strided:
        return "it is not a plain parameter"
    if not usage.is_table:
        return "another kind of layer shares it"
    if any(module.max_norm is not None or module.scale_grad_by_freq for module in usage.embeddings):
        return "it has max_norm or scale_grad_by_freq"
    if len(weight) < num_ranks or not weight.numel():
        return "some ranks would get nothing of it"
    return None
