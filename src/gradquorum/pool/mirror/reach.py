"""Finds the user's code that a function may run.

The search follows every attribute of every object that it meets. Of a function's global variables, it follows those
that the function names, or all of them if it meets the module itself.
"""

from __future__ import annotations

import collections
import contextlib
import types
from collections.abc import Iterable
from typing import cast

from gradquorum.pool.generators import Generator, is_own_generator
from gradquorum.pool.installed import is_users
from gradquorum.pool.language import resolved
from gradquorum.pool.mirror.anatomy import SCALARS, Anatomy, Kind, attributes_of, items_in, without_scalars
from gradquorum.pool.script import is_internal
from gradquorum.pool.sources import users_modules
from gradquorum.pool.variables import members_of, names_in, pickled_parts

_REFLECTION = frozenset({"globals", "eval", "exec"})
"""A function that calls one of these can read any global variable."""


def code_key(function: types.FunctionType) -> tuple[int, int]:
    """Return a key that is equal for the functions that one ``def`` or ``lambda`` creates."""
    return id(function.__code__), id(function.__globals__)


class Reach:
    """The code that some roots may run.

    Attributes:
        functions: the user's functions, one for each `code_key`.
        definitions: the user's classes and modules, by `id`.
        leaves: the trainable arrays, the random generators, and the objects that only their pickle describes.
    """

    def __init__(self, anatomy: Anatomy, roots: Iterable[object], instances: Iterable[object] = ()) -> None:
        """Search `roots`, and the attributes of `instances`, which `anatomy` takes for constants."""
        self._anatomy = anatomy
        self.functions: dict[tuple[int, int], types.FunctionType] = {}
        self.definitions: dict[int, type | types.ModuleType] = {}
        self.leaves: list[object] = []
        self._named = collections.defaultdict[int, set[str]](set)
        """For the `id` of each dict of global variables, the names that its functions use."""
        self._whole: set[int] = set()
        """The `id` of each dict of global variables in which the code can use any name."""
        self._pending = list(roots)
        for instance in instances:
            self._add_class(type(instance))
            self._pending += vars(instance).values()
        self._search()

    def globals_in(self, space: dict[str, object]) -> dict[str, object]:
        """Return the global variables in `space` that the code may use."""
        named = self._named[id(space)]
        is_whole = id(space) in self._whole
        return {
            name: value for name, value in space.copy().items() if name in named or (is_whole and not is_internal(name))
        }

    def generators(self) -> list[tuple[Generator, int]]:
        """Return the user's random generators, for `generators.seeding`."""
        return [(cast("Generator", one), 0) for one in self.leaves if is_own_generator(one)]

    def _search(self) -> None:
        seen: dict[int, object] = {}  # Holding the objects keeps their ids from being reused.
        classes: set[type] = set()
        while self._pending:
            level, self._pending = self._pending, []
            for thing in level:
                if type(thing) in SCALARS or id(thing) in seen:
                    continue
                seen[id(thing)] = thing
                if type(thing) not in classes:
                    classes.add(type(thing))
                    self._add_class(type(thing))
                self._open(thing)

    def _open(self, thing: object) -> None:
        match self._anatomy.kind_of(thing):
            case Kind.DEFINITION if isinstance(thing, type):
                self._add_class(thing)
            case Kind.DEFINITION if isinstance(thing, types.ModuleType):
                self.definitions[id(thing)] = thing
                self._add_all_globals(vars(thing))
            case Kind.WRAPPER:
                if isinstance(thing, types.FunctionType) and is_users(thing):
                    self._add_function(thing)
                self._pending.extend(self._anatomy.wrapped(thing))
            case Kind.INSTANCE:
                self._pending += attributes_of(thing)[0].values()
            case Kind.CONTAINER:
                self._pending += without_scalars(items_in(thing))
            case Kind.ARRAY if self._anatomy.is_trainable(thing):
                self.leaves.append(thing)
            case Kind.GENERATOR:
                self.leaves.append(thing)
            case Kind.OPAQUE:
                self.leaves.append(thing)
                with contextlib.suppress(Exception):  # If it cannot be pickled, no worker gets its parts.
                    self._pending.extend(pickled_parts(thing, self._anatomy.rules))

    def _add_class(self, cls: type) -> None:
        for base in filter(is_users, cls.__mro__):
            if id(base) not in self.definitions:
                self.definitions[id(base)] = base
                self._pending += variables_of_class(base).values()

    def _add_all_globals(self, space: dict[str, object]) -> None:
        self._whole.add(id(space))
        self._pending += self.globals_in(space).values()

    def _add_function(self, function: types.FunctionType) -> None:
        self.functions.setdefault(code_key(function), function)
        names = names_in(function.__code__)
        space = function.__globals__
        self._named[id(space)].update(names.globals)
        for value in [space[name] for name in names.globals if name in space]:
            with contextlib.suppress(Exception):  # A lazy import may fail.
                self._pending.append(resolved(value))
        if not _REFLECTION.isdisjoint(names.globals):
            self._add_all_globals(space)
        if names.imports:
            modules = users_modules().items()
            self._pending.extend(module for name, module in modules if name.rpartition(".")[2] in names.imports)


def variables_of_class(cls: type) -> dict[str, object]:
    """Return the methods and attributes that a class defines itself."""
    return {name: value for name, value in members_of(cls).items() if name != "__bases__"}
