"""Coalesces a sparse gradient in the worker, so that each row is sent to a remote accumulator only once."""

from __future__ import annotations

import numpy as np
from numpy.typing import NDArray

from gradquorum.core.engine.interface import AbstractSparseReducer
from gradquorum.core.inputs.validation import CheckedSparse


def is_coalesced(indices: NDArray[np.int64]) -> bool:
    """Return whether the indices are strictly increasing."""
    return len(indices) < 2 or bool((indices[1:] > indices[:-1]).all())


def coalesce(
    merger: AbstractSparseReducer | None, gradient: CheckedSparse
) -> tuple[NDArray[np.int64], NDArray[np.generic]]:
    """Return a gradient's indices and values, sorted and with duplicates summed.

    A gradient that is already coalesced is returned without a copy.

    Args:
        merger: the object that sorts and sums the rows, or None to leave the gradient unchanged.
        gradient: the gradient to coalesce. It is not modified.
    """
    indices, values = gradient.indices, gradient.values
    # `row_shape` is None only for an empty gradient.
    if merger is not None and gradient.row_shape is not None and not is_coalesced(indices):
        # `block` sorts and sums (`zero_copy` allows it to avoid a copy). `merge` converts the result to arrays.
        indices, values, _ = merger.merge([merger.block(indices, values, zero_copy=True)], gradient.row_shape, 1)
    return indices, values
