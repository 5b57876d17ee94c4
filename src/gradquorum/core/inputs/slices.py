"""Validation of gradients that are passed as one object: `IndexedSlices`, a tuple, a sparse tensor, a list or a dict.

A list holds the *parts* of one sparse gradient, which are concatenated.
"""

from __future__ import annotations

import itertools
from collections.abc import Mapping
from typing import Any, cast

import numpy as np

from gradquorum.core.errors import InvalidArgumentError, no_memory, show
from gradquorum.core.inputs.arrays import as_dims
from gradquorum.core.inputs.frameworks import is_torch, split_sparse
from gradquorum.core.inputs.limits import MAX_DIMENSIONS
from gradquorum.core.inputs.names import renamed
from gradquorum.core.inputs.plain import PlainGradient, plain_arrays
from gradquorum.core.inputs.specs import DenseSpec, SparseSpec, where_of
from gradquorum.core.inputs.validation import (
    CheckedDense,
    CheckedSparse,
    Dims,
    check_dense,
    check_dims,
    check_row_shape,
    check_sparse,
    empty_sparse,
)
from gradquorum.core.values.gradients import GroupGradient, SparseGradient


def plain_group(members: Mapping[str, SparseSpec | DenseSpec], gradients: object) -> PlainGradient | None:
    """Unwrap a group's gradient for the fast path, if each member is sparse and has rows. Otherwise return None."""
    if type(gradients) is not dict or len(gradients) != len(members):
        return None
    plain = []
    for member, spec in members.items():
        gradient = gradients.get(member)
        if type(spec) is not SparseSpec or gradient is None or isinstance(gradient, list):
            return None
        try:
            arrays = plain_arrays(spec, *split_slices("", gradient))
        except InvalidArgumentError:
            return None
        # If `plain_block` declined a valid member, the earlier members would be copied twice.
        if arrays is None or not arrays[1].size or not arrays[1].flags.c_contiguous:
            return None
        plain.append(arrays)
    return plain


def check_group(members: Mapping[str, SparseSpec | DenseSpec], gradients: Any) -> list[CheckedSparse | CheckedDense]:
    """Validate a group's gradient, which maps member names to gradients. Omitted members become empty."""
    if not isinstance(gradients, Mapping):
        raise InvalidArgumentError(
            f"gradients: expected a mapping, got {type(gradients).__name__}; pass a dict from member names to gradients"
        )
    unknown = [member for member in gradients if member not in members]
    if unknown and is_torch(gradients[unknown[0]]):
        gradients = renamed(gradients, members)  # Ignore what wrappers add to names, such as DDP's "module.".
        unknown = [member for member in gradients if member not in members]
    if unknown:
        raise InvalidArgumentError(f"gradients: expected members {show(list(members))}, got {show(unknown[0])}")
    left_out = gradients.untouched if isinstance(gradients, GroupGradient) else ()
    checked: list[CheckedSparse | CheckedDense] = []
    for member, spec in members.items():
        where = where_of(member)
        if member not in gradients or member in left_out:
            checked.append(CheckedDense(None) if isinstance(spec, DenseSpec) else empty_sparse(spec))
        elif gradients[member] is None:
            raise InvalidArgumentError(f"{where}expected a gradient, got None; omit a member that has no gradient")
        elif isinstance(spec, DenseSpec):
            checked.append(check_dense(spec, where, gradients[member]))
        else:
            part, _ = check_slices(spec, where, gradients[member], None)
            # An empty gradient may have no row shape, and would then look like an omitted member. Give it the row shape
            # from the spec.
            if part.row_shape is None and spec.shape and None not in spec.shape[1:]:
                part, _ = check_sparse(
                    spec, where, part.indices, np.empty((0, *cast("tuple[int, ...]", spec.shape[1:])), spec.dtype)
                )
            checked.append(part)
    return checked


def check_slices(spec: SparseSpec, where: str, gradient: Any, local_step: Any) -> tuple[CheckedSparse, int | None]:
    """Validate one sparse gradient, given whole or as a list of parts, and return it and the validated `local_step`.

    Raises:
        InvalidArgumentError: the gradient has an unsupported type, or a check fails (docs/guarantees.md, "Checks").
    """
    for _ in range(MAX_DIMENSIONS):  # A list that is nested deeper, or contains itself, is rejected below.
        if not isinstance(gradient, list) or len(gradient) != 1:
            break
        gradient = gradient[0]
    if not isinstance(gradient, list):
        return check_sparse(spec, where, *split_slices(where, gradient), local_step)
    if not gradient:
        raise InvalidArgumentError(f"{where}expected at least one part, got an empty list")
    parts, step = [], None
    known: Dims = ()
    for i, one in enumerate(gradient):
        here = f"{where}part {i}: "
        indices, values, shape = split_slices(here, one)
        part, step = check_sparse(spec, here, indices, values, shape, local_step)
        parts.append(part)
        # An empty part without a row shape does not constrain the others.
        if shape is not None and part.row_shape is not None:
            dims = as_dims("grad_shape", shape, unknown=(None, -1))
            check_dims(here, known, dims)
            known = tuple(a if b is None else b for a, b in itertools.zip_longest(known, dims))
    return _joined(spec, where, parts), step


def split_slices(where: str, gradient: Any) -> tuple[Any, Any, Any]:
    """Return the indices, values and shape of a sparse gradient that is not a list. They are not validated yet."""
    if type(gradient) is tuple and len(gradient) == 2:  # This is the most common form, so it comes first.
        return gradient[0], gradient[1], None
    if isinstance(gradient, SparseGradient):
        return gradient.indices, gradient.values, gradient.shape
    if hasattr(gradient, "dense_shape") and hasattr(gradient, "indices") and hasattr(gradient, "values"):
        return gradient.indices, gradient.values, gradient.dense_shape
    if isinstance(gradient, tuple) and len(gradient) in (2, 3):
        indices, values, shape = (*gradient, None)[:3]
        return indices, values, shape
    split = split_sparse(f"{where}grad", gradient)
    if split is None:
        raise InvalidArgumentError(
            f"{where}grad: expected IndexedSlices, a tuple (indices, values[, shape]), a sparse tensor or a list of "
            f"such parts, got {type(gradient).__name__}"
        )
    return split


def _joined(spec: SparseSpec, where: str, parts: list[CheckedSparse]) -> CheckedSparse:
    """Concatenate several parts into one gradient. Repeated ids are summed later, as in any gradient."""
    known = [part for part in parts if part.row_shape is not None]
    if len(known) < 2:
        return known[0] if known else parts[0]
    shape_error = next((part.shape_error for part in known if part.shape_error is not None), None)
    if shape_error is not None:  # A part has a shape error. The accumulator raises it later, after its own checks.
        return known[0]._replace(shape_error=shape_error)
    row_shape = known[0].row_shape
    assert row_shape is not None
    for i, part in enumerate(parts):
        if part.row_shape is not None:
            check_row_shape(f"{where}part {i}: ", spec, row_shape, part.row_shape)
    try:
        indices, values = _concatenated(spec, [part.indices for part in known], [part.values for part in known])
    except MemoryError as error:
        raise no_memory(error) from error
    return CheckedSparse(indices, values, row_shape, borrowed=False)


def _concatenated(spec: SparseSpec, ids: list[Any], rows: list[Any]) -> tuple[Any, Any]:
    if spec._device is None:
        return np.concatenate(ids), np.concatenate(rows)
    from gradquorum.core.gpu.tensors import concatenated

    return concatenated(ids, rows, spec._device)
