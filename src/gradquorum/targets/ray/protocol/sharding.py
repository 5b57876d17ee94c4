"""Decides which actors hold the gradients, and joins the shards' results."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any

import numpy as np
from numpy.typing import NDArray

from gradquorum.core.engine.partition import aligned

SMALL_BYTES = 100_000
"""Ray sends a message of up to about this size without its object store. An array of this size is cheap to copy."""
_INT64 = np.dtype(np.int64)


def dense_shard(member: int, num_shards: int) -> int:
    """Return the shard that holds a dense array. `member` is the array's index among the accumulator's tensors."""
    return member % num_shards


def owned(array: NDArray[Any], dtype: np.dtype[Any]) -> NDArray[Any]:
    """Return an array from a reply as one that the user may change and keep. A large, writable one is not copied.

    The result has the given `dtype` object, because an unpickled dtype would fail an `is` comparison with NumPy's own.
    """
    if array.nbytes > SMALL_BYTES and array.flags.writeable:
        return array.view(dtype)
    copied = np.empty(array.shape, dtype)
    copied[...] = array
    return copied


def owned_copies(views: Mapping[str, NDArray[Any]]) -> dict[str, NDArray[Any]]:
    """Copy arrays. The large ones share one allocation, which is twice as fast to fill because it gets huge pages.

    A small array gets its own allocation, so that a caller who keeps a bias does not keep the whole model.
    """
    sizes = {name: aligned(view.nbytes) for name, view in views.items() if view.nbytes > SMALL_BYTES}
    memory, copies, offset = np.empty(sum(sizes.values()), np.uint8), {}, 0
    for name, view in views.items():
        copies[name] = np.ndarray(view.shape, view.dtype.char, memory[offset:] if name in sizes else None)
        copies[name][...] = view
        offset += sizes.get(name, 0)
    return copies


def join_results(
    results: Sequence[tuple[NDArray[np.int64], NDArray[Any], NDArray[np.int64]]], dtype: np.dtype[Any]
) -> tuple[NDArray[np.int64], NDArray[Any], NDArray[np.int64]]:
    """Join each shard's ``(ids, rows, counts)`` into new arrays, sorted by id. No id may occur on two shards.

    `counts` holds the number of gradients that contained each id.
    """
    if len(results) == 1:
        indices, values, counts = results[0]
        return owned(indices, _INT64), owned(values, dtype), owned(counts, _INT64)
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
    return owned(together[order], _INT64), values, counts
