"""Makes Dask's distributed scheduler reject shared tables.

Dask identifies an array by its values, and copies or drops it at will. So writes would land in the wrong table.
"""

from __future__ import annotations

import functools
from types import ModuleType
from typing import NoReturn

import numpy as np
from numpy.typing import NDArray

from gradquorum.core.system.imports import when_imported


@functools.cache
def guard_dask(array_type: type) -> None:
    """Once Dask is imported, make it pickle arrays of this type, which raises, instead of copying them."""
    when_imported(
        {
            "dask.base": functools.partial(_tell_arrays_apart, array_type),
            "distributed.protocol": functools.partial(_send_by_pickle, array_type),
        }
    )


def _tell_arrays_apart(array_type: type, base: ModuleType) -> None:
    """Add an array's address to its token. Otherwise a task on a copy would wait for the rejected task on the table."""

    def token(array: NDArray[np.generic]) -> object:
        return array.ctypes.data, base.normalize_token(np.asarray(array))

    base.normalize_token.register(array_type, token)


def _send_by_pickle(array_type: type, protocol: ModuleType) -> None:
    protocol.dask_serialize.register(array_type)(_decline)


def _decline(array: object, context: object = None) -> NoReturn:
    raise NotImplementedError  # Dask then tries its next serializer, which is pickle.
