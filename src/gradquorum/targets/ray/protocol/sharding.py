"""Decides which actors hold the gradients, and joins the shards' results."""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from typing import Any

import numpy as np
from numpy.typing import NDArray

from gradquorum.core.inputs.specs import AccumulatorSpec, DenseSpec
from gradquorum.targets.ray.protocol.pieces import MAX_INLINE_BYTES

_INT64 = np.dtype(np.int64)


def holds_rows(spec: AccumulatorSpec, num_shards: int, resources: Mapping[str, object]) -> bool:
    """Return whether the coordinator of a new accumulator should hold and merge the gradients, in place of a shard.

    That saves a call for each gradient. Large dense gradients gain nothing, and a dense member of unknown shape may be
    large. A user who passes `resources` has chosen the node for the rows. A user who sets `max_bytes` expects rounds
    to fill the object store, which then has no room for the merged rows that an update sends to the shard.
    """
    if num_shards > 1 or resources or spec.options.max_bytes is not None:
        return False
    dense_bytes = 0
    for member in spec.members.values():
        if isinstance(member, DenseSpec):
            if not member.shape or None in member.shape:
                return False
            dense_bytes += math.prod(member.shape) * member.dtype.itemsize  # type: ignore[arg-type]  # No None is left.
    return dense_bytes <= MAX_INLINE_BYTES


def dense_shard(member: int, num_shards: int) -> int:
    """Return the shard that holds a dense array. `member` is the array's index among the accumulator's tensors."""
    return member % num_shards


def owned_copy(array: NDArray[Any], dtype: np.dtype[Any]) -> NDArray[Any]:
    """Return a writable copy of an array from Ray.

    The copy has the given `dtype` object, because an unpickled dtype would fail an `is` comparison with NumPy's own.
    """
    copied = np.empty(array.shape, dtype)
    copied[...] = array
    return copied


def join_results(
    results: Sequence[tuple[NDArray[np.int64], NDArray[Any], NDArray[np.int64]]], dtype: np.dtype[Any]
) -> tuple[NDArray[np.int64], NDArray[Any], NDArray[np.int64]]:
    """Join each shard's ``(ids, rows, counts)`` into new arrays, sorted by id. No id may occur on two shards.

    `counts` holds the number of gradients that contained each id.
    """
    if len(results) == 1:
        indices, values, counts = results[0]
        return owned_copy(indices, _INT64), owned_copy(values, dtype), owned_copy(counts, _INT64)
    together = np.concatenate([indices for indices, _, _ in results])
    order = np.argsort(together, kind="stable")  # Each shard's ids are sorted, which makes a stable sort fast.
    position = np.empty(len(order), np.intp)
    position[order] = np.arange(len(order))
    values = np.empty((len(order), *results[0][1].shape[1:]), dtype)
    counts = np.empty(len(order), np.int64)
    begin = 0
    for ids, rows, touched in results:
        at = position[begin : begin + len(ids)]
        values[at], counts[at] = rows, touched
        begin += len(ids)
    return owned_copy(together[order], _INT64), values, counts
