"""Memory layout of gradients and results: aligned arrays, one after the other, in a fixed order.

Server and client exchange these arrays in one buffer. A gradient consists of the ids and values of each sparse member,
and the values of each dense member. A *result* is what `take_grad` returns. In a result, a sparse member also has
*counts*: the number of gradients that touched each row.

The message that goes with the buffer has one `Part` per member, which gives only the member's size. Client and server
each compute the offsets from the parts. `AbstractSparseReducer.pack` in `core/engine/interface.py` also writes sparse
gradients into such buffers, and must use the same layout.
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
from gradquorum.targets.server.protocol.memory import make_memory
from gradquorum.targets.server.protocol.messages import Part

MIN_ZERO_COPY_BYTES = 1 << 17
"""The minimum size of a gradient that the server accumulates zero-copy, directly from the buffer.

The server copies a smaller gradient, so that the buffer can be reused.
"""
_INT64 = np.dtype(np.int64)

Spec = SparseSpec | DenseSpec


def arrays_of(
    memory: NDArray[np.uint8], specs: Sequence[Spec], parts: Sequence[Part], *, counts: bool = False
) -> list[NDArray[Any]]:
    """Return views of the arrays that are stored in `memory`. Set `counts` if `memory` holds a result.

    Raises:
        ValueError: the arrays do not fit in `memory`, or `parts` does not match `specs`.
    """
    arrays: list[NDArray[Any]] = []
    end, room = 0, len(memory)
    for spec, part in zip(specs, parts, strict=True):
        rows, shape = part.num_rows, part.shape
        if isinstance(spec, SparseSpec) is (rows is None):
            raise ValueError("a part and its member are not both sparse or both dense")
        if shape is None:  # An omitted member has no arrays.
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
            end = start + math.prod(array_shape) * dtype.itemsize  # Unlike `np.prod`, this cannot overflow.
            if end > room:
                raise ValueError("the arrays do not fit into their memory")
            arrays.append(np.ndarray(array_shape, dtype, memory, start))
    return arrays


def num_bytes_of(arrays: Iterable[NDArray[Any]]) -> int:
    """Return the number of bytes that `write` needs for `arrays`."""
    end = 0
    for array in arrays:
        end = aligned(end) + array.nbytes
    return end


def write(memory: Any, arrays: Iterable[NDArray[Any]]) -> None:
    """Write `arrays` to `memory`, which must be large enough."""
    end = 0
    for array in arrays:
        start = aligned(end)
        end = start + array.nbytes
        np.ndarray(array.shape, array.dtype, memory, start)[...] = array


def write_file(arrays: Sequence[NDArray[Any]]) -> int:
    """Write `arrays` to new shared memory in the layout of `write`. Return a descriptor that the caller must close.

    This uses `pwrite`, because writing fresh pages through `mmap` takes twice as long.

    Raises:
        ResourceExhaustedError: memory or file descriptors have run out.
    """
    descriptor, end = make_memory(num_bytes_of(arrays)), 0
    try:
        for array in arrays:
            end, left = aligned(end), array.ravel().view(np.uint8).data
            while left:  # Linux writes at most 2 GiB per call.
                written = os.pwrite(descriptor, left, end)
                end, left = end + written, left[written:]
        return descriptor
    except BaseException:
        os.close(descriptor)
        raise


# Gradients


def gradient_parts(gradients: CheckedGradient) -> tuple[tuple[Part, ...], list[NDArray[Any]], int]:
    """Return a gradient's parts, its arrays in memory order, and their total size in bytes."""
    parts: list[Part] = []
    arrays: list[NDArray[Any]] = []
    for gradient in gradients:
        row_shape = gradient.row_shape
        if isinstance(gradient, CheckedSparse):
            parts.append(Part(len(gradient.indices), row_shape))
            if row_shape is not None:
                arrays += gradient[:2]
        else:
            parts.append(Part(None, row_shape))
            if gradient.value is not None:
                arrays.append(gradient.value)
    return tuple(parts), arrays, num_bytes_of(arrays)


def is_zero_copy(specs: Sequence[Spec], parts: Sequence[Part]) -> bool:
    """Return whether a gradient is large enough for the server to accumulate it zero-copy."""
    return num_gradient_bytes(specs, parts) >= MIN_ZERO_COPY_BYTES


def num_gradient_bytes(specs: Sequence[Spec], parts: Sequence[Part], *, ids: bool = True) -> int:
    """Return a gradient's size in bytes, without padding. The ids count only if `ids` is true."""
    num_bytes, id_bytes = 0, _INT64.itemsize if ids else 0
    for spec, part in zip(specs, parts, strict=True):
        if part.shape is not None:
            row_bytes = math.prod(part.shape) * spec.dtype.itemsize  # Unlike `np.prod`, this cannot overflow.
            num_bytes += row_bytes if part.num_rows is None else part.num_rows * (id_bytes + row_bytes)
    return num_bytes


# Results


def result_parts(specs: Sequence[Spec], members: Sequence[Any]) -> tuple[tuple[Part, ...], list[NDArray[Any]], int]:
    """Return a result's parts, its arrays in memory order, and their total size in bytes."""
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
