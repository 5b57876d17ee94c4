"""Detects any change inside a value, without keeping a copy of its arrays."""

from __future__ import annotations

import collections
from collections.abc import Collection, Container, Sized

import numpy as np

from gradquorum.core.engine import hash_references
from gradquorum.core.engine.checksums import SMALL_BYTES, checksum
from gradquorum.pool.generators import is_own_generator
from gradquorum.pool.mirror.anatomy import SCALARS, Anatomy, Kind, attributes_of, items_in, without_scalars
from gradquorum.pool.variables import holds

_QUICK_ITEMS = 1 << 15
"""A quick check compares at most this many items of containers."""
_QUICK_ARRAYS = 64
"""A quick check looks at no more than this many arrays, and reads only the small ones."""
_TINY_BYTES = 1 << 14
_JOINED_ARRAYS = 4096
"""Tiny arrays are copied into one buffer, this many at a time, and get one checksum."""


class Items:
    """Remembers which objects some containers hold. It keeps them alive, so their addresses are not reused."""

    __slots__ = ("_containers", "_hash", "_kept")

    def __init__(self, containers: list[object], kept: object) -> None:
        """`kept` must hold all that the containers hold now."""
        self._containers = containers
        self._kept = kept
        self._hash = hash_references(containers)

    def __bool__(self) -> bool:
        return bool(self._containers)

    def have_changed(self) -> bool:
        """Return whether a container has gained, lost, moved or replaced an item."""
        return hash_references(self._containers) != self._hash


class _TinyArrays:
    """Reads many tiny arrays, such as one for each user, without running Python code for each."""

    __slots__ = ("_anatomy", "_arrays", "_contents")

    def __init__(self, anatomy: Anatomy) -> None:
        self._anatomy = anatomy
        self._arrays: list[object] = []
        self._contents: list[memoryview] = []

    def add(self, array: object) -> bool:
        """Add an array, and return True, if it is tiny and contiguous."""
        if self._anatomy.num_bytes(array) > _TINY_BYTES or (content := self._anatomy.memory_of(array)) is None:
            return False
        self._arrays.append(array)
        self._contents.append(content)
        return True

    def summary(self) -> object:
        """Return a value that differs after a write to any of the arrays, or None if there are none."""
        if not self._arrays:
            return None
        total = 0
        for start in range(0, len(self._contents), _JOINED_ARRAYS):
            joined = b"".join(self._contents[start : start + _JOINED_ARRAYS])
            total = checksum(np.frombuffer(joined, np.uint8), total)
        return total, self._anatomy.addresses_of(self._arrays)


