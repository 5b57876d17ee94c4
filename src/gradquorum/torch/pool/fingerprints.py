"""Two ways to detect in-place changes to plain data (tensors, arrays and containers) without keeping a copy.

A `Fingerprint` is cheap enough to compute at every step, and records whether it skipped part of the value. `digest`
reads the whole value, whatever its size. Neither looks inside the model's parameters or inside objects that are not
plain data; these are compared by identity.
"""

from __future__ import annotations

import argparse
import collections
import dataclasses
import operator
import pickle
import types
import zlib
from collections.abc import Container
from typing import Any

import numpy as np
import torch
from torch import Tensor

from gradquorum.torch import _compat
from gradquorum.torch.pool.pickling import bytes_of

SCALARS = frozenset({type(None), bool, int, float, complex, str, bytes})
_SMALL_BYTES = 1 << 18
"""A fingerprint checksums arrays up to this size.

A tensor's version counter is not enough, because it misses writes through `.data` and by `BatchNorm`.
"""
_MAX_ITEMS = 64
"""A fingerprint recurses into a container's items only if there are at most this many."""
_MAX_REFERENCES = 1 << 14
"""A fingerprint detects that an item was replaced only if the container has at most this many items."""
_DEEP = 3
_MAX_DEEP_ITEMS = 128
"""A fingerprint visits at most this many items in total at depth `_DEEP` or more. This limit also breaks cycles."""
_ROW_WORDS = 1021
"""The row length of the grid in `_checksum`.

A reordering could go undetected if the grid's columns lined up with the data's columns. A prime makes that unlikely.
"""
_COMPRESSED = (torch.sparse_csr, torch.sparse_csc, torch.sparse_bsr, torch.sparse_bsc)


class Fingerprint:
    """A cheap summary of a value, for detecting in-place changes.

    Attributes:
        summary: a value that differs after any detectable change. It is None for a value that cannot change in place.
        is_partial: whether the value can also change in ways that only `digest` detects.
    """

    __slots__ = ("_num_deep_items", "_parameters", "is_partial", "summary")

    def __init__(self, value: object, parameters: Container[int]) -> None:
        """Summarize `value`. `parameters` contains the `id` of each parameter of the model."""
        self._parameters = parameters
        self._num_deep_items = 0
        self.is_partial = False
        self.summary = self._summarize(value, 0)

    def _summarize(self, value: object, depth: int) -> object:
        if type(value) in SCALARS or id(value) in self._parameters:
            return None
        if isinstance(value, Tensor | np.ndarray):
            return self._summarize_array(value)
        items = items_of(value)
        if items is None:
            return None
        if depth >= _DEEP:
            self._num_deep_items += len(items)
        is_too_deep = depth >= _DEEP and self._num_deep_items > _MAX_DEEP_ITEMS
        if is_too_deep or len(items) > _MAX_REFERENCES or (type(value) is tuple and len(items) > _MAX_ITEMS):
            self.is_partial = True
            return len(items)
        keys = None
        if isinstance(items, dict):
            keys = list(items)
            items = items.values()
        parts = list(items)
        if len(parts) > _MAX_ITEMS:
            self.is_partial = True
            return keys, _IdentityList(parts)
        summaries = [self._summarize(part, depth + 1) for part in parts]
        if isinstance(value, tuple) and all(summary is None for summary in summaries):
            return None
        return keys, _IdentityList(parts), summaries

    def _summarize_array(self, array: Tensor | np.ndarray) -> object:
        has_bytes = is_dense(array)
        checksum = None
        if has_bytes and array.nbytes <= _SMALL_BYTES:
            checksum = _checksum(array)
        else:
            self.is_partial = True
        if isinstance(array, np.ndarray):
            return array.shape, checksum
        return array.shape, array.dtype, checksum, _version(array), has_bytes and array.data_ptr()


