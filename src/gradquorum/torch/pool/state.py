"""Change tracking for a model's state other than its parameters: its buffers and the attributes of its modules.

Each buffer or attribute is an *entry*. The chief and each worker track their own copy of the model, and send the
changed entries to the other side.
"""

from __future__ import annotations

import collections
import dataclasses
from abc import ABC, abstractmethod
from collections.abc import Collection, Iterator, Mapping
from typing import Any, NamedTuple

import numpy as np
import torch

from gradquorum.core.errors import InvalidArgumentError
from gradquorum.pool.mirror.anatomy import SCALARS, Anatomy
from gradquorum.pool.mirror.chief import ChiefMirror
from gradquorum.pool.mirror.graph import ObjectGraph
from gradquorum.pool.mirror.snapshots import Snapshot, is_same
from gradquorum.pool.mirror.worker import ABSENT
from gradquorum.torch import _compat
from gradquorum.torch.pool.anatomy import is_dense, is_record

Key = tuple[int, bool, str]
"""Identifies a state entry: the index of its module, whether it is a buffer, and its name."""

_OF_EVERY_MODULE = frozenset(vars(torch.nn.Module())) - {"training"}
_VERIFY_AGES = frozenset({1, 2, 15})
"""A worker reads a large value in full at the 1st, 2nd and 15th batch after its last change.

Doing so after every batch is too slow. Most loss functions write to a value in every batch or never, so a few early
verifications find most writes.
"""
_VERIFY_EVERY = 1024
"""After that, it does so once per this many batches."""


class Change(NamedTuple):
    """The new value of an entry, and whether it is the same object as before."""

    value: Any
    is_in_place: bool


@dataclasses.dataclass(slots=True)
class _Seen:
    """The record of an entry since its last change."""

    value: object
    snapshot: Snapshot | None
    """None if only the value's identity counts."""
    age: int = 0
    """In a worker, the number of checks since the last change."""
    verified_at: int = 0
    """The value of `age` when the worker last read the whole value."""


class ModelState(ABC):
    """Reads and writes the entries of a model, and finds those that were assigned or changed in place.

    Attributes:
        first: the object that each mutable entry held when tracking began. The user's loss function may hold a
            reference to this object. So a worker that receives a change to it overwrites its own copy in place.
    """

    def __init__(self, modules: Mapping[str, torch.nn.Module]) -> None:
        self._paths = list(modules)
        self._modules = list(modules.values())
        self._seen: dict[Key, _Seen] = {}
        self.first = {key: value for key, value in self._entries() if _can_be_overwritten(value)}

    def _entries(self) -> Iterator[tuple[Key, Any]]:
        for number, module in enumerate(self._modules):
            attributes = vars(module)
            for name in attributes.keys() - _OF_EVERY_MODULE:
                yield (number, False, name), attributes[name]
            for name, value in _compat.own_buffers(module).items():
                yield (number, True, name), value

    def _dict_of(self, key: Key) -> dict[str, Any]:
        """Return the dict that stores an entry: its module's buffers or `__dict__`."""
        module = self._modules[key[0]]
        return _compat.own_buffers(module) if key[1] else vars(module)

    def name_of(self, key: Key) -> str:
        """Return the dotted name of an entry."""
        return f"{self._paths[key[0]]}.{key[2]}".lstrip(".")

    def module_of(self, key: Key) -> torch.nn.Module:
        """Return the module that owns an entry."""
        return self._modules[key[0]]

    def get(self, key: Key) -> Any:
        """Return the value of an entry."""
        return self._dict_of(key).get(key[2], ABSENT)

    def values(self) -> dict[Key, Any]:
        """Return the value of each entry at the last check."""
        return {key: seen.value for key, seen in self._seen.items()}

    def set(self, key: Key, value: Any, into: Any = None) -> None:
        """Set an entry to `value`. If possible, reuse the object `into` by overwriting its content with `value`."""
        if value is ABSENT:
            self._dict_of(key).pop(key[2], None)
        else:
            self._dict_of(key)[key[2]] = into if _overwrite(into, value) else value

    def apply(self, changes: Mapping[Key, Change]) -> None:
        """Make the changes that were found in a copy of the model."""
        for key, (value, is_in_place) in changes.items():
            self.set(key, value, self.get(key) if is_in_place else None)

    def accept(self, key: Key) -> None:
        """Record that the other process has an entry's current value, so that the next check reports no change."""
        if (value := self.get(key)) is ABSENT:
            self._seen.pop(key, None)
        else:
            self._seen[key] = _Seen(value, None if type(value) in SCALARS else self._snapshot(key, value) or None)

    def attach_hooks(self, graph: ObjectGraph) -> None:
        """Let a graph watch what the modules' hooks refer to."""
        for module in self._modules:
            for name, hooks in vars(module).items():
                if name in _OF_EVERY_MODULE and name.endswith("_hooks") and hooks:
                    graph.attach((id(module), name), module, name, name)

    def changes(self) -> dict[Key, Change]:
        """Return the entries that have changed. Each must be passed to `accept` before the next call."""
        changes = {}
        num_kept = 0
        for key, value in self._entries():
            if (seen := self._seen.get(key)) is None:
                changes[key] = Change(value, is_in_place=False)
                continue
            num_kept += 1
            if seen.value is not value and not is_same(seen.value, value):
                changes[key] = Change(value, is_in_place=False)
            elif seen.snapshot is not None and self._has_changed(key, seen, seen.snapshot):
                changes[key] = Change(value, is_in_place=True)
        if num_kept < len(self._seen):
            changes |= {key: Change(ABSENT, is_in_place=False) for key in self._seen if self.get(key) is ABSENT}
        return changes

    @abstractmethod
    def _snapshot(self, key: Key, value: object) -> Snapshot:
        """Return a snapshot of an entry's value."""

    @abstractmethod
    def _has_changed(self, key: Key, seen: _Seen, snapshot: Snapshot) -> bool:
        """Return whether an entry's value has changed in place."""


