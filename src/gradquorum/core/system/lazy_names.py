"""Lazy loading of a package's public names."""

from __future__ import annotations

import importlib
import sys
from collections.abc import Iterable, Mapping

from gradquorum.core.system.forks import at_fork
from gradquorum.core.system.locks import new_rlock

_loading = new_rlock()
"""Held while a name is loaded. Importing a package can fail if another thread is importing one of its modules."""


def _after_fork() -> None:
    global _loading
    _loading = new_rlock()


at_fork(after_in_child=_after_fork)


def resolve(package: str, homes: Mapping[str, str], name: str) -> object:
    """Load and return a public name or a submodule of a package. This implements the package's `__getattr__`.

    Args:
        package: the package's full name.
        homes: a mapping from each public name to the module that defines it, relative to the package.
        name: the attribute to load.
    """
    if name not in homes:
        return _load_module(package, name)
    with _loading:
        found = getattr(importlib.import_module(homes[name], package), name)
    set_public_module(package, [found])
    setattr(sys.modules[package], name, found)
    return found


def set_public_module(package: str, things: Iterable[object]) -> None:
    """Set each function's `__module__` to the package that exports the function.

    A pickle refers to a function by its `__module__`. If that is the package, the pickle still loads after the function
    moves to another file. `package` must be a parent of the defining module. It is then always imported before the
    function, which pickling requires.

    Classes are left alone, because `inspect.getsource` (which IPython and TorchScript use) finds a class by its module.
    """
    for thing in things:
        if callable(thing) and not isinstance(thing, type):
            thing.__module__ = package


def _load_module(package: str, name: str) -> object:
    """Import and return a submodule, or raise `AttributeError` if the package has no such submodule."""
    path = f"{package}.{name}"
    if name.isidentifier() and not name.startswith("__"):
        try:
            return importlib.import_module(path)
        except ModuleNotFoundError as error:
            if error.name != path:
                raise
    raise AttributeError(f"module {package!r} has no attribute {name!r}")
