"""The state of a model apart from its parameters: its buffers, and the attributes of its modules."""

from __future__ import annotations

import argparse
import dataclasses
import enum
import operator
import types
import zlib
from collections.abc import Iterator, Mapping, Sequence
from typing import Any, NamedTuple

import numpy as np
import torch

from gradquorum.core.errors import InvalidArgumentError
from gradquorum.torch import _compat
from gradquorum.torch.pool.pickling import bytes_of

Key = tuple[int, bool, str]
"""The number of a module, whether it is a buffer, and its name."""

_OF_EVERY_MODULE = frozenset(vars(torch.nn.Module())) - {"training"}
_SCALARS = (type(None), bool, int, float, complex, str, bytes)
_SMALL_BYTES = 1 << 18
"""Arrays up to this size are read at each look: `.data` and `BatchNorm` write without raising a tensor's version."""
_MAX_ITEMS, _MAX_DEPTH = 64, 3
"""Of a container whose items are looked into."""
_MAX_REFERENCES = 1 << 14
"""Of a container in which a replaced item is noticed. Of a longer one only the length counts."""


class _Absent(enum.Enum):
    ABSENT = 0


ABSENT = _Absent.ABSENT
"""The value of an attribute that a module does not have."""


class Change(NamedTuple):
    """The new value of an entry, and whether it is the same object as before."""

    value: Any
    is_in_place: bool


