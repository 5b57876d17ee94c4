"""Pickles the objects of recent Pythons that cloudpickle cannot: deferred annotations, lazy imports and sentinels."""

from __future__ import annotations

import builtins
import os
import sys
import types
from collections.abc import Callable

if sys.version_info >= (3, 14):
    import annotationlib

_LAZY_IMPORT: type | None = getattr(types, "LazyImportType", None)
_SENTINEL: Callable[[str], object] | None = getattr(builtins, "sentinel", None)

_sentinels: dict[tuple[int, int], object] = {}
"""The sentinels that were pickled by value, by the process that created them and their `id` there."""


def with_plain_annotations(function: types.FunctionType) -> types.FunctionType:
    """Return the function, or a copy with strings for annotations if one of them cannot be evaluated."""
    if sys.version_info >= (3, 14):
        try:
            function.__annotations__  # noqa: B018
        except Exception:  # For example, only a type checker imports one of its names.
            copy = types.FunctionType(function.__code__, function.__globals__, closure=function.__closure__)
            for name in "name", "qualname", "module", "doc", "defaults", "kwdefaults", "dict":
                setattr(copy, f"__{name}__", getattr(function, f"__{name}__"))
            copy.__annotations__ = annotationlib.get_annotations(function, format=annotationlib.Format.STRING)
            return copy
    return function


def is_constant_type(cls: type) -> bool:
    """Return whether the instances of a class are lazy imports or sentinels, which never change."""
    return cls is _LAZY_IMPORT or cls is _SENTINEL


def resolved(value: object) -> object:
    """Return the value of a global variable as code sees it. This runs a lazy import."""
    return value.resolve() if type(value) is _LAZY_IMPORT else value  # type: ignore[attr-defined]


def reduce_recent(thing: object) -> object:
    """Return a `__reduce__` tuple for one of this module's objects, or `NotImplemented` for any other."""
    if type(thing) is _LAZY_IMPORT:
        return resolved, (resolved(thing),)
    if type(thing) is _SENTINEL:
        return _reduce_sentinel(thing)
    if sys.version_info >= (3, 14) and type(thing) is annotationlib.ForwardRef:
        return type(thing), (thing.__forward_arg__,)  # This omits its reference to all global variables.
    return NotImplemented


def _reduce_sentinel(sentinel: object) -> object:
    """Pickle a sentinel so that each process has only one copy of it."""
    module = sys.modules.get(sentinel.__module__)
    if module is not None and sentinel.__module__ != "__main__":
        for name, value in vars(module).copy().items():
            if value is sentinel:
                return getattr, (module, name)
    key = next((key for key, one in _sentinels.items() if one is sentinel), (os.getpid(), id(sentinel)))
    _sentinels[key] = sentinel
    return _sentinel, (key, sentinel.__name__)  # type: ignore[attr-defined]


def _sentinel(key: tuple[int, int], name: str) -> object:
    assert _SENTINEL is not None
    return _sentinels.setdefault(key, _SENTINEL(name))