class Snapshot:
    """The state of a value, and of all that it refers to. It is false if nothing in it can change.

    Attributes:
        borders: the `id` of each object at which the snapshot stopped, because something else watches that object.
        has_generator: whether the value holds one of the user's random generators.
        is_large: whether `has_changed_quickly` can miss a change.
    """

    def __init__(
        self, value: object, anatomy: Anatomy, borders: Container[int] = (), *, opens_value: bool = False
    ) -> None:
        """Read a value in full.

        Args:
            value: any object.
            anatomy: takes the objects apart.
            borders: the `id` of each object that counts only by its identity.
            opens_value: whether to look inside `value` even if it is in `borders`.
        """
        self._anatomy = anatomy
        self.borders: set[int] = set()
        self.has_generator = False
        self._quick_containers: list[object] = []
        self._slow_containers: list[object] = []
        self._kept: list[object] = []
        self._lengths: list[tuple[Sized, int]] = []
        self._headers: list[tuple[object, object]] = []
        self._quick_summaries: list[tuple[object, Kind, object]] = []
        self._slow_summaries: list[tuple[object, Kind, object]] = []
        self._tiny_arrays = _TinyArrays(anatomy)
        self._num_quick_items = 0
        self._mutable: set[int] = set()
        seen = {id(value)} if opens_value else set()
        level = self._open(value) if opens_value else [value]
        while level:
            following: list[object] = []
            for thing in without_scalars(level):
                if id(thing) in seen:
                    continue
                seen.add(id(thing))
                if id(thing) in borders:
                    self.borders.add(id(thing))
                else:
                    following += self._open(thing)
            level = following
        self._quick_items = Items(self._quick_containers, self._kept)
        self._slow_items = Items(self._slow_containers, self._kept)
        self._tiny_summary = self._tiny_arrays.summary()
        self.is_large = bool(self._slow_items or self._slow_summaries or self._tiny_summary)

    def _open(self, thing: object) -> Collection[object]:
        """Record the state of one object, and return the objects that it refers to."""
        kind = self._anatomy.kind_of(thing)
        if kind is Kind.WRAPPER:
            return self._anatomy.wrapped(thing)
        if kind is not Kind.CONSTANT:
            self._mutable.add(id(thing))
        if kind is Kind.CONTAINER:
            items = items_in(thing)
            self._add_container(thing, items)
            return items
        if kind is Kind.INSTANCE:
            attributes, containers = attributes_of(thing)
            for container in containers:
                self._add_container(container, items_in(attributes))
            return attributes.values()
        if kind in (Kind.ARRAY, Kind.GENERATOR, Kind.OPAQUE):
            self._add_summary(thing, kind)
        return ()

    def _add_container(self, container: object, items: list[object]) -> None:
        self._kept += items
        if self._num_quick_items + len(items) < _QUICK_ITEMS:
            self._num_quick_items += 1 + len(items)
            self._quick_containers.append(container)
        else:
            self._slow_containers.append(container)
            if isinstance(container, list | dict | set | collections.deque) and len(self._lengths) < _QUICK_ARRAYS:
                self._lengths.append((container, len(container)))

    def _add_summary(self, thing: object, kind: Kind) -> None:
        is_quick = len(self._headers) + len(self._quick_summaries) < _QUICK_ARRAYS
        if not is_quick and kind is Kind.ARRAY and self._tiny_arrays.add(thing):
            return
        header = self._anatomy.header(thing)
        summaries = self._slow_summaries
        if is_quick:
            if kind is Kind.ARRAY and self._anatomy.num_bytes(thing) <= SMALL_BYTES:
                summaries = self._quick_summaries
            else:
                self._headers.append((thing, header))
        summaries.append((thing, kind, (header, self._anatomy.summary(thing, kind))))
        if kind is not Kind.ARRAY and not self.has_generator:
            self.has_generator = holds(thing, is_own_generator, self._anatomy.rules)

    def __bool__(self) -> bool:
        return bool(self._quick_items or self._quick_summaries) or self.is_large

    def holds_any(self, ids: Collection[int]) -> bool:
        """Return whether the value holds a mutable object with one of these ids."""
        return not self._mutable.isdisjoint(ids)

    def has_changed(self) -> bool:
        """Return whether anything has changed. This reads the whole value."""
        if self.has_changed_quickly():
            return True
        return self.is_large and (
            self._slow_items.have_changed()
            or self._differ(self._slow_summaries)
            or self._tiny_arrays.summary() != self._tiny_summary
        )

    def has_changed_quickly(self) -> bool:
        """Return whether a check that takes little time, whatever the value's size, finds a change."""
        if self._quick_items.have_changed():
            return True
        for container, length in self._lengths:
            if len(container) != length:
                return True
        for thing, header in self._headers:
            if self._anatomy.header(thing) != header:
                return True
        return bool(self._quick_summaries) and self._differ(self._quick_summaries)

    def _differ(self, summaries: list[tuple[object, Kind, object]]) -> bool:
        anatomy = self._anatomy
        return any((anatomy.header(thing), anatomy.summary(thing, kind)) != old for thing, kind, old in summaries)


def is_same(old: object, new: object) -> bool:
    """Return whether two values are one object, or equal scalars. NaN equals itself, and 1 differs from 1.0."""
    if old is new:
        return True
    if type(new) not in SCALARS or type(old) is not type(new):
        return False
    return repr(old) == repr(new) if isinstance(new, float | complex) else old == new