class ModelState:
    """Finds out which entries have changed since it last looked. It holds no copy of them."""

    def __init__(self, modules: Mapping[str, Any], parameters: Sequence[Any]) -> None:
        self._paths, self._modules = list(modules), list(modules.values())
        self._parameters = {id(parameter) for parameter in parameters}
        self._seen: dict[Key, tuple[Any, Any]] = {}
        """Each value, and its `_mark`."""
        self._num_looks = 0
        self._audits: dict[Key, tuple[int, int]] = {}
        """For large arrays: the number of a look, and their checksum then."""
        self._watched: set[Key] = set()
        """Large arrays that are read at each look, too."""
        self.changes()
        self.first = {key: value for key, (value, mark) in self._seen.items() if mark is not None}
        """The objects that can change in place, as they were bound at first. `loss_of` may have captured them."""

    def _entries(self) -> Iterator[tuple[Key, Any]]:
        for number, module in enumerate(self._modules):
            attributes = vars(module)
            for name in attributes.keys() - _OF_EVERY_MODULE:
                yield (number, False, name), attributes[name]
            for name, value in _compat.own_buffers(module).items():
                yield (number, True, name), value

    def _holder(self, key: Key) -> dict[str, Any]:
        module = self._modules[key[0]]
        return _compat.own_buffers(module) if key[1] else vars(module)

    def name_of(self, key: Key) -> str:
        """Return the dotted name of an entry."""
        return f"{self._paths[key[0]]}.{key[2]}".lstrip(".")

    def get(self, key: Key) -> Any:
        """Return the value of an entry."""
        return self._holder(key).get(key[2], ABSENT)

    def values(self) -> dict[Key, Any]:
        """Return all entries as they were last seen."""
        return {key: value for key, (value, _) in self._seen.items()}

    def set(self, key: Key, value: Any, into: Any = None) -> None:
        """Bind an entry to a value; or, if that fits `into` an object, write it there and bind that."""
        if value is ABSENT:
            self._holder(key).pop(key[2], None)
        else:
            self._holder(key)[key[2]] = into if _overwrite(into, value) else value

    def accept(self, key: Key) -> None:
        """Take the present value of an entry as seen."""
        self._audits.pop(key, None)
        if (value := self.get(key)) is ABSENT:
            self._seen.pop(key, None)
        else:
            self._seen[key] = value, self._mark(value, key in self._watched)
            self._audit(key, value)

    def changes(self) -> dict[Key, Change]:
        """Return what has changed since the last look.

        Raises:
            InvalidArgumentError: a large array has been written to in a way that earlier looks have missed.
        """
        self._num_looks += 1
        is_audit = self._num_looks in (1, 2, 3, 16) or not self._num_looks % 256
        before, self._seen, changes = self._seen, {}, {}
        for key, value in self._entries():
            old, old_mark = entry = before.pop(key, (ABSENT, None))
            if old is value and old_mark is None:
                self._seen[key] = entry
                continue
            mark = self._mark(value, key in self._watched)
            is_same = mark == old_mark if old is value else type(value) in _SCALARS and repr(value) == repr(old)
            if not is_same:
                self._audits.pop(key, None)
            if is_audit and self._audit(key, value):
                mark, is_same = self._mark(value, True), False
            self._seen[key] = value, mark
            if not is_same:
                changes[key] = Change(value, old is value)
        return changes | dict.fromkeys(before, Change(ABSENT, False))

    def _mark(self, value: Any, is_watched: bool, depth: int = 0) -> Any:
        """Return what differs if a value has changed in place; None for one that cannot, or that is not state."""
        if type(value) in _SCALARS or id(value) in self._parameters:
            return None
        if isinstance(value, torch.Tensor | np.ndarray):
            is_read = _is_dense(value) and (is_watched or value.nbytes <= _SMALL_BYTES)
            checksum = zlib.crc32(_bytes(value)) if is_read else None
            if isinstance(value, np.ndarray):
                return value.shape, checksum
            version = None if value.is_inference() else _compat.version_of(value)
            return value.shape, value.dtype, checksum, version, _is_dense(value) and value.data_ptr()
        items = _items(value)
        if items is None or depth == _MAX_DEPTH:
            return None
        if len(items) > _MAX_REFERENCES:
            return len(items)
        keys, parts = (list(items), list(items.values())) if isinstance(items, dict) else (None, list(items))
        marks = [self._mark(part, is_watched, depth + 1) for part in parts] if len(parts) <= _MAX_ITEMS else []
        return None if isinstance(value, tuple) and all(mark is None for mark in marks) else [keys, _Same(parts), marks]

    def _audit(self, key: Key, value: Any) -> bool:
        """Read a large array, and tell whether it has changed unseen. If so, it is watched from now on."""
        if key in self._watched or not _is_dense(value) or value.nbytes <= _SMALL_BYTES:
            return False
        content = _bytes(value)
        checksum = int(content[: len(content) // 8 * 8].view(np.uint64).sum())
        look, before = self._audits.get(key, (0, checksum))
        self._audits[key] = self._num_looks, checksum
        if checksum != before and look < self._num_looks - 1:
            raise InvalidArgumentError(
                f"{self.name_of(key)}: expected writes to so large an array that the pool can see, got one through "
                ".data or NumPy, which some batches have missed; write under torch.no_grad(), or assign a new array"
            )
        if checksum != before:
            self._watched.add(key)
        return checksum != before


class _Same:
    """Equal if it is of the same objects. It keeps them alive, so that no others can get their addresses."""

    __slots__ = ("things",)

    def __init__(self, things: list[Any]) -> None:
        self.things = things

    def __eq__(self, other: Any) -> bool:
        return len(self.things) == len(other.things) and all(map(operator.is_, self.things, other.things))


def _is_dense(value: Any) -> bool:
    if isinstance(value, np.ndarray):
        return not value.dtype.hasobject
    is_plain = type(value) is torch.Tensor and value.layout is torch.strided
    return is_plain and value.is_cpu and not (value.is_quantized or value.is_nested)


def _bytes(array: Any) -> Any:
    return np.ascontiguousarray(array).reshape(-1).view(np.uint8) if isinstance(array, np.ndarray) else bytes_of(array)


def _items(value: Any) -> Any:
    """Return the container that holds a value's parts, if it is one of plain data."""
    if isinstance(value, list | tuple | dict | set):
        return value
    is_record = isinstance(value, types.SimpleNamespace | argparse.Namespace) or dataclasses.is_dataclass(type(value))
    return getattr(value, "__dict__", None) if is_record and not isinstance(value, torch.nn.Module) else None


def _overwrite(target: Any, value: Any) -> bool:
    """Give an object another's content, so that all who hold it see the change; return whether that is possible."""
    if type(target) is not type(value):
        return False
    if _is_dense(target):
        if (target.shape, target.dtype) != (value.shape, value.dtype):
            return False
        if isinstance(target, np.ndarray):
            return bool(target.flags.writeable) and np.copyto(target, value) is None  # type: ignore[func-returns-value]
        if target.is_inference() or target.requires_grad or 0 in target.stride():
            return False
        target.copy_(value)
    elif isinstance(items := _items(target), list):
        items[:] = value
    elif isinstance(items, dict | set):
        items.clear()
        items.update(_items(value))
    else:
        return False
    return True
