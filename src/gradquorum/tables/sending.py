"""Tells a pickle that is sent to a running process from one that may be stored.

A handle to shared tables suffices for the first kind, but is worthless in a file. `__reduce__` cannot see its pickler.
So it adds an `IfStored` to its result, and the picklers that only send have their own reducer for that class.
"""

from __future__ import annotations

import contextlib
import functools
from types import ModuleType
from typing import NoReturn, Self

from gradquorum.core.system.imports import when_imported


class IfStored:
    """Raises a `TypeError` in a pickler that may store it. If it is sent to a process, it unpickles as `otherwise`."""

    def __init__(self, *, raises: str, otherwise: object = None) -> None:
        self._message = raises
        self.otherwise = otherwise

    def __reduce__(self) -> NoReturn:
        raise TypeError(self._message)

    def __deepcopy__(self, memo: dict[int, object]) -> Self:
        return self


def _same(value: object) -> object:
    return value


def reduce_for_sending(stored: IfStored) -> tuple[object, ...]:
    """Pickle an `IfStored` as its `otherwise`."""
    return _same, (stored.otherwise,)


@functools.cache
def prepare_senders() -> None:
    """Register `reduce_for_sending` with multiprocessing, joblib and Ray.

    Call this when a shared object is created. `__reduce__` is too late, because a pickler copies its reducers first.
    Plain cloudpickle is left out, because programs also write files with it.
    """
    when_imported(
        {
            "multiprocessing.reduction": _register,
            "multiprocess.reduction": _register,
            "loky.backend.reduction": _register,
            "joblib.externals.loky.backend.reduction": _register,
            "joblib.pool": _register_in_joblib_pool,
            "ray.cloudpickle": _register_in_ray,
        }
    )


# These names are not public. If a library drops one, its pickles count as stored, and the import must still succeed.


def _register(reduction: ModuleType) -> None:
    with contextlib.suppress(AttributeError):
        reduction.register(IfStored, reduce_for_sending)


def _register_in_ray(module: ModuleType) -> None:
    with contextlib.suppress(AttributeError):
        module.CloudPickler.dispatch_table[IfStored] = reduce_for_sending


def _register_in_joblib_pool(pool: ModuleType) -> None:
    """Patch the pickler of joblib's multiprocessing backend, which has no global table of reducers."""
    with contextlib.suppress(AttributeError):
        initialize = pool.CustomizablePickler.__init__

        def initialize_and_register(pickler: object, *arguments: object, **options: object) -> None:
            initialize(pickler, *arguments, **options)
            pool.CustomizablePickler.register(pickler, IfStored, reduce_for_sending)

        pool.CustomizablePickler.__init__ = initialize_and_register
