"""Writes to a sharded table that need no gathering. Each is a collective, and rank 0's values count."""

from __future__ import annotations

import functools
import zlib
from collections.abc import Callable, Sequence
from typing import Any

import numpy as np
import torch
from torch import Tensor

from gradquorum.core.errors import InvalidArgumentError
from gradquorum.tables.settings import check_ids
from gradquorum.torch.nn.stacked import PaddingRow
from gradquorum.torch.patches import Function
from gradquorum.torch.sharding.channel import Ints
from gradquorum.torch.sharding.shard import FixedShard
from gradquorum.torch.weights.base import name_of
from gradquorum.torch.weights.placeholders.initializers import as_drawing
from gradquorum.torch.weights.placeholders.remote import AbstractRemoteTable
from gradquorum.torch.weights.sparsified.watched import flushed_memory

Write = Callable[[], None]


_ARITHMETIC = frozenset({"fill_", "mul_", "div_", "__idiv__", "add_", "sub_", "clamp_", "clip_"})


def as_write(shard: FixedShard, function: Function, args: Sequence[Any], kwargs: dict[str, Any]) -> Write | None:
    """Validate a call whose first argument is the table. Return a function that runs it, or None if none can."""
    name = name_of(function)
    if drawing := as_drawing(name, args, kwargs):
        return functools.partial(shard.draw, drawing)
    write = None
    if name == "__setitem__":
        write = _as_assignment(shard, *args[1:])
    elif name == "copy_" and len(args) > 1:
        write = _as_assignment(shard, slice(None), args[1])
    elif name in _ARITHMETIC and not any(getattr(one, "ndim", 0) for one in (*args[1:], *kwargs.values())):
        write = functools.partial(_apply, shard, function, args[1:], kwargs)
    if write and args[0].requires_grad and torch.is_grad_enabled():
        raise InvalidArgumentError(f"{name}: {shard.name!r} requires a gradient; write to it under torch.no_grad()")
    return write


def _apply(shard: FixedShard, function: Function, others: Sequence[Any], kwargs: dict[str, Any]) -> None:
    numbers = [one if one is None or isinstance(one, str) else float(one) for one in (*others, *kwargs.values())]
    shard.channel.announce(f"{name_of(function)} of {shard.name} with {numbers}")
    function(flushed_memory(shard.local, name_of(function)), *others, **kwargs)
    shard.note_write()


def split_index(shard: FixedShard, index: Any) -> tuple[Ints | range, int | slice] | None:
    """Return the validated ids and the columns that an index selects, or None if it selects something else."""
    num_rows = shard.spec.shape[0]
    rows, columns = index if type(index) is tuple and len(index) == 2 else (index, ...)
    rows, columns = (slice(None) if one is ... else one for one in (rows, columns))
    if type(columns) not in (int, slice):
        return None
    if isinstance(rows, slice):
        return range(num_rows)[rows], columns
    if not isinstance(rows, (int, np.integer, list, range, np.ndarray, Tensor)):
        return None
    ids = rows.numpy(force=True) if isinstance(rows, Tensor) else np.asarray(rows)
    if ids.dtype == np.bool_ and ids.shape == (num_rows,):
        return np.flatnonzero(ids), columns
    if (ids.dtype.kind != "i" and ids.size) or (isinstance(rows, list) and ids.ndim > 1):
        return None
    ids = ids.astype(np.int64)
    ids[(ids < 0) & (ids >= -num_rows)] += num_rows
    return check_ids(shard.name, shard.spec, ids.ravel()).reshape(ids.shape), columns


def _as_assignment(shard: FixedShard, index: object, value: object) -> Write | None:
    selection = split_index(shard, list(index.rows) if isinstance(index, PaddingRow) else index)
    if selection is None or isinstance(value, AbstractRemoteTable) or getattr(value, "is_meta", False):
        return None
    ids, columns = selection
    row_shape = np.empty(shard.spec.shape[1])[columns].shape
    shape = (len(ids), *row_shape) if isinstance(ids, range) else ids.shape + row_shape
    rows = (
        value.detach() if isinstance(value, Tensor) else torch.as_tensor(value, dtype=shard.local.dtype, device="cpu")
    )
    try:
        rows = rows.expand((1,) * (rows.ndim - len(shape)) + shape).reshape(-1, *row_shape)
    except RuntimeError:
        raise InvalidArgumentError(
            f"{shard.name}: expected values that broadcast to {list(shape)}, got {list(rows.shape)}"
        ) from None
    which = ids if isinstance(ids, range) else f"{ids.size} ids with the checksum {zlib.crc32(ids.tobytes())}"

    def assign() -> None:
        shard.channel.announce(f"a write to {shard.name} at {which}, {columns}")
        shard.assign(ids if isinstance(ids, range) else ids.ravel(), rows, columns)

    return assign
