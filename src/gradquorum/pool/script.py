"""Lets the processes of a worker pool run code from the user's script or notebook as if they had imported it.

A worker does not import the script, so the script's functions and classes are pickled by value. The worker unpickles
them again with each job.
"""

from __future__ import annotations

import functools
import importlib
import linecache
import marshal
import re
import sys
from collections.abc import Callable, Mapping
from types import CodeType, FunctionType, ModuleType
from typing import Any

_script = ModuleType("__main__")
"""In a worker, holds the script's globals. It is a module because `torch.compile` finds globals via `sys.modules`."""
# These two caches give each job the same code objects and classes, so that `torch.compile` need not recompile.
_codes: dict[tuple[str, CodeType], CodeType] = {}
_classes: dict[str, type] = {}

CachedFunction = type(functools.cache(len))
_DISPATCHING = functools.singledispatch(len).__code__  # type: ignore[attr-defined]
_INTERNAL = re.compile(r"__|.*_\d{6,}_c\d")  # Python's dunder names, and names that `torch.compile` generates.


def is_internal(name: str) -> bool:
    """Return whether a global variable was created by Python or `torch.compile`, and is specific to its process."""
    return _INTERNAL.match(name) is not None


def script_globals(basics: Mapping[str, object]) -> dict[str, Any]:
    """Make `_script` this worker's `__main__`. Return its globals, after adding `basics`, such as `__name__`."""
    sys.modules["__main__"] = _script
    vars(_script).update(basics)
    return vars(_script)


def clear_script() -> None:
    """Delete the script variables that the last job set."""
    for name in list(vars(_script)):
        if not is_internal(name):
            delattr(_script, name)


def same_code(code: CodeType) -> CodeType:
    """Intern a code object: return the first one seen that is equal to `code`."""
    return _codes.setdefault((code.co_filename, code), code)


def keep_class(kind: type) -> None:
    """Keep a script's class alive for later jobs. One class is kept per name.

    cloudpickle reuses a class that it has already unpickled, but only while that class is alive.
    """
    if kind.__module__ == "__main__":
        _classes[kind.__qualname__] = kind


def cache_source_lines(file: str, lines: list[str]) -> None:
    """Make tracebacks and `inspect` show `lines` as the source of `file`.

    They cannot rely on the file on disk: it may have been edited, and a notebook cell has no file.
    """
    linecache.cache[file] = sum(map(len, lines)), None, lines, file


def load_code(content: bytes, lines: list[str]) -> CodeType:
    """Unmarshal a code object. Unlike cloudpickle, `marshal` preserves the file name, which debuggers need."""
    code: CodeType = marshal.loads(content)
    if lines:
        cache_source_lines(code.co_filename, lines)
    return code


def reduce_special(thing: Any) -> Any:
    """Return a `__reduce__` tuple for an object that needs special pickling, or `NotImplemented` for any other object.

    The special objects are the results of `functools` decorators, and instances of `ModuleType` subclasses.
    """
    if type(thing) is CachedFunction:
        return _cached, (thing.__wrapped__, thing.cache_parameters())
    if type(thing) is functools.cached_property:
        return functools.cached_property, (thing.func,), {"attrname": thing.attrname}
    if type(thing) is FunctionType and thing.__code__ is _DISPATCHING:
        return _dispatching, (dict(vars(thing)["registry"]),)
    if isinstance(thing, ModuleType) and type(thing) is not ModuleType and sys.modules.get(thing.__name__) is thing:
        return importlib.import_module, (thing.__name__,)
    return NotImplemented


def _cached(function: Callable[..., object], options: dict[str, Any]) -> object:
    return functools.lru_cache(**options)(function)


def _dispatching(registry: dict[type, Callable[..., object]]) -> object:
    """Rebuild a `functools.singledispatch` function from its registry."""
    function = functools.singledispatch(registry[object])
    for kind, implementation in registry.items():
        function.register(kind, implementation)
    return function
