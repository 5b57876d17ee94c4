"""Makes Dask's distributed scheduler reject shared tables.

Dask identifies an array by its values, and copies or drops it at will. So writes would land in the wrong table.
"""

from __future__ import annotations

import functools
from contextvars import ContextVar
from types import ModuleType
from typing import NoReturn

import numpy as np
from numpy.typing import NDArray

from gradquorum.core.errors import InvalidArgumentError
from gradquorum.core.system.imports import when_imported

_is_dask_pickling = ContextVar("is_dask_pickling", default=False)


def check_not_in_dask() -> None:
    """Raise if the pickle that this thread is writing is Dask's."""
    if _is_dask_pickling.get():
        raise InvalidArgumentError(
            "shared_table: Dask cannot share a table between its workers. Send table.copy() for the values, or share "
            "the table through multiprocessing, joblib or Ray"
        )


@functools.cache
def guard_dask(array_type: type) -> None:
    """Once Dask is imported, make it pickle arrays of this type, and mark its pickles for `check_not_in_dask`."""
    when_imported(
        {
            "dask.base": functools.partial(_tell_arrays_apart, array_type),
            "distributed.protocol": functools.partial(_patch, array_type),
        }
    )


def _tell_arrays_apart(array_type: type, base: ModuleType) -> None:
    """Add an array's address to its token. Otherwise a task on a copy would wait for the rejected task on the table."""

    def token(array: NDArray[np.generic]) -> object:
        return array.ctypes.data, base.normalize_token(np.asarray(array))

    base.normalize_token.register(array_type, token)


def _patch(array_type: type, protocol: ModuleType) -> None:
    dumps = protocol.pickle.dumps  # It calls the standard pickler, so it has no reducers of its own.

    @functools.wraps(dumps)
    def marked_dumps(*arguments: object, **options: object) -> object:
        token = _is_dask_pickling.set(True)
        try:
            return dumps(*arguments, **options)
        finally:
            _is_dask_pickling.reset(token)

    protocol.pickle.dumps = marked_dumps
    protocol.dask_serialize.register(array_type)(_decline)


def _decline(array: object, context: object = None) -> NoReturn:
    raise NotImplementedError  # Dask then tries its next serializer, which is pickle.
