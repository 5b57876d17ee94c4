"""A worker's side of the mirror: finds its copies of the chief's objects, and applies the chief's changes to them."""

from __future__ import annotations

import contextlib
import enum
import functools
import sys
from collections.abc import Callable, Hashable, Iterable, Sequence
from typing import NamedTuple, cast

from gradquorum.pool.generators import Generator, is_own_generator
from gradquorum.pool.mirror.anatomy import Anatomy, Link, attributes_of, slots_of
from gradquorum.pool.pickling import unpack
from gradquorum.pool.unsent import Unsent, unpicklable


class _Absent(enum.Enum):
    ABSENT = 0


ABSENT = _Absent.ABSENT
"""The value of a variable that does not exist."""
HASHED = "gradquorum"
"""Two processes that agree on the hash of this string agree on all."""


class Place(NamedTuple):
    """The key of a change's parcel."""

    number: int
    """The number of the changed object."""
    variable: str | None
    """The name of the object's changed variable, or None if the parcel holds the object's whole content."""


class Layout(NamedTuple):
    """How a worker finds its copies of the objects that the chief has numbered. It is pickled with the job.

    One object can have several copies, for example one in the job, and one that a module has created on import.
    """

    roots: dict[int, object]
    """The objects that are part of the job, by number. Number 0 is a list that holds the user's function."""
    modules: dict[int, str]
    """The names of the user's modules, by number. A worker may not have imported them all."""
    links: dict[int, list[tuple[Link, int]]]
    """For an object's number, the ways to the objects that it refers to, and their numbers."""
    string_hash: int = hash(HASHED)
    """The chief's hash of `HASHED`."""


class WorkerMirror:
    """The copies of one job."""

    def __init__(self, layout: Layout, anatomy: Anatomy) -> None:
        self.layout = layout
        self._anatomy = anatomy
        self._sent_generators: dict[Hashable, Sequence[Generator]] = {}
        """The random generators that arrived in each parcel."""

    @property
    def function(self) -> Callable[..., object]:
        """The copy of the user's function."""
        return cast(list[Callable[..., object]], self.layout.roots[0])[0]

    @functools.cached_property
    def _copies(self) -> dict[int, list[object]]:
        """The copies of each numbered object. They are found on first use, when the modules' variables are set."""
        found = list(self.layout.roots.items())
        found += [(number, sys.modules[name]) for number, name in self.layout.modules.items() if name in sys.modules]
        copies: dict[int, list[object]] = {}
        for number, copy in found:  # The list grows as we iterate, so this is a breadth-first search.
            if any(copy is one for one in copies.setdefault(number, [])):
                continue
            copies[number].append(copy)
            for link, child in self.layout.links.get(number, ()):
                # A copy lacks an attribute that its class's `__getstate__` has left out.
                with contextlib.suppress(Exception):
                    found.append((child, link.follow(copy, link.key)))
        return {number: [one for one in some if type(one) is not Unsent] for number, some in copies.items()}

    @functools.cached_property
    def _generators(self) -> list[tuple[Generator, int]]:
        numbered = [pair for copies in self._copies.values() for pair in enumerate(copies)]
        return [(cast("Generator", copy), place) for place, copy in numbered if is_own_generator(copy)]

    def generators(self) -> Iterable[tuple[Generator, int]]:
        """Return the user's random generators, for `generators.seeding`."""
        return self._generators + [(one, 0) for some in self._sent_generators.values() for one in some]

    def unpack(self, key: Hashable, content: bytes) -> object:
        """Return the value in a result of `ChiefMirror.pack`. It replaces the last value with this key."""
        assert self._copies  # Find the copies before the first change, while the links still hold.
        value, self._sent_generators[key] = unpack(content, self._anatomy.rules.known, self._copy_of)
        return value

    def _copy_of(self, number: int) -> object:
        if copies := self._copies.get(number):
            return copies[0]
        return Unsent(
            "the loop's body has assigned a value that no worker has, because its module is not imported there or a "
            "__getstate__ leaves it out; assign a copy of the value"
        )

    def receive(self, place: Place, content: bytes) -> list[int]:
        """Apply one change, and return the `id` of each object that it has changed."""
        try:
            value = self.unpack(place, content)
        except Exception as error:
            if place.variable is None:
                raise
            value = Unsent(unpicklable(place.variable, error))
        copies = self._copies.get(place.number, [])
        for copy in copies:
            if place.variable is None:
                self._anatomy.overwrite(copy, value)
            else:
                _assign(copy, place.variable, value)
        return [id(copy) for copy in copies]


def _assign(owner: object, name: str, value: object) -> None:
    """Set a variable of an instance, a class or a dict of global variables."""
    if name in slots_of(type(owner)):
        if value is not ABSENT:
            object.__setattr__(owner, name, value)
        elif name in attributes_of(owner)[0]:
            object.__delattr__(owner, name)
    elif not isinstance(owner, type):
        variables = owner if isinstance(owner, dict) else vars(owner)
        if value is ABSENT:
            variables.pop(name, None)
        else:
            variables[name] = value
    elif value is not ABSENT:
        type.__setattr__(owner, name, value)
    elif name in vars(owner):
        type.__delattr__(owner, name)
