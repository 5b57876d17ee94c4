"""Detects any change inside a value, without keeping a copy of its arrays."""

from __future__ import annotations

from collections import deque
from collections.abc import Collection, Container

import xxhash

from gradquorum.core.engine import hash_references
from gradquorum.pool.generators import is_own_generator
from gradquorum.pool.mirror.anatomy import SCALARS, Anatomy, Kind, attributes_of, items_in, without_scalars
from gradquorum.pool.variables import holds

_LARGE_BYTES = 1 << 18
_MANY_ITEMS = 1 << 15
_MANY_ARRAYS = 64
"""After this many arrays, the tiny ones are read together."""
_TINY_BYTES = 1 << 14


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
        digest = xxhash.xxh3_64()
        deque(map(digest.update, self._contents), maxlen=0)
        return digest.intdigest(), self._anatomy.addresses_of(self._arrays)


class Snapshot:
    """The state of a value, and of all that it refers to. It is false if nothing in it can change.

    Attributes:
        borders: the `id` of each object at which the snapshot stopped, because something else watches that object.
        has_generator: whether the value holds one of the user's random generators.
        is_large: whether `has_changed` may take long.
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
        self.is_large = False
        self._containers: list[object] = []
        self._kept: list[object] = []
        self._summaries: list[tuple[object, Kind, object]] = []
        self._tiny_arrays = _TinyArrays(anatomy)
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
        self._items = Items(self._containers, self._kept)
        self._tiny_summary = self._tiny_arrays.summary()
        self.is_large |= len(self._kept) > _MANY_ITEMS or len(self._summaries) >= _MANY_ARRAYS

    def _open(self, thing: object) -> Collection[object]:
        """Record the state of one object, and return the objects that it refers to."""
        kind = self._anatomy.kind_of(thing)
        if kind is Kind.WRAPPER:
            return self._anatomy.wrapped(thing)
        if kind is not Kind.CONSTANT:
            self._mutable.add(id(thing))
        if kind is Kind.CONTAINER:
            items = items_in(thing)
            self._containers.append(thing)
            self._kept += items
            return items
        if kind is Kind.INSTANCE:
            attributes, containers = attributes_of(thing)
            self._containers += containers
            self._kept += items_in(attributes)
            return attributes.values()
        if kind in (Kind.ARRAY, Kind.GENERATOR, Kind.OPAQUE):
            self._add_summary(thing, kind)
        return ()

    def _add_summary(self, thing: object, kind: Kind) -> None:
        if len(self._summaries) >= _MANY_ARRAYS and kind is Kind.ARRAY and self._tiny_arrays.add(thing):
            return
        self._summaries.append((thing, kind, self._summary_of(thing, kind)))
        self.is_large |= kind is not Kind.ARRAY or self._anatomy.num_bytes(thing) > _LARGE_BYTES
        if kind is not Kind.ARRAY and not self.has_generator:
            self.has_generator = holds(thing, is_own_generator, self._anatomy.rules)

    def _summary_of(self, thing: object, kind: Kind) -> object:
        return self._anatomy.header(thing), self._anatomy.summary(thing, kind)

    def __bool__(self) -> bool:
        return bool(self._items or self._summaries)

    def holds_any(self, ids: Collection[int]) -> bool:
        """Return whether the value holds a mutable object with one of these ids."""
        return not self._mutable.isdisjoint(ids)

    def has_changed(self) -> bool:
        """Return whether anything has changed. This reads the whole value."""
        if self._items.have_changed():
            return True
        for thing, kind, summary in self._summaries:
            if self._summary_of(thing, kind) != summary:
                return True
        return self._tiny_summary is not None and self._tiny_arrays.summary() != self._tiny_summary


def is_same(old: object, new: object) -> bool:
    """Return whether two values are one object, or equal scalars. NaN equals itself, and 1 differs from 1.0."""
    if old is new:
        return True
    if type(new) not in SCALARS or type(old) is not type(new):
        return False
    return repr(old) == repr(new) if isinstance(new, float | complex) else old == new
