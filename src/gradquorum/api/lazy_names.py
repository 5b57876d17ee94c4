"""Lazy loading of a package's public names."""

from __future__ import annotations

import functools
import importlib
import sys
from collections.abc import Iterable, Mapping

from gradquorum.api.legacy_names import set_public_module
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


def offer_modules(package: str, folders: Iterable[str]) -> None:
    """Make subpackages import their modules on attribute access, so that `gq.core.errors` works without an import."""
    for folder in folders:
        module = importlib.import_module(f"{package}.{folder}")
        vars(module).setdefault("__getattr__", functools.partial(_load_module, module.__name__))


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
