"""The settings of the chief's program. A worker imports the user's modules afresh, and would see their defaults."""

from __future__ import annotations

import argparse
import functools
import os
import pathlib
import sys
import sysconfig
import types
from typing import Any, NamedTuple

_SCALARS = (type(None), bool, int, float, str, pathlib.PosixPath)
_MAX_ITEMS, _MAX_DEPTH = 256, 4
"""Anything larger is data, which the worker's own import has made, too."""


class Call(NamedTuple):
    """Is unpickled as the result of a call."""

    function: Any
    arguments: tuple[Any, ...]

    def __reduce__(self) -> tuple[Any, ...]:
        return self.function, self.arguments


def arguments() -> Call:
    """Return what sets the command line. It goes before a job's code, whose modules may parse that when imported."""
    return Call(_set_arguments, (sys.argv,))


def _set_arguments(argv: list[str]) -> None:
    sys.argv[:] = argv


def variables() -> Call:
    """Return what sets the public variables with plain data in the user's modules. It goes after a job's code."""
    found = {}
    for name, module in list(sys.modules.items()):
        if type(module) is types.ModuleType and name != "__main__" and _is_users(vars(module).get("__file__")):
            found[name] = {key: one for key, one in vars(module).items() if key[0] != "_" and _is_plain(one, 0)}
    return Call(_set_variables, (found,))


def _set_variables(found: dict[str, dict[str, Any]]) -> None:
    for name, values in found.items():
        if name in sys.modules:
            vars(sys.modules[name]).update(values)


@functools.cache
def _is_users(file: str | None) -> bool:
    libraries = sysconfig.get_path("stdlib"), os.path.dirname(os.path.dirname(__file__)) + os.sep
    return file is not None and file.endswith(".py") and "-packages" not in file and not file.startswith(libraries)


def _is_plain(value: Any, depth: int) -> bool:
    if type(value) in _SCALARS:
        return True
    if type(value) in (argparse.Namespace, types.SimpleNamespace):
        value = vars(value)
    if type(value) is dict:
        value = [*value, *value.values()]
    is_small = type(value) in (list, tuple) and len(value) <= _MAX_ITEMS and depth < _MAX_DEPTH
    return is_small and all(_is_plain(item, depth + 1) for item in value)
