"""Changes to PyTorch that can be undone."""

from __future__ import annotations

import functools
import inspect
from collections.abc import Callable
from contextlib import ExitStack
from types import CellType
from typing import Any

Function = Callable[..., Any]


class Patches(ExitStack):
    """Some changes, each with its undoing. `close` undoes them all."""

    def wrap(self, owner: object, name: str, around: Function) -> None:
        """Turn each call of a module's function or a class's method into ``around(original, *arguments)``."""
        wrapper = _wrapped(getattr(owner, name), around)
        self.replace(owner, name, staticmethod(wrapper) if isinstance(vars(owner)[name], staticmethod) else wrapper)

    def replace(self, owner: object, name: str, wrapper: object) -> None:
        """Set an attribute of a module or a class."""
        stored = vars(owner)[name]
        setattr(owner, name, wrapper)

        @self.callback
        def undo() -> None:
            if vars(owner)[name] is wrapper:  # Otherwise someone has wrapped ours, and would lose their change.
                setattr(owner, name, stored)

    def precede(self, owner: object, name: str, before: Callable[[], None]) -> None:
        """Call `before` ahead of each call of a function or method."""

        def around(original: Function, /, *args: object, **kwargs: object) -> object:
            before()
            return original(*args, **kwargs)

        self.wrap(owner, name, around)

    def wrap_inside(self, decorated: Function, around: Function) -> bool:
        """Like `wrap`, but inside all decorators of a function. Return False if it has none that we can see into.

        The function stays the same object. So the change also reaches all who have kept it, or put hooks around it.
        """
        original = inspect.unwrap(decorated)
        innermost = inspect.unwrap(decorated, stop=lambda one: one.__wrapped__ is original)  # type: ignore[attr-defined]
        for cell in getattr(innermost, "__closure__", None) or ():
            if cell == CellType(original):
                cell.cell_contents = _wrapped(original, around)
                self.callback(setattr, cell, "cell_contents", original)
                return True
        return False


def _wrapped(original: Function, around: Function) -> Function:
    @functools.wraps(original)
    def call(*args: object, **kwargs: object) -> object:
        return around(original, *args, **kwargs)

    return call
