"""Finds the user's code that a function may run, and the names that this code mentions.

A trainer or a module holds much that its loss function never uses, such as the dataset and the optimizer. Checking all
that at every step would be slow, so the chief looks inside a variable only if the code mentions its name. It looks
inside all variables where the names cannot tell: if the code computes a name, as with ``getattr(self, name)``, and in
the instances of libraries' classes.
"""

from __future__ import annotations

import collections
import contextlib
import dis
import functools
import re
import types
from collections.abc import Iterable, Mapping
from typing import NamedTuple

from gradquorum.pool.installed import is_users
from gradquorum.pool.mirror.anatomy import SCALARS, Anatomy, Kind, attributes_of, items_in, without_scalars
from gradquorum.pool.script import is_internal
from gradquorum.pool.sources import users_modules
from gradquorum.pool.variables import members_of, pickled_parts

_REFLECTION = frozenset(
    [
        "vars",
        "__dict__",
        "__getattribute__",
        "attrgetter",
        "methodcaller",
        "asdict",
        "astuple",
        "globals",
        "eval",
        "exec",
    ]
)
"""Code that mentions one of these names can read any variable."""
_WITH_LITERAL = re.compile(r"LOAD_\w+ (LOAD_ATTR )*LOAD_CONST (LOAD_CONST )?(PRE)?CALL ")
"""The instructions after ``getattr`` in a call such as ``getattr(self, "cache", None)``."""
_NOT_IN_A_BATCH = frozenset(
    f"__{name}__"
    for name in [
        "init",
        "post_init",
        "del",
        "repr",
        "eq",
        "hash",
        "getstate",
        "setstate",
        "reduce",
        "reduce_ex",
    ]
)
"""Special methods that tend to mention every attribute. They count only if the code refers to the class itself."""


class _Mentions(NamedTuple):
    """The names in a function's code, including that of its nested functions."""

    globals: set[str]
    attributes: set[str]
    imports: set[str]


@functools.lru_cache(4096)
def _mentions(code: types.CodeType) -> _Mentions:
    found = _Mentions(set(), set(), set())
    instructions = [one for one in dis.get_instructions(code) if one.opname not in ("EXTENDED_ARG", "PUSH_NULL")]
    for number, instruction in enumerate(instructions, 1):
        operation, argument = instruction.opname, instruction.argval
        if isinstance(argument, types.CodeType):
            for names, nested in zip(found, _mentions(argument), strict=True):
                names.update(nested)
        elif operation in ("LOAD_GLOBAL", "LOAD_NAME"):
            found.globals.add(argument)
            following = "".join(f"{one.opname} " for one in instructions[number : number + 10])
            if argument in _REFLECTION or (argument == "getattr" and not _WITH_LITERAL.match(following)):
                found.attributes.add("__dict__")
        elif operation.startswith("IMPORT_") and isinstance(argument, str):
            found.imports.update(argument.split("."))
            found.attributes.add(argument)
        elif operation.startswith("LOAD_") and ("ATTR" in operation or "METHOD" in operation):
            found.attributes.add(argument)
        elif operation == "LOAD_CONST" and isinstance(argument, str):
            found.attributes.update(re.findall(r"\w+", argument))
    return found


def code_key(function: types.FunctionType) -> tuple[int, int]:
    """Return a key that is equal for the functions that one ``def`` or ``lambda`` creates."""
    return id(function.__code__), id(function.__globals__)