def digest(value: object, parameters: Container[int]) -> object:
    """Return a summary of all plain data in `value`. Any change, even a reordering, gives an unequal summary."""
    file = _SummingFile()
    reader = _Reader(file, parameters)
    reader.dump(value)
    return file.checksum, _IdentityList(reader.others)


class _SummingFile:
    checksum = 0

    def write(self, content: bytes) -> None:
        self.checksum = zlib.crc32(content, self.checksum)


class _Reader(pickle.Pickler):
    """Uses pickle to traverse containers quickly, including cyclic ones. The output is never unpickled."""

    def __init__(self, file: _SummingFile, parameters: Container[int]) -> None:
        super().__init__(file, protocol=5)
        self._parameters = parameters
        self.others: list[object] = []
        """The visited objects that are compared by identity, such as parameters."""

    def reducer_override(self, thing: object) -> Any:
        # Pickle each object as a bare `object` whose state is the content to checksum.
        if thing is object:
            return NotImplemented
        return object, (), self._content_of(thing)

    def _content_of(self, thing: Any) -> object:
        if is_dense(thing):
            return tuple(thing.shape), _checksum(thing)
        if isinstance(thing, np.ndarray):
            return thing.tolist()
        if isinstance(items := items_of(thing), dict):
            return list(items.items())
        if items is not None:
            return list(items)
        self.others.append(thing)
        if not isinstance(thing, Tensor) or id(thing) in self._parameters:
            return None
        if thing.is_sparse:
            return _version(thing), _checksum_if_dense(thing._indices()), _checksum_if_dense(thing._values())
        if thing.layout in _COMPRESSED:
            return _version(thing), _checksum_if_dense(thing.values())
        return _version(thing)


def _checksum_if_dense(tensor: Tensor) -> int:
    return is_dense(tensor) and _checksum(tensor)


def _version(tensor: Tensor) -> int | None:
    if tensor.is_inference():
        return None
    return _compat.version_of(tensor)


def _bytes(array: Tensor | np.ndarray) -> np.ndarray:
    if isinstance(array, Tensor):
        return np.asarray(bytes_of(array))
    return np.ascontiguousarray(array).reshape(-1).view(np.uint8)


def _checksum(array: Tensor | np.ndarray) -> int:
    content = _bytes(array)
    if len(content) <= _SMALL_BYTES:
        return zlib.crc32(content.data)
    # View the data as a grid of 8-byte words, and checksum only its row and column sums. That is about five times
    # faster than a CRC of all data. It still detects reordering, because a moved word lands in another row or column.
    end = len(content) - len(content) % (8 * _ROW_WORDS)
    grid = content[:end].view(np.uint64).reshape(-1, _ROW_WORDS)
    return zlib.crc32(b"".join([grid.sum(0), grid.sum(1), content[end:].data]))


class _IdentityList:
    """A list that is compared by the identity of its items. It keeps them alive, so their addresses are not reused."""

    __slots__ = ("things",)

    def __init__(self, things: list[object]) -> None:
        self.things = things

    def __eq__(self, other: object) -> bool:
        if not isinstance(other, _IdentityList) or len(self.things) != len(other.things):
            return False
        return all(map(operator.is_, self.things, other.things))


def is_dense(value: object) -> bool:
    """Return whether a value is an array or a plain tensor whose elements can be read as bytes."""
    if isinstance(value, np.ndarray):
        return not value.dtype.hasobject
    if type(value) is not Tensor:
        return False
    return value.layout is torch.strided and value.is_cpu and not (value.is_quantized or value.is_nested)


def items_of(value: object) -> Any:
    """Return the container that holds a value's items or fields, or None if the value is not plain data."""
    if isinstance(value, list | tuple | dict | set | collections.deque):
        return value
    is_record = isinstance(value, types.SimpleNamespace | argparse.Namespace) or dataclasses.is_dataclass(type(value))
    if is_record and not isinstance(value, torch.nn.Module):
        return getattr(value, "__dict__", None)
    return None
