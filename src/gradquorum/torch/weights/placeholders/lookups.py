"""The forward passes of `Embedding` and `EmbeddingBag` for tables whose rows are not stored in the weight.

A forward pass reads the rows of the unique ids, and builds its output from them.

``factors`` is short for ``per_sample_weights``. ``member`` is the table's name, for error messages.
"""

from __future__ import annotations

from typing import Any

import numpy as np
import torch
from numpy.typing import NDArray
from torch.nn.functional import embedding_bag

from gradquorum.core.engine.records import IdGroups
from gradquorum.core.errors import InvalidArgumentError
from gradquorum.core.inputs.arrays import as_index_vector
from gradquorum.torch import _compat
from gradquorum.torch.bags import Bags, sum_bags
from gradquorum.torch.weights.placeholders.table import AbstractTableWeight
from gradquorum.torch.weights.placeholders.tracing import record


def contains(weight: AbstractTableWeight, ids: object) -> torch.Tensor:
    """Return for each id whether it has a row."""
    if _compat.is_tracing():  # Under `torch.jit.trace`, record a call that runs again whenever the trace runs.
        return record(contains, weight, ids)
    return torch.from_numpy(weight.contains(weight.check_ids(ids))).to(weight.device)


def embed(weight: AbstractTableWeight, input: Any, padding_idx: int | None, is_training: bool = True) -> Any:
    """Compute the forward pass of `Embedding`."""
    if _compat.is_tracing():
        return record(embed, weight, input, padding_idx, is_training)
    if _is_jagged(input):
        values = embed(weight, input.values(), padding_idx, is_training)
        return torch.nested.nested_tensor_from_jagged(values, input.offsets(), input.lengths())
    given = weight.check_ids(input)
    _, rows = weight.look_up(given, padding_idx, initialize_missing=is_training, per_id=True)
    return rows.to(weight.device, weight.dtype)


def embed_bags(
    weight: AbstractTableWeight,
    input: Any,
    offsets: Any,
    factors: Any,
    mode: str,
    include_last_offset: bool,
    padding_idx: int | None,
    is_training: bool = True,
) -> Any:
    """Compute the forward pass of `EmbeddingBag`."""
    if _compat.is_tracing():
        return record(embed_bags, weight, input, offsets, factors, mode, include_last_offset, padding_idx, is_training)
    if _is_jagged(input):
        input, offsets, factors = flatten_jagged(weight.member, input, offsets, factors)
        include_last_offset = True
    if factors is None and padding_idx is None and has_one_id_per_bag(input, offsets, include_last_offset):
        return as_bags(embed(weight, input.reshape(-1), None, is_training), mode)
    given = weight.check_ids(input)
    bounds = check_bounds(weight.member, given, offsets, include_last_offset)
    if factors is not None:
        if mode != "sum" or factors.shape != given.shape:
            raise InvalidArgumentError(
                f"{weight.member}: per_sample_weights: expected mode='sum' and the ids' shape {list(given.shape)}, "
                f"got mode={mode!r} and {list(factors.shape)}"
            )
        factors = factors.reshape(-1).cpu()
    groups, rows = weight.look_up(given, padding_idx, initialize_missing=is_training)
    return pool_rows(rows, groups, bounds, factors, mode, padding_idx).to(weight.device, weight.dtype)


def has_one_id_per_bag(ids: object, offsets: object, include_last_offset: bool) -> bool:
    """Return whether a bag's lookup is that of an `Embedding`, which is cheaper."""
    if type(ids) is not torch.Tensor or ids.is_nested or _compat.is_transformed():
        return False
    if offsets is None:
        return ids.shape[1:] == (1,)
    if type(offsets) is not torch.Tensor or offsets.dtype is not ids.dtype or ids.ndim != 1:
        return False
    count = len(ids) + include_last_offset
    return offsets.shape == (count,) and np.array_equal(offsets.numpy(force=True), np.arange(count))


def as_bags(rows: torch.Tensor, mode: str) -> torch.Tensor:
    """Return the result for bags of one row each. Like any other mean, it is in memory that PyTorch can resize."""
    return rows if mode == "sum" else rows.clone()


def _is_jagged(thing: object) -> bool:
    return isinstance(thing, torch.Tensor) and thing.layout is torch.jagged


def flatten_jagged(
    member: str, bags: Any, offsets: object, factors: Any
) -> tuple[torch.Tensor, torch.Tensor, torch.Tensor | None]:
    """Flatten a nested tensor to `(ids, offsets, factors)`. The offsets are as with `include_last_offset=True`."""
    if offsets is not None:
        raise InvalidArgumentError(
            f"{member}: offsets: expected None, because a nested tensor has its own offsets, got {offsets}"
        )
    bags = bags.contiguous()
    if factors is None:
        return bags.values(), bags.offsets(), None
    if not _is_jagged(factors) or not torch.equal(factors.contiguous().offsets(), bags.offsets()):
        raise InvalidArgumentError(
            f"{member}: per_sample_weights: expected a nested tensor with the offsets of the ids, got {factors.shape}"
        )
    return bags.values(), bags.offsets(), factors.contiguous().values()


def pool_rows(
    rows: torch.Tensor,
    groups: IdGroups,
    bounds: NDArray[np.int64],
    factors: torch.Tensor | None,
    mode: str,
    padding_idx: int | None,
) -> torch.Tensor:
    """Return one pooled row per bag, given the rows of the unique ids."""
    padding = groups.place_of(padding_idx)
    # `sum_bags` computes neither a maximum nor the gradient of `factors`, so those cases use PyTorch's kernel.
    if mode == "max" or (factors is not None and factors.requires_grad):
        places, starts = torch.from_numpy(groups.places), torch.from_numpy(bounds[:-1])
        pooled = embedding_bag(places, rows, starts, mode=mode, per_sample_weights=factors, padding_idx=padding)
    else:
        bags = Bags(groups.places, bounds, None if factors is None else factors.to(rows.dtype).numpy().copy())
        kept = bags.without(padding)
        # `transposed` lists the bags that contain each unique id, for the backward pass. It may include the padding id,
        # because the backward pass of `look_up` discards that row's gradient.
        pooled = sum_bags(rows, kept, bags.transposed(groups))
        if mode == "mean":
            pooled = pooled / kept.divisors(pooled)
    return pooled


def check_bounds(member: str, given: NDArray[np.int64], offsets: Any, include_last_offset: bool) -> NDArray[np.int64]:
    """Validate the offsets. Return the start of each bag in the flattened ids, followed by the last bag's end."""
    if given.ndim == 2 and offsets is None:
        return np.arange(len(given) + 1, dtype=np.int64) * int(given.shape[1])
    bounds = None if offsets is None else as_index_vector(offsets)
    if given.ndim != 1 or bounds is None or bounds.ndim != 1:
        raise InvalidArgumentError(
            f"{member}: expected ids [bags, size] without offsets, or ids [n] with offsets [bags], got "
            f"ids {list(given.shape)} and offsets {None if bounds is None else list(bounds.shape)}"
        )
    got = bounds
    if not include_last_offset:
        bounds = np.append(bounds, len(given))
    if not len(bounds) or bounds[0] != 0 or bounds[-1] != len(given) or (bounds[1:] < bounds[:-1]).any():
        raise InvalidArgumentError(
            f"{member}: offsets: expected ascending values from 0 to {'exactly' if include_last_offset else 'at most'} "
            f"{len(given)}, the number of ids, got {got}"
        )
    return bounds