class Reach:
    """The code that some roots may run.

    Attributes:
        functions: the user's functions, one for each `code_key`.
        definitions: the user's classes and modules, by `id`.
    """

    def __init__(self, anatomy: Anatomy, roots: Iterable[object], instances: Iterable[object] = ()) -> None:
        """Search `roots`, and the attributes of `instances`, which `anatomy` takes for constants."""
        self._anatomy = anatomy
        self.functions: dict[tuple[int, int], types.FunctionType] = {}
        self.definitions: dict[int, type | types.ModuleType] = {}
        self._names = set(anatomy.library_names)
        self._is_reflective = False
        self._globals = collections.defaultdict[int, set[str]](set)
        """For the `id` of each dict of global variables, the names that its functions read."""
        self._modules: set[int] = set()
        """The `id` of each dict of global variables whose module the code refers to."""
        self._constructed: set[int] = set()
        """The `id` of each class that the code refers to directly, rather than only through instances."""
        self._is_plain: dict[type, bool] = {}
        self._pending = list(roots)
        self._waiting = collections.defaultdict[str, list[object]](list)
        """The values of the variables whose names no code has mentioned yet."""
        for instance in instances:
            self._add_class(type(instance))
            self._add_variables(instance, vars(instance))
        self._search()

    def is_read(self, owner: object, name: str) -> bool:
        """Return whether the code may read a variable of an instance, a class or a dict of global variables."""
        if isinstance(owner, dict):
            is_attribute = id(owner) in self._modules and self._is_mentioned(name)
            return name in self._globals.get(id(owner), ()) or (is_attribute and not is_internal(name))
        if not isinstance(owner, type):
            return self._is_mentioned(name) or not self._has_plain_bases(type(owner))
        if name in _NOT_IN_A_BATCH:
            return id(owner) in self._constructed
        return name.startswith("__") or self._is_mentioned(name) or not self._has_plain_bases(owner)

    def _is_mentioned(self, name: str) -> bool:
        return self._is_reflective or name in self._names

    def _has_plain_bases(self, cls: type) -> bool:
        """Return whether only the user's code uses the attributes of a class and its instances."""
        if cls not in self._is_plain:
            is_plain = all(base in self._anatomy.plain_bases or is_users(base) for base in cls.__mro__)
            self._is_plain[cls] = is_plain and is_users(cls)
        return self._is_plain[cls]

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
        self._waiting.clear()

    def _open(self, thing: object) -> None:
        match self._anatomy.kind_of(thing):
            case Kind.DEFINITION if isinstance(thing, type):
                self._add_class(thing, is_constructed=True)
            case Kind.DEFINITION if isinstance(thing, types.ModuleType):
                self.definitions[id(thing)] = thing
                self._modules.add(id(vars(thing)))
                public = {name: value for name, value in vars(thing).items() if not is_internal(name)}
                self._add_variables(vars(thing), public)
            case Kind.WRAPPER:
                if isinstance(thing, types.FunctionType) and is_users(thing):
                    self._add_function(thing)
                self._pending.extend(self._anatomy.wrapped(thing))
            case Kind.INSTANCE:
                self._add_variables(thing, attributes_of(thing)[0])
            case Kind.CONTAINER:
                self._pending += without_scalars(items_in(thing))
            case Kind.OPAQUE:
                with contextlib.suppress(Exception):  # If it cannot be pickled, no worker gets its parts.
                    self._pending.extend(pickled_parts(thing, self._anatomy.rules))

    def _add_variables(self, owner: object, variables: Mapping[str, object]) -> None:
        for name, value in variables.items():
            if self.is_read(owner, name):
                self._pending.append(value)
            elif name not in _NOT_IN_A_BATCH:
                self._waiting[name].append(value)

    def _add_class(self, cls: type, *, is_constructed: bool = False) -> None:
        for base in filter(is_users, cls.__mro__):
            if id(base) not in (self._constructed if is_constructed else self.definitions):
                self.definitions[id(base)] = base
                if is_constructed:
                    self._constructed.add(id(base))
                self._add_variables(base, variables_of_class(base))

    def _add_function(self, function: types.FunctionType) -> None:
        self.functions.setdefault(code_key(function), function)
        mentions = _mentions(function.__code__)
        space = function.__globals__
        names = mentions.globals
        if names & {"globals", "eval", "exec"}:
            names = names | {name for name in space if not is_internal(name)}
        self._globals[id(space)] |= names
        self._pending.extend(space[name] for name in sorted(names) if name in space)
        if mentions.imports:
            modules = users_modules().items()
            self._pending.extend(module for name, module in modules if name.rpartition(".")[2] in mentions.imports)
        self._names |= mentions.attributes
        self._is_reflective |= not _REFLECTION.isdisjoint(mentions.attributes)
        for name in list(self._waiting) if self._is_reflective else sorted(mentions.attributes & self._waiting.keys()):
            self._pending += self._waiting.pop(name)


def variables_of_class(cls: type) -> dict[str, object]:
    """Return the methods and attributes that a class defines itself."""
    return {name: value for name, value in members_of(cls).items() if name != "__bases__"}