class ChiefState(ModelState):
    """Finds every change that the loop's body makes, by reading each entry in full.

    An object or a dict in an attribute is left to the mirror, which sends only its changed parts. That ends when the
    attribute has to be sent whole.
    """

    def __init__(self, modules: Mapping[str, torch.nn.Module], anatomy: Anatomy, mirror: ChiefMirror) -> None:
        super().__init__(modules)
        self._anatomy = anatomy
        self._mirror = mirror
        self._due: set[Key] = set()
        """The entries to send in the first step, because a worker finds their random generators only in a parcel."""
        for key, value in self._entries():
            self._seen[key] = seen = _Seen(value, None)
            if type(value) in SCALARS:
                continue
            is_whole = key[1] or isinstance(value, torch.Tensor | np.ndarray | list | set | collections.deque)
            borders = () if is_whole else mirror.graph.attach(key, self.module_of(key), key[2], self.name_of(key))
            seen.snapshot = Snapshot(value, anatomy, borders) or None
            if seen.snapshot is not None and seen.snapshot.has_generator:
                self._due.add(key)
        self.attach_hooks(mirror.graph)

    def _snapshot(self, key: Key, value: object) -> Snapshot:
        self._due.discard(key)
        return Snapshot(value, self._anatomy)

    def _has_changed(self, key: Key, seen: _Seen, snapshot: Snapshot) -> bool:
        return key in self._due or self._mirror.has_changed(snapshot, lambda: self.name_of(key))


class WorkerState(ModelState):
    """Finds the changes that `loss_of` makes to plain data.

    A quick check can miss a write to a large entry, so some checks also read such an entry in full. If that reveals a
    write that the quick check missed, there are two cases:

    * The previous check also read the entry in full, so the write is new. The entry is reported as changed, and is
      read in full at every later check.
    * Otherwise the write may be older, and a batch may have used a value that another batch left. `changes` raises.

    Attributes:
        verifies_all: whether the checks read every entry in full.
    """

    def __init__(self, modules: Mapping[str, torch.nn.Module], anatomy: Anatomy) -> None:
        super().__init__(modules)
        self._anatomy = anatomy
        self._watched: set[Key] = set()
        """The entries that are read in full at every check."""
        self.verifies_all = False
        for key, _ in self._entries():
            self.accept(key)

    def attach_objects(self, graph: ObjectGraph) -> None:
        """Let a graph watch the objects on the model, whose attributes do not go back to the chief."""
        for key, value in self._entries():
            if not (key[1] or isinstance(value, torch.Tensor | np.ndarray)):
                graph.attach(key, self.module_of(key), key[2], self.name_of(key))
        self.attach_hooks(graph)

    def holds(self, thing: object) -> bool:
        """Return whether an object is part of an entry, so that its changes go back to the chief."""
        return any(seen.snapshot is not None and seen.snapshot.holds_any([id(thing)]) for seen in self._seen.values())

    def accept_holders(self, changed: Collection[int]) -> None:
        """Call `accept` for each entry that holds an object whose `id` is in `changed`."""
        for key, seen in self._seen.items():
            if seen.snapshot is not None and seen.snapshot.holds_any(changed):
                self.accept(key)

    def _snapshot(self, key: Key, value: object) -> Snapshot:
        return Snapshot(value, self._anatomy)

    def _has_changed(self, key: Key, seen: _Seen, snapshot: Snapshot) -> bool:
        if snapshot.has_changed_quickly():
            return True
        if not snapshot.is_large:
            return False
        seen.age += 1
        if not (self.verifies_all or key in self._watched or seen.age in _VERIFY_AGES or seen.age % _VERIFY_EVERY == 0):
            return False
        if not snapshot.has_changed():
            seen.verified_at = seen.age
            return False
        if seen.verified_at < seen.age - 1:
            raise InvalidArgumentError(
                f"{self.name_of(key)}: this value was modified by loss_of through .data or NumPy, or inside a long "
                "container. It is too large for a worker to check completely after each batch, so the write may have "
                "been lost; assign a copy to the attribute after such a write"
            )
        self._watched.add(key)
        return True


def _can_be_overwritten(value: object) -> bool:
    return isinstance(value, torch.Tensor | np.ndarray | list | dict | set | collections.deque) or is_record(value)


def _overwrite(target: Any, value: Any) -> bool:
    """Copy `value` into `target` in place, so that all references see the change. Return False if that fails."""
    if type(target) is not type(value):
        return False
    if is_dense(target) and not isinstance(target, torch.nn.Parameter):
        if (target.shape, target.dtype) != (value.shape, value.dtype):
            return False
        if isinstance(target, np.ndarray):
            return bool(target.flags.writeable) and np.copyto(target, value) is None  # type: ignore[func-returns-value]
        if target.is_inference() or target.requires_grad or 0 in target.stride():
            return False
        target.copy_(value)
    elif isinstance(target, list | collections.deque):
        target.clear()
        target.extend(value)
    elif isinstance(target, dict | set):
        target.clear()
        target.update(value)
    elif is_record(target):
        vars(target).clear()
        vars(target).update(vars(value))
    else:
        return False
    return True
