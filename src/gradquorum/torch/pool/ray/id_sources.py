"""Guesses which parts of a batch are the ids that an embedding was called with.

It compares values, so it needs no knowledge of the model. A guess may be wrong, and must serve only as a hint.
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
"""No more objects of a batch are searched, and no longer axis is cut into columns."""
_MAX_JOINED = 16
"""Ids are taken for a mix of an array's columns only if it has at most this many."""
_SAMPLE = 8
"""This many examples are compared first. With fewer, a constant difference could be chance."""
_DTYPES = (torch.int64, torch.int32, torch.int16, torch.uint8, torch.uint64, torch.float32, torch.float64)


class IdSource(NamedTuple):
    """Says that ids are ``array[cut] + offsets``, for one array of each batch."""

    path: Path
    cut: tuple[slice, ...] = ()
    offsets: Ids | int = 0

    def read(self, arrays: Arrays) -> Ids:
        """Return the ids of a batch as a new vector, which is empty if the batch has another structure."""
        try:
            return (_as_ids(arrays[self.path][self.cut]) + self.offsets).ravel()
        except (LookupError, ValueError):
            return np.empty(0, np.int64)


def arrays_in(batch: object) -> Arrays:
    """Return views of the tensors and arrays in a batch that may hold ids. Some models keep them among floats."""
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
    """Return sources that together give all of a vector of ids, or none."""
    shifted = []
    for path, array in arrays.items():
        for index in _cuts(array, len(ids)):
            part = array[index]
            offsets = _offsets(part, ids.reshape(part.shape))
            if offsets is None:
                continue
            if not offsets.any():
                return [IdSource(path, index)]
            if len(part) >= _SAMPLE:
                shifted.append(IdSource(path, index, offsets))
    return shifted[:1] or _cover(arrays, np.unique(ids))


def _is_plain(tensor: torch.Tensor) -> bool:
    return tensor.dtype in _DTYPES and tensor.is_cpu and tensor.layout is torch.strided and not tensor.is_nested


def _children(part: object) -> Iterable[tuple[Hashable, object]]:
    if isinstance(part, dict):
        return dict.items(part)
    if isinstance(part, list | tuple):
        return enumerate(part)
    try:
        return dict.items(object.__getattribute__(part, "__dict__"))  # This runs no `__getattr__` of the user's.
    except (AttributeError, TypeError):
        return ()


def _as_ids(array: NDArray[Any]) -> Ids:
    with np.errstate(invalid="ignore"):
        return array.astype(np.int64, copy=False)


def _cuts(array: NDArray[Any], size: int) -> Iterator[tuple[slice, ...]]:
    """Yield the index of each range along one axis that has so many elements."""
    if size == array.size:
        yield ()
        return
    for axis, length in enumerate(array.shape):
        width, rest = divmod(size * length, array.size)
        if array.ndim > 1 and length <= _MAX_PARTS and not rest:
            for start in range(length - width + 1):
                # The stop counts from the end, so that `tokens[:, :-1]` fits batches of any length.
                yield *[slice(None)] * axis, slice(start, start + width - length or None)


def _offsets(part: NDArray[Any], ids: Ids) -> Ids | None:
    """Return what was added to each example, if that is the same for all, as when fields share one table."""
    offsets: Ids = ids[:1] - _as_ids(part[:1])
    for stop in _SAMPLE, None:
        if not np.array_equal(_as_ids(part[:stop]) + offsets, ids[:stop]):
            return None
    if (offsets == offsets.flat[0]).all():  # One number fits examples of any length.
        return offsets.flat[:1]
    return offsets


def _share_in(ids: Ids, distinct: Ids) -> float:
    return float(np.mean(distinct.take(distinct.searchsorted(ids), mode="clip") == ids))


def _cover(arrays: Arrays, distinct: Ids) -> list[IdSource]:
    """Find the sources of ids that were joined, reordered or masked. Most ids of each source must be wanted."""
    candidates = []
    for path, array in arrays.items():
        if array.dtype.kind != "f":
            candidates.append(IdSource(path))
            for length in set(array.shape):
                if 1 < length <= _MAX_JOINED:
                    candidates += [IdSource(path, index) for index in _cuts(array, array.size // length)]
    rated = []
    for source in candidates:
        sample = np.unique(_as_ids(arrays[source.path][source.cut].flat[: _SAMPLE**2]))
        if _share_in(sample, distinct) > 0.5:
            ids = np.unique(source.read(arrays))
            if (share := _share_in(ids, distinct)) > 0.5:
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
