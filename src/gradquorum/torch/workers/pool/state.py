"""Change tracking for a model's state other than its parameters: its buffers and the attributes of its modules.

Each buffer or attribute is an *entry*. The chief and each worker track their own copy of the model.
"""

from __future__ import annotations

import collections
from collections.abc import Callable, Container, Iterator, Mapping
from typing import Any, NamedTuple

import numpy as np
import torch

from gradquorum.pool.mirror.anatomy import SCALARS, Anatomy
from gradquorum.pool.mirror.graph import ObjectGraph
from gradquorum.pool.mirror.snapshots import Items, Snapshot, is_same
from gradquorum.pool.mirror.worker import ABSENT
from gradquorum.torch import _compat
from gradquorum.torch.workers.pool.anatomy import is_dense
from gradquorum.torch.workers.specs import is_running_statistic

Key = tuple[int, bool, str]
"""Identifies a state entry: the index of its module, whether it is a buffer, and its name."""

_OF_EVERY_MODULE = frozenset(vars(torch.nn.Module())) - {"training"}
_SENT_WHOLE = torch.Tensor, np.ndarray, list, set, collections.deque
_OVERWRITABLE = *_SENT_WHOLE, dict


class Change(NamedTuple):
    """The new value of an entry, and whether it is the same object as before."""

    value: Any
    is_in_place: bool


class _Seen(NamedTuple):
    """The record of an entry since its last change."""

    value: object
    snapshot: Snapshot | None
    """None if only the value's identity counts."""


class ModelState:
    """Reads and writes the entries of a model.

    Attributes:
        first: the object that each mutable entry held when tracking began. The user's loss function may hold a
            reference to this object. So a worker that receives a change to it overwrites its own copy in place.
    """

    def __init__(self, modules: Mapping[str, torch.nn.Module]) -> None:
        self._paths = list(modules)
        self.modules = list(modules.values())
        self.first = {key: value for key, value in self.entries() if isinstance(value, _OVERWRITABLE)}

    def entries(self) -> Iterator[tuple[Key, Any]]:
        """Yield each entry's key and value."""
        for number, module in enumerate(self.modules):
            attributes = vars(module)
            for name in attributes.keys() - _OF_EVERY_MODULE:
                yield (number, False, name), attributes[name]
            for name, value in _compat.own_buffers(module).items():
                yield (number, True, name), value

    def _dict_of(self, key: Key) -> dict[str, Any]:
        """Return the dict that stores an entry: its module's buffers or `__dict__`."""
        module = self.modules[key[0]]
        return _compat.own_buffers(module) if key[1] else vars(module)

    def name_of(self, key: Key) -> str:
        """Return the dotted name of an entry."""
        return f"{self._paths[key[0]]}.{key[2]}".lstrip(".")

    def is_statistic(self, key: Key) -> bool:
        """Return whether an entry is a running statistic."""
        return key[1] and is_running_statistic(self.modules[key[0]], key[2])

    def get(self, key: Key) -> Any:
        """Return the value of an entry."""
        return self._dict_of(key).get(key[2], ABSENT)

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

    def structure(self) -> Items:
        """Return a record of the modules' children, and of their empty dicts of hooks. `StateWatch` covers neither."""
        containers = [vars(module).get(name) for module in self.modules for name in _OF_EVERY_MODULE]
        children = [vars(module)[_compat.CHILDREN] for module in self.modules]
        return Items([one for one in containers if isinstance(one, dict) and not one] + children, self.modules)


class StateWatch:
    """Finds the entries that were assigned or changed in place.

    An object or a dict in an attribute is left to the graph, which finds its changed parts. That ends when the
    attribute itself changes.

    Attributes:
        due: the entries that hold a random generator and have not changed yet. A worker finds such a generator only in
            a parcel, so the chief sends them in the first step.
    """

    def __init__(self, state: ModelState, anatomy: Anatomy, graph: ObjectGraph) -> None:
        self._state = state
        self._anatomy = anatomy
        self._graph = graph
        self._seen: dict[Key, _Seen] = {}
        self.due: set[Key] = set()
        for key, value in state.entries():
            borders: Container[int] = ()
            if not (key[1] or type(value) in SCALARS or isinstance(value, _SENT_WHOLE)):
                borders = graph.attach(key, state.modules[key[0]], key[2], state.name_of(key))
            seen = self._seen[key] = self._record(value, borders)
            if seen.snapshot is not None and seen.snapshot.has_generator:
                self.due.add(key)
        for module in state.modules:
            for name, hooks in vars(module).items():
                if name in _OF_EVERY_MODULE and name.endswith("_hooks") and hooks:
                    graph.attach((id(module), name), module, name, name)

    def _record(self, value: object, borders: Container[int] = ()) -> _Seen:
        return _Seen(value, None if type(value) in SCALARS else Snapshot(value, self._anatomy, borders) or None)

    def changes(self, has_changed: Callable[[Snapshot, Key], bool]) -> dict[Key, Change]:
        """Return the entries that differ from their records. `has_changed` checks an entry for a change in place."""
        changes = {}
        num_kept = 0
        for key, value in self._state.entries():
            if (seen := self._seen.get(key)) is None:
                changes[key] = Change(value, is_in_place=False)
                continue
            num_kept += 1
            if seen.value is not value and not is_same(seen.value, value):
                changes[key] = Change(value, is_in_place=False)
            elif seen.snapshot is not None and has_changed(seen.snapshot, key):
                changes[key] = Change(value, is_in_place=True)
        if num_kept < len(self._seen):
            changes |= {key: Change(ABSENT, is_in_place=False) for key in self._seen if self._state.get(key) is ABSENT}
        return changes

    def accept(self, key: Key) -> None:
        """Record an entry's current value, so that the next check reports no change."""
        self._graph.detach(key)
        self.due.discard(key)
        if (value := self._state.get(key)) is ABSENT:
            self._seen.pop(key, None)
        else:
            self._seen[key] = self._record(value)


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
    else:
        return False
    return True
