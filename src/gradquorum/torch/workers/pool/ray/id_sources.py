"""Infers which parts of a batch are the ids that an embedding was called with.

`lookahead.py` uses the result to prefetch the rows for later batches. The inference only compares values, so it needs
no knowledge of the model. It may be wrong, so use it only as a hint.
"""

from __future__ import annotations

import itertools
from collections import deque
from collections.abc import Hashable, Iterable, Iterator
from typing import Any, NamedTuple

import numpy as np
import torch
from numpy.typing import NDArray

Ids = NDArray[np.int64]
Path = tuple[Hashable, ...]
"""The keys, positions and attribute names that lead from a batch to one of its arrays."""
Arrays = dict[Path, NDArray[Any]]

_MAX_PARTS = 2048
"""At most this many objects in a batch are searched. Also, an axis that is longer than this is never sliced."""
_MAX_COLUMNS = 16
"""`_find_combined_sources` tries an array's columns one by one only if there are at most this many."""
_SAMPLE = 8
"""The number of examples that `_offsets` compares first, to reject a mismatch quickly.

It is also the smallest batch from which nonzero `IdSource.offsets` are inferred.
"""
_DTYPES = (torch.int64, torch.int32, torch.int16, torch.uint8, torch.uint64, torch.float32, torch.float64)


class IdSource(NamedTuple):
    """The hypothesis that the ids are ``array[cut] + offsets``, where `array` is found at `path` in each batch.

    The offsets are nonzero if several input fields share one table, each field with its own range of rows.
    """

    path: Path
    cut: tuple[slice, ...] = ()
    offsets: Ids | int = 0

    def read(self, arrays: Arrays) -> Ids:
        """Return a batch's ids as a new vector. The vector is empty if the batch has a different structure."""
        try:
            return (_as_ids(arrays[self.path][self.cut]) + self.offsets).ravel()
        except (LookupError, ValueError):
            return np.empty(0, np.int64)


def arrays_in(batch: object) -> Arrays:
    """Return views of a batch's tensors and arrays that may hold ids. Some models store ids in float tensors."""
    arrays: Arrays = {}
    waiting = deque[tuple[Path, object]]([((), batch)])
    room = _MAX_PARTS
    while waiting:
        path, part = waiting.popleft()
        if type(part) is torch.Tensor and _is_plain(part):
            part = part.numpy(force=True)
        if type(part) is not np.ndarray:
            for key, child in itertools.islice(_children(part), room):
                waiting.append(((*path, key), child))
                room -= 1
        elif part.size and (part.dtype.kind in "iu" or (part.dtype.kind == "f" and part.ndim <= 2)):
            arrays[path] = np.atleast_1d(part)
    return arrays


def find_sources(arrays: Arrays, ids: Ids) -> list[IdSource]:
    """Return sources that together produce all of `ids`, or an empty list if there are none."""
    shifted = []
    for path, array in arrays.items():
        for index in _slices_of_size(array, len(ids)):
            part = array[index]
            offsets = _offsets(part, ids.reshape(part.shape))
            if offsets is None:
                continue
            if not offsets.any():
                return [IdSource(path, index)]
            if len(part) >= _SAMPLE:
                shifted.append(IdSource(path, index, offsets))
    return shifted[:1] or _find_combined_sources(arrays, np.unique(ids))


def _is_plain(tensor: torch.Tensor) -> bool:
    return tensor.dtype in _DTYPES and tensor.is_cpu and tensor.layout is torch.strided and not tensor.is_nested


def _children(part: object) -> Iterable[tuple[Hashable, object]]:
    if isinstance(part, dict):
        return dict.items(part)
    if isinstance(part, list | tuple):
        return enumerate(part)
    try:
        return dict.items(object.__getattribute__(part, "__dict__"))  # This bypasses a user-defined `__getattr__`.
    except (AttributeError, TypeError):
        return ()


def _as_ids(array: NDArray[Any]) -> Ids:
    with np.errstate(invalid="ignore"):
        return array.astype(np.int64, copy=False)


def _slices_of_size(array: NDArray[Any], size: int) -> Iterator[tuple[slice, ...]]:
    """Yield each index that selects exactly `size` elements of `array` by slicing at most one axis."""
    if size == array.size:
        yield ()
        return
    for axis, length in enumerate(array.shape):
        width, rest = divmod(size * length, array.size)
        if array.ndim > 1 and length <= _MAX_PARTS and not rest:
            for start in range(length - width + 1):
                # Count the slice's stop from the end, as in `tokens[:, :-1]`, so that it fits any sequence length.
                yield *[slice(None)] * axis, slice(start, start + width - length or None)


def _offsets(part: NDArray[Any], ids: Ids) -> Ids | None:
    """Return `ids - part` if the difference is the same for all examples (along the first axis), otherwise None."""
    offsets: Ids = ids[:1] - _as_ids(part[:1])
    for stop in _SAMPLE, None:
        if not np.array_equal(_as_ids(part[:stop]) + offsets, ids[:stop]):
            return None
    if (offsets == offsets.flat[0]).all():  # A scalar offset works for examples of any length.
        return offsets.flat[:1]
    return offsets


def _fraction_in(ids: Ids, distinct: Ids) -> float:
    """Return the fraction of `ids` that occur in the sorted array `distinct`."""
    return float(np.mean(distinct.take(distinct.searchsorted(ids), mode="clip") == ids))


def _find_combined_sources(arrays: Arrays, distinct: Ids) -> list[IdSource]:
    """Return sources that together contain all `distinct` ids, or an empty list if there are none.

    This handles a model that concatenates, reorders or masks its ids. A part of the batch is a candidate only if more
    than half of its ids are in `distinct`.
    """
    candidates = []
    for path, array in arrays.items():
        if array.dtype.kind != "f":
            candidates.append(IdSource(path))
            for length in set(array.shape):
                if 1 < length <= _MAX_COLUMNS:
                    candidates += [IdSource(path, index) for index in _slices_of_size(array, array.size // length)]
    rated = []
    for source in candidates:
        sample = np.unique(_as_ids(arrays[source.path][source.cut].flat[: _SAMPLE**2]))
        if _fraction_in(sample, distinct) > 0.5:
            ids = np.unique(source.read(arrays))
            if (share := _fraction_in(ids, distinct)) > 0.5:
                rated.append(((share, len(ids)), source, ids))
    sources = []
    missing = distinct
    for _, source, ids in sorted(rated, key=lambda one: one[0], reverse=True):
        rest = np.setdiff1d(missing, ids, assume_unique=True)
        if len(rest) < len(missing):
            sources.append(source)
            missing = rest
    if len(missing):
        return []
    return sources
