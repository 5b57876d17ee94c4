"""Callbacks that run once an optional library is imported, whether that happens before or after our own code runs."""

from __future__ import annotations

import importlib
import sys
from collections.abc import Callable, Mapping, Sequence
from importlib.abc import Loader
from importlib.machinery import ModuleSpec
from types import ModuleType

_Callback = Callable[[ModuleType], object]


def when_imported(callbacks: Mapping[str, _Callback]) -> None:
    """Call each callback with the module of its name: now if the module is imported, and otherwise right afterward."""
    sys.meta_path.insert(0, _Finder(callbacks))
    for name, callback in callbacks.items():
        if sys.modules.get(name) is not None:
            callback(importlib.import_module(name))  # This waits if another thread is still importing the module.


class _Finder:
    """Lets the later finders find a module, and wraps its loader."""

    def __init__(self, callbacks: Mapping[str, _Callback]) -> None:
        self._callbacks = callbacks

    def find_spec(self, name: str, path: Sequence[str] | None, target: ModuleType | None = None) -> ModuleSpec | None:
        if name not in self._callbacks:
            return None
        for finder in sys.meta_path[sys.meta_path.index(self) + 1 :]:
            spec = finder.find_spec(name, path, target) if hasattr(finder, "find_spec") else None
            if spec is not None:
                if spec.loader is not None:
                    spec.loader = _Loader(spec.loader, self._callbacks[name])
                return spec
        return None


class _Loader(Loader):
    def __init__(self, loader: Loader, callback: _Callback) -> None:
        self._loader = loader
        self._callback = callback

    def create_module(self, spec: ModuleSpec) -> ModuleType | None:
        return self._loader.create_module(spec)

    def exec_module(self, module: ModuleType) -> None:
        # Tracebacks and `importlib.resources` need the real loader.
        assert module.__spec__ is not None
        module.__loader__ = module.__spec__.loader = self._loader
        self._loader.exec_module(module)
        self._callback(module)
