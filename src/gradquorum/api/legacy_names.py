"""Import paths that stay valid when code moves, for programs and for pickles."""

from __future__ import annotations

import importlib
import sys
from collections.abc import Iterable
from importlib.machinery import ModuleSpec
from types import ModuleType
from typing import Any

MOVED = {
    "accumulator_base": ["api.accumulators"],
    "accumulators": ["api.accumulators"],
    "arrivals": ["core.rounds.arrivals"],
    "engine": ["core.engine.records", "core.engine"],
    "errors": ["core.errors"],
    "groups": ["api.groups"],
    "handle": ["api.base"],
    "indexed_slices": ["core.values.gradients"],
    "processes": ["api.base", "api.connect"],
    "receipts": ["core.values.receipts"],
    "server": ["api.server"],
    "specs": ["core.inputs.specs"],
    "staleness": ["core.inputs.staleness"],
    "targets.ray.where": ["targets.ray.options"],
    "workers": ["api.workers"],
}
"""The modules of release 0.1.0 that defined a public name, and the modules that have their names now."""

_PREFIX = "gradquorum."


class _AliasImporter:
    """Finder and loader of the modules in `MOVED`. Each is a new module with the names of its successors."""

    def find_spec(self, name: str, path: object = None, target: object = None) -> ModuleSpec | None:
        if name.startswith(_PREFIX) and name.removeprefix(_PREFIX) in MOVED:
            return ModuleSpec(name, self)  # type: ignore[arg-type] # importlib.abc would slow the import down
        return None

    def create_module(self, spec: ModuleSpec) -> None:
        return None

    def exec_module(self, module: ModuleType) -> None:
        for successor in MOVED[module.__name__.removeprefix(_PREFIX)]:
            names = vars(importlib.import_module(_PREFIX + successor))
            vars(module).update({name: value for name, value in names.items() if not name.startswith("__")})


def install_aliases() -> None:
    """Make the old modules importable. Ours comes first: an upgrade in place may have left their files behind."""
    sys.meta_path.insert(0, _AliasImporter())


def set_public_module(package: str, things: Iterable[Any]) -> None:
    """Let classes and functions name the package that exports them, in tracebacks and pickles, wherever they move.

    Only for packages above the defining module: pickling by name needs the package to be loaded.
    """
    for thing in things:
        if callable(thing):
            thing.__module__ = package
