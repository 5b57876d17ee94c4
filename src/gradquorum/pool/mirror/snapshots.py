"""Detects any change inside a value, without keeping a copy of its arrays."""

from __future__ import annotations

import itertools
import operator
from collections.abc import Callable, Collection, Container, Iterable

from gradquorum.pool.checksums import SMALL_BYTES
from gradquorum.pool.generators import is_own_generator
from gradquorum.pool.mirror.anatomy import SCALARS, Anatomy, Kind
from gradquorum.pool.variables import holds

_QUICK_ITEMS = 1 << 14
"""A quick check compares at most this many items of containers."""
_QUICK_ARRAYS = 64
"""A quick check looks at no more than this many arrays, and reads only the small ones."""


class Items:
    """Remembers which objects some live collections hold. It keeps them alive, so their addresses are not reused."""

    __slots__ = ("_items", "_lengths", "_views")

    def __init__(self, views: Iterable[Collection[object]] = ()) -> None:
        self._views: list[Collection[object]] = []
        self._lengths: list[int] = []
        self._items: list[object] = []
        for view in views:
            self.add(view)

    def __len__(self) -> int:
        return len(self._views) + len(self._items)

    def add(self, view: Collection[object]) -> None:
        """Remember one more collection."""
        self._views.append(view)
        self._lengths.append(len(view))
        self._items.extend(view)

    def have_changed(self) -> bool:
        """Return whether a collection has gained, lost, moved or replaced an item."""
        if list(map(len, self._views)) != self._lengths:
            return True
        try:
            return not all(map(operator.is_, itertools.chain.from_iterable(self._views), self._items))
        except RuntimeError:  # Another thread has just changed a dict.
            return True


class Snapshot:
    """The state of a value, and of all that it refers to. It is false if nothing in it can change.

    Attributes:
        borders: the `id` of each object at which the snapshot stopped, because something else watches that object.
        has_generator: whether the value holds one of the user's random generators.
    """

    def __init__(
        self,
        value: object,
        anatomy: Anatomy,
        borders: Container[int] = (),
        is_read: Callable[[object, str], bool] = lambda owner, name: True,
        *,
        opens_value: bool = False,
    ) -> None:
        """Read a value in full.

        Args:
            value: any object.
            anatomy: takes the objects apart.
            borders: the `id` of each object that counts only by its identity.
            is_read: says whether to look inside an attribute of an instance.
            opens_value: whether to look inside `value` even if it is in `borders`.
        """
        self._anatomy = anatomy
        self.borders: set[int] = set()
        self.has_generator = False
        self._quick_items = Items()
        self._slow_items = Items()
        self._lengths: list[tuple[Collection[object], int]] = []
        self._headers: list[tuple[object, object]] = []
        self._quick_summaries: list[tuple[object, Kind, object]] = []
        self._slow_summaries: list[tuple[object, Kind, object]] = []
        self._mutable: set[int] = set()
        seen = {id(value)} if opens_value else set()
        level = list(self._open(value, is_read)) if opens_value else [value]
        while level:
            following: list[object] = []
            for thing in level:
                if type(thing) in SCALARS or id(thing) in seen:
                    continue
                seen.add(id(thing))
                if id(thing) in borders:
                    self.borders.add(id(thing))
                else:
                    following.extend(self._open(thing, is_read))
            level = following

    def _open(self, thing: object, is_read: Callable[[object, str], bool]) -> Iterable[object]:
        """Record the state of one object, and return the objects that it refers to."""
        kind = self._anatomy.kind_of(thing)
        if kind is Kind.WRAPPER:
            return self._anatomy.wrapped(thing)
        self._mutable.add(id(thing))
        if kind is Kind.CONTAINER:
            views = self._anatomy.views(thing)
            self._add_items(views)
            return itertools.chain.from_iterable(views)
        if kind is Kind.INSTANCE:
            attributes = vars(thing)
            self._add_items([attributes.keys(), attributes.values()])
            return [value for name, value in attributes.items() if is_read(thing, name)]
        if kind in (Kind.ARRAY, Kind.GENERATOR, Kind.OPAQUE):
            self._add_summary(thing, kind)
        return ()

    def _add_items(self, views: list[Collection[object]]) -> None:
        for view in views:
            if len(self._quick_items) + len(view) <= _QUICK_ITEMS:
                self._quick_items.add(view)
                continue
            self._slow_items.add(view)
            if len(self._lengths) < _QUICK_ARRAYS:
                self._lengths.append((view, len(view)))

    def _add_summary(self, thing: object, kind: Kind) -> None:
        header = self._anatomy.header(thing)
        is_quick = len(self._headers) < _QUICK_ARRAYS
        if is_quick:
            self._headers.append((thing, header))
        is_quick = is_quick and kind is Kind.ARRAY and self._anatomy.num_bytes(thing) <= SMALL_BYTES
        summaries = self._quick_summaries if is_quick else self._slow_summaries
        summaries.append((thing, kind, (header, self._anatomy.summary(thing, kind))))
        if kind is not Kind.ARRAY and not self.has_generator:
            self.has_generator = holds(thing, is_own_generator, self._anatomy.rules)

    def __bool__(self) -> bool:
        return bool(self._quick_items or self._slow_items or self._headers)

    def holds_any(self, ids: Collection[int]) -> bool:
        """Return whether the value holds a mutable object with one of these ids."""
        return not self._mutable.isdisjoint(ids)

    @property
    def is_large(self) -> bool:
        """Whether `has_changed_quickly` can miss a change."""
        return bool(self._slow_items or self._slow_summaries)

    def has_changed(self) -> bool:
        """Return whether anything has changed. This reads the whole value."""
        return self.has_changed_quickly() or self._slow_items.have_changed() or self._differ(self._slow_summaries)

    def has_changed_quickly(self) -> bool:
        """Return whether a check that takes little time, whatever the value's size, finds a change."""
        return (
            self._quick_items.have_changed()
            or any(len(view) != length for view, length in self._lengths)
            or any(self._anatomy.header(thing) != header for thing, header in self._headers)
            or self._differ(self._quick_summaries)
        )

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
