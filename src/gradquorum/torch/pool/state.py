"""Change tracking for a model's state other than its parameters: its buffers and the attributes of its modules.

Each buffer or attribute is an *entry*. The chief and each worker track their own copy of the model, and send the
changed entries to the other side.
"""

from __future__ import annotations

import collections
import dataclasses
import enum
from collections.abc import Iterator, Mapping, Sequence
from typing import Any, NamedTuple

import numpy as np
import torch

from gradquorum.core.errors import InvalidArgumentError
from gradquorum.torch import _compat
from gradquorum.torch.pool.fingerprints import SCALARS, Fingerprint, digest, is_dense, items_of

Key = tuple[int, bool, str]
"""Identifies a state entry: the index of its module, whether it is a buffer, and its name."""

_OF_EVERY_MODULE = frozenset(vars(torch.nn.Module())) - {"training"}
_VERIFY_AGES = frozenset({1, 2, 15})
"""Verify the checksum of a large value at the 1st, 2nd and 15th check after its last change.

Reading a large value in full is too slow for every check. Most training loops write to a value at every step or never,
so a few early verifications find most writes.
"""
_VERIFY_EVERY = 1024
"""After that, verify the checksum once per this many checks."""
ASSIGN_A_COPY = "assign a copy to the attribute after such a write"


class _Absent(enum.Enum):
    ABSENT = 0


ABSENT = _Absent.ABSENT
"""The value of an attribute that a module does not have."""


class Change(NamedTuple):
    """The new value of an entry, and whether it is the same object as before."""

    value: Any
    is_in_place: bool


@dataclasses.dataclass(slots=True)
class _Seen:
    """The record of an entry since its last change."""

    value: object
    fingerprint: Fingerprint
    digest: object = None
    """The checksum of the whole value, set by `store_checksum`. It is None if the fingerprint detects every write."""
    age: int = 0
    """The number of checks since the last change."""
    verified_at: int = 0
    """The value of `age` when the checksum was last verified."""


class ModelState:
    """Detects which buffers and attributes have changed since the previous check, without keeping copies of them.

    Each call of `changes` is one *check*, which compares each entry's fingerprint with the previous one. A fingerprint
    can miss a write to a large entry, so some checks also read such an entry in full, and *verify* it against a
    checksum. If a checksum reveals a write that the fingerprint missed, there are two cases:

    * The previous check also read the entry in full, so the write is new. The entry is reported as changed, and is
      verified at every later check.
    * Otherwise the write may be older, and a batch may have used an outdated value. `changes` raises an error.
    """

    def __init__(self, modules: Mapping[str, torch.nn.Module], parameters: Sequence[torch.Tensor]) -> None:
        self._paths = list(modules)
        self._modules = list(modules.values())
        self._parameters = {id(parameter) for parameter in parameters}
        self._seen: dict[Key, _Seen] = {}
        self._watched: set[Key] = set()
        """The entries that are verified at every check."""
        for key, _ in self._entries():
            self.accept(key)
        self.first = {key: seen.value for key, seen in self._seen.items() if seen.fingerprint.summary is not None}
        """The object that each mutable entry held when tracking began.

        The user's loss function may hold a reference to this object. So a worker that receives a change to the object
        overwrites its own copy in place, instead of replacing it.
        """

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

    def accept(self, key: Key) -> None:
        """Record that the other process has an entry's current value, so that the next check reports no change."""
        if (value := self.get(key)) is ABSENT:
            self._seen.pop(key, None)
        else:
            self._seen[key] = _Seen(value, Fingerprint(value, self._parameters))
            self.store_checksum(key)

    def store_checksum(self, key: Key) -> None:
        """Store the checksum for later verification. Call this when an entry is sent to the other process."""
        seen = self._seen.get(key)
        if seen is not None and seen.fingerprint.is_partial:
            seen.digest = digest(seen.value, self._parameters)

    def changes(self, *, verify_all: bool = False) -> dict[Key, Change]:
        """Return the changes since the last check.

        A changed entry has no checksum yet. To give it one, do either of these before the next check:

        * Send the entry to the other process, and call `store_checksum`.
        * Reset the entry to the other process's value, and call `accept`.

        Raises:
            InvalidArgumentError: a large value was modified in a way that earlier checks may have missed.
        """
        before = self._seen
        self._seen = {}
        changes = {}
        for key, value in self._entries():
            seen = before.pop(key, None)
            if (
                seen is not None
                and seen.fingerprint.summary is None  # The value cannot change in place.
                and (seen.value is value or _is_equal(seen.value, value))
            ):
                self._seen[key] = seen
                continue
            fingerprint = Fingerprint(value, self._parameters)
            is_in_place = seen is not None and seen.value is value
            if (
                seen is None
                or not is_in_place
                or fingerprint.summary != seen.fingerprint.summary
                or self._verify_checksum(key, seen, verify_all)
            ):
                seen = _Seen(value, fingerprint)
                changes[key] = Change(value, is_in_place)
            self._seen[key] = seen
        return changes | dict.fromkeys(before, Change(ABSENT, False))

    def _verify_checksum(self, key: Key, seen: _Seen, is_forced: bool) -> bool:
        """Read an entry in full if its verification is due, and return whether it has changed."""
        if seen.digest is None:
            return False
        seen.age += 1
        if not (is_forced or key in self._watched or seen.age in _VERIFY_AGES or seen.age % _VERIFY_EVERY == 0):
            return False
        if digest(seen.value, self._parameters) == seen.digest:
            seen.verified_at = seen.age
            return False
        if seen.verified_at < seen.age - 1:
            raise InvalidArgumentError(
                f"{self.name_of(key)}: this value was modified through .data or NumPy, or inside a long container. "
                "It is too large for the pool to check completely in each step, so some batches may have used the old "
                f"values; {ASSIGN_A_COPY}"
            )
        self._watched.add(key)
        return True

    def unseen_changes(self) -> list[str]:
        """Return the names of the entries whose change went undetected because the last check did not verify them."""
        return [
            self.name_of(key)
            for key, seen in self._seen.items()
            if seen.verified_at < seen.age
            and self.get(key) is seen.value
            and Fingerprint(seen.value, self._parameters).summary == seen.fingerprint.summary
            and digest(seen.value, self._parameters) != seen.digest
        ]


def _is_equal(old: object, new: object) -> bool:
    """Compare scalars such that NaN equals itself, and 1 differs from 1.0."""
    return type(new) in SCALARS and type(old) is type(new) and repr(old) == repr(new)


def _overwrite(target: Any, value: Any) -> bool:
    """Copy `value` into `target` in place, so that all references see the change. Return False if that fails."""
    if type(target) is not type(value):
        return False
    if is_dense(target):
        if (target.shape, target.dtype) != (value.shape, value.dtype):
            return False
        if isinstance(target, np.ndarray):
            return bool(target.flags.writeable) and np.copyto(target, value) is None  # type: ignore[func-returns-value]
        if target.is_inference() or target.requires_grad or 0 in target.stride():
            return False
        target.copy_(value)
    elif isinstance(items := items_of(target), list):
        items[:] = value
    elif isinstance(items, collections.deque):
        items.clear()
        items.extend(value)
    elif isinstance(items, dict | set):
        items.clear()
        items.update(items_of(value))
    else:
        return False
    return True
