"""The entrance to the fast path: it unwraps the usual forms of a sparse gradient to *plain* NumPy arrays.

Nothing here raises. Whatever is unusual or invalid is declined, and then gets the full checks of `validation.py`. So
the fast path changes neither an error message nor the order of the checks.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any, TypeAlias, cast

import numpy as np
from numpy import ndarray
from numpy.typing import NDArray

from gradquorum.core.engine import TENSOR_MEMORY
from gradquorum.core.inputs.arrays import MAX_INT64
from gradquorum.core.inputs.frameworks import is_torch, view_of
from gradquorum.core.inputs.on_gpu import ids_and_rows
from gradquorum.core.inputs.specs import SparseSpec

PlainArrays: TypeAlias = tuple[NDArray[np.int64], NDArray[np.generic]]
PlainGradient: TypeAlias = Sequence[PlainArrays]
"""The ids and values of each member. `plain_block` checks them as it copies them."""

_INT64, _UINT64 = np.dtype(np.int64), np.dtype(np.uint64)
_SIZE_TYPES = frozenset([int, type(None)])


def plain_gradient(spec: SparseSpec, indices: object, values: object, shape: object) -> PlainGradient | None:
    """Unwrap the gradient of an accumulator with one member. Return None to decline it."""
    if shape is None and (
        (type(indices) is type(values) is ndarray and indices.dtype is _INT64) or type(values) in TENSOR_MEMORY
    ):
        return ((indices, values),)  # type: ignore[return-value]  # `plain_block` reads these as they are.
    if spec._device is not None:
        tensors = ids_and_rows(spec, indices, values)
        is_plain = tensors[0] is not None and (
            shape is None or (type(shape) is tuple and _plain_dims(shape) == spec.shape)
        )
        return (tensors,) if is_plain else None
    arrays = plain_arrays(spec, indices, values, shape)
    return None if arrays is None else (arrays,)


def plain_arrays(spec: SparseSpec, indices: object, values: object, shape: object) -> PlainArrays | None:
    """Return a member's ids as a contiguous int64 vector, and its values as an array. Return None to decline them.

    `shape` has then been checked. The caller must still check the arrays against `spec`, and against each other.
    """
    if spec._device is not None:
        return None
    ids: NDArray[Any] | None = indices if type(indices) is ndarray else view_of(indices)
    if ids is None:
        return None
    rows = values if type(values) is ndarray else view_of(values)
    if rows is None:
        return None
    if ids.dtype is not _INT64 or ids.strides != (8,):
        if ids.ndim != 1 or ids.dtype.kind != "i":
            return None
        try:
            ids = ids.astype(_INT64)
        except MemoryError:
            return None
    if shape is not None:
        dims = _plain_dims(shape)
        if dims is None or (dims != spec.shape and not _fits(spec, dims, ids, rows)):
            return None
    return ids, rows


def _plain_dims(shape: object) -> tuple[int | None, ...] | None:
    """Return a shape as a tuple, or None unless it is a sequence or a vector of integers."""
    if isinstance(shape, (tuple, list)):
        return tuple(shape) if _SIZE_TYPES.issuperset(map(type, shape)) else None
    if is_torch(shape):  # A NumPy view would keep the caller from resizing it.
        return None
    array = shape if type(shape) is ndarray else view_of(shape)
    if array is None or array.ndim != 1 or array.dtype.kind != "i":
        return None
    return tuple(cast("list[int]", array.tolist()))


def _fits(spec: SparseSpec, dims: tuple[int | None, ...], ids: NDArray[np.int64], rows: NDArray[np.generic]) -> bool:
    """Return whether a given shape is valid although it is not the declared one, for example because none is."""
    if not dims or dims[1:] != rows.shape[1:] or (spec.shape and spec.shape[1:] != dims[1:]):
        return False
    num_rows = dims[0]
    if num_rows is None or num_rows == -1:
        return True
    is_declared = bool(spec.shape) and spec.shape[0] is not None
    return not is_declared and 0 <= num_rows <= MAX_INT64 and (spec.keyed or in_range(ids, num_rows))


def in_range(ids: NDArray[np.int64], num_rows: int | None) -> bool:
    """Return whether all ids are in a table with `num_rows` rows. None means any number of rows."""
    # Viewed as unsigned, a negative id is larger than any valid id, so one pass checks both bounds.
    unsigned = ids.view(_UINT64)
    # On short arrays, `argmax` takes half the time of `max`.
    return not len(ids) or unsigned.item(unsigned.argmax()) < (2**63 if num_rows is None else num_rows)
