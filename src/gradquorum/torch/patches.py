"""Reversible monkey patches of PyTorch.

A patch is usually given as a function named `around`. A call ``f(*args)`` of the patched function then becomes
``around(original, *args)``, where `original` is the unpatched function.
"""

from __future__ import annotations

import functools
import inspect
import sys
from collections.abc import Callable
from contextlib import ExitStack
from types import CellType, ModuleType
from typing import Any

import torch.utils.dlpack

Function = Callable[..., Any]

_GLOBALS = vars(ModuleType)["__dict__"]
"""The descriptor that returns a module's globals without running the module's own attribute hooks."""


class ImportedFunction:
    """A PyTorch function that programs import with ``from ... import``, so patching its own module is not enough.

    Attributes:
        wrapper: the replacement for the function. It calls `around`, or the original if `around` is None.
        around: called with the original function and the arguments of each call.
    """

    def __init__(self, original: Function) -> None:
        self.original = original
        self.wrapper = _wrapped(original, self._call)
        self.around: Function | None = None

    def acquire(self, user: Patches) -> Patches:
        """Return the patches that will remove the wrapper from the modules that `user` puts it into."""
        return user

    def _call(self, original: Function, /, *args: object, **kwargs: object) -> object:
        if self.around is None:
            return original(*args, **kwargs)
        return self.around(original, *args, **kwargs)


class SharedFunction(ImportedFunction):
    """An imported function whose wrapper stays until the last set of patches that uses it has closed."""

    def __init__(self, original: Function) -> None:
        super().__init__(original)
        self._bindings = Patches()
        self._users: set[Patches] = set()

    def acquire(self, user: Patches) -> Patches:
        """Count `user` until it closes, and return the patches that all users share."""
        self._users.add(user)
        user.callback(self._release, user)
        return self._bindings

    def _release(self, user: Patches) -> None:
        self._users.discard(user)
        if not self._users:
            self._bindings.close()


class Patches(ExitStack):
    """A set of patches. `close` undoes them all."""

    def wrap(self, owner: object, name: str, around: Function) -> None:
        """Turn each call of a module's function or a class's method into ``around(original, *arguments)``."""
        wrapper = _wrapped(getattr(owner, name), around)
        self.replace(owner, name, staticmethod(wrapper) if isinstance(vars(owner)[name], staticmethod) else wrapper)

    def replace(self, owner: object, name: str, wrapper: object) -> None:
        """Set an attribute of a module or a class, until `close` restores it."""
        stored = vars(owner)[name]
        setattr(owner, name, wrapper)

        @self.callback
        def undo() -> None:
            # If other code has patched over our wrapper, restoring the original would undo that patch.
            if vars(owner).get(name) is wrapper:
                setattr(owner, name, stored)

    def precede(self, owner: object, name: str, before: Callable[[], None]) -> None:
        """Call `before` ahead of each call of a function or method."""

        def around(original: Function, /, *args: object, **kwargs: object) -> object:
            before()
            return original(*args, **kwargs)

        self.wrap(owner, name, around)

    def rebind(self, *functions: ImportedFunction) -> None:
        """Replace each function with its wrapper in every module that has imported the original."""
        by_original = {id(one.original): (one.acquire(self), one.wrapper) for one in functions}
        for module in list(sys.modules.values()):
            if not issubclass(type(module), ModuleType) or module is torch._C:  # noqa: SLF001
                continue
            names = _GLOBALS.__get__(module)  # `vars` would load a lazy module.
            if not by_original.keys().isdisjoint(map(id, names.values())):
                for name, value in names.copy().items():
                    if id(value) in by_original:
                        patches, wrapper = by_original[id(value)]
                        patches.replace(module, name, wrapper)

    def intercept(self, function: ImportedFunction, around: Function) -> None:
        """Patch a function as `wrap` does, in every module that has already imported the function."""
        self.rebind(function)
        self.callback(setattr, function, "around", function.around)
        function.around = around

    def wrap_inside(self, decorated: Function, around: Function) -> bool:
        """Patch the function underneath the decorators of `decorated`. Return False if that is not possible.

        The innermost decorator holds that function in a closure cell, which this method overwrites. `decorated` stays
        the same object, so the patch also affects code that has stored it or wrapped it in hooks.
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


# The original would export a table's outdated rows, so the wrapper must outlast `disable` if `sparsify` needs it.
TO_DLPACK = SharedFunction(torch.utils.dlpack.to_dlpack)
# Pickles store this name. With PyTorch's name, a process that has no patches yet would load the original.
to_dlpack = TO_DLPACK.wrapper
to_dlpack.__module__, to_dlpack.__qualname__ = __name__, "to_dlpack"

# This one is not shared. The original only raises an error for a tracked tensor, and compiled code can call it.
SWAP_TENSORS = ImportedFunction(torch.utils.swap_tensors)
