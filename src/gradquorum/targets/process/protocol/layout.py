"""Memory layout of gradients and results: aligned arrays, one after the other, in a fixed order.

A gradient has for each sparse member its ids and its values, for each dense one its values. A result has besides,
for each sparse member, its counts. Nothing but the sizes travels; each side computes the rest. The gradient of one
sparse member lies as `AbstractSparseReducer.pack` writes it.
"""

from __future__ import annotations

import math
import os
from collections.abc import Iterable, Sequence
from typing import Any

import numpy as np
from numpy.typing import NDArray

from gradquorum.core.engine.partition import aligned
from gradquorum.core.inputs.specs import DenseSpec, SparseSpec
from gradquorum.core.inputs.validation import CheckedGradient, CheckedSparse
from gradquorum.targets.codec import from_text, to_text
from gradquorum.targets.process.protocol.memory import make_memory
from gradquorum.targets.process.protocol.messages import Part

LEND_FROM_BYTES = 1 << 17
"""Smaller gradients are copied: a block costs descriptors and pages, and is free again at once."""
_INT64 = np.dtype(np.int64)

Spec = SparseSpec | DenseSpec


def arrays_of(
    memory: NDArray[np.uint8], specs: Sequence[Spec], parts: Sequence[Part], *, counts: bool = False
) -> list[NDArray[Any]]:
    """Return the arrays that lie in some memory, as views of it.

    Raises:
        ValueError: they do not fit into it, or the parts are not those of such members.
    """
    arrays: list[NDArray[Any]] = []
    end, room = 0, len(memory)
    for spec, part in zip(specs, parts, strict=True):
        rows, shape = part.num_rows, part.shape
        if isinstance(spec, SparseSpec) is (rows is None):
            raise ValueError("a part is not of the kind of its member")
        if shape is None or part.late_error is not None:
            continue
        layouts: tuple[tuple[tuple[int, ...], Any], ...]
        if rows is None:
            layouts = ((shape, spec.dtype),)
        elif counts:
            layouts = (((rows,), _INT64), ((rows, *shape), spec.dtype), ((rows,), _INT64))
        else:
            layouts = (((rows,), _INT64), ((rows, *shape), spec.dtype))
        for array_shape, dtype in layouts:
            start = aligned(end)
            end = start + math.prod(array_shape) * dtype.itemsize  # Python's integers do not overflow
            if end > room:
                raise ValueError("the arrays do not fit into their memory")
            arrays.append(np.ndarray(array_shape, dtype, memory, start))
    return arrays


def num_bytes_of(arrays: Iterable[NDArray[Any]]) -> int:
    """Return the bytes of memory that `write` needs for arrays."""
    end = 0
    for array in arrays:
        end = aligned(end) + array.nbytes
    return end


def write(memory: Any, arrays: Iterable[NDArray[Any]]) -> None:
    """Write arrays to memory that has room for them."""
    end = 0
    for array in arrays:
        start = aligned(end)
        end = start + array.nbytes
        np.ndarray(array.shape, array.dtype, memory, start)[...] = array


def write_file(arrays: Sequence[NDArray[Any]]) -> int:
    """Return the descriptor of new shared memory in which arrays lie as `write` puts them. The caller closes it.

    It is not mapped here: pages that are written once take twice as long through a mapping.

    Raises:
        ResourceExhaustedError: there is no memory, or no descriptor.
    """
    descriptor, end = make_memory(num_bytes_of(arrays)), 0
    try:
        for array in arrays:
            end, left = aligned(end), array.ravel().view(np.uint8).data
            while left:  # Linux writes at most 2 GiB at once
                written = os.pwrite(descriptor, left, end)
                end, left = end + written, left[written:]
        return descriptor
    except BaseException:
        os.close(descriptor)
        raise


# Gradients


def gradient_parts(
    gradients: CheckedGradient,
) -> tuple[tuple[Part, ...], list[NDArray[Any]], int]:
    """Return the parts of a gradient, its arrays in the order in which they lie in memory, and the bytes they take."""
    parts: list[Part] = []
    arrays: list[NDArray[Any]] = []
    for gradient in gradients:
        row_shape, late = gradient.row_shape, gradient.late_error
        there = row_shape is not None and late is None
        words = None if late is None else to_text(late)
        if isinstance(gradient, CheckedSparse):
            parts.append(Part(len(gradient.indices), row_shape, words))
            if there:
                arrays += gradient[:2]
        else:
            parts.append(Part(None, row_shape, words))
            if there and gradient.value is not None:
                arrays.append(gradient.value)
    return tuple(parts), arrays, num_bytes_of(arrays)


def is_lent(specs: Sequence[Spec], parts: Sequence[Part]) -> bool:
    """Return whether the server, if it can, lends a gradient of such parts to its round instead of copying it."""
    return num_gradient_bytes(specs, parts) >= LEND_FROM_BYTES


def num_gradient_bytes(specs: Sequence[Spec], parts: Sequence[Part], *, ids: bool = True) -> int:
    """Return the size of a gradient as its round counts it: the values and, if `ids`, the indices."""
    num_bytes, id_bytes = 0, _INT64.itemsize if ids else 0
    for spec, part in zip(specs, parts, strict=True):
        if part.shape is not None and part.late_error is None:
            row_bytes = math.prod(part.shape) * spec.dtype.itemsize  # Python's integers do not overflow
            num_bytes += row_bytes if part.num_rows is None else part.num_rows * (id_bytes + row_bytes)
    return num_bytes


def late_error_of(part: Part) -> str | None:
    """Return the client's validation error for a part. The round raises it unless its row shape is violated too."""
    return None if part.late_error is None else from_text(part.late_error)


# Results


def result_parts(specs: Sequence[Spec], members: Sequence[Any]) -> tuple[tuple[Part, ...], list[NDArray[Any]], int]:
    """Return the parts of a result, its arrays in the order in which they lie in memory, and the bytes they take."""
    parts: list[Part] = []
    arrays: list[NDArray[Any]] = []
    for spec, member in zip(specs, members, strict=True):
        if isinstance(spec, SparseSpec):
            indices, values, counts = member
            parts.append(Part(len(indices), values.shape[1:]))
            arrays += (indices, values, counts)
        else:
            parts.append(Part(None, member.shape))
            arrays.append(member)
    return tuple(parts), arrays, num_bytes_of(arrays)
