"""Validation of a gradient when a worker submits it. The rest of the accumulator assumes valid input.

The checks run in TensorFlow's order, and use its error message where it has one. They are numbered as in the
section "Checks" of docs/guarantees.md.
"""

from __future__ import annotations

import math
from collections.abc import Iterable, Sequence
from typing import Any, NamedTuple

import numpy as np
from numpy.typing import NDArray

from gradquorum.core.errors import InvalidArgumentError, InvalidDTypeError
from gradquorum.core.gpu import ALL_ROWS, UncheckedIds
from gradquorum.core.inputs import on_gpu
from gradquorum.core.inputs.arrays import (
    HASHES_IN_ARRAY,
    as_contiguous,
    as_dims,
    as_index_vector,
    as_integer,
    as_values,
    check_order,
)
from gradquorum.core.inputs.frameworks import is_torch
from gradquorum.core.inputs.limits import MAX_DIMENSIONS
from gradquorum.core.inputs.plain import in_range, plain_arrays
from gradquorum.core.inputs.specs import MAX_BYTES, DenseSpec, SparseSpec
from gradquorum.core.values.gradients import SparseGradient

Dims = Sequence[int | None]
_SURELY_FITS = 2**55
"""An array with this many elements has fewer than 2**63 bytes, even in the widest dtype."""
_MAX_EMPTY_ROW_DIMS = 2**24
"""For a row shape that contains a 0, the limit on the product of the nonzero dims.

NumPy limits the product of an array's nonzero dims, even if the array is empty. That product includes the number of
rows, and a mean can have far more rows than one gradient. So our limit is far below NumPy's.
"""

_ONE_ELEMENT_PER_ROW = "; values needs one row per id, so for rows of one element, pass values[:, None]"
_SEVERAL_DIMS = "; for a multidimensional batch, reshape indices to [n] and values to [n, *row]"
_SWAPPED = "; indices and values look swapped: expected (indices, values)"


class CheckedSparse(NamedTuple):
    """A validated sparse gradient. For a member on a GPU, it may have `UncheckedIds` and a tensor instead of arrays."""

    indices: NDArray[np.int64]
    """The ids, `[n]`. This is a private copy."""
    values: NDArray[Any]
    """The rows, `[n, *row]`, in the member's dtype."""
    row_shape: tuple[int, ...] | None
    """The shape of a row, or None for an empty gradient, which matches any row shape."""
    borrowed: bool
    """Whether `values` is the caller's memory."""
    shape_error: str | None = None
    """A shape error for the accumulator to raise later.

    The accumulator first checks for a mismatch with its earlier gradients, because TensorFlow reports that first.
    """


class CheckedDense(NamedTuple):
    """A validated dense gradient. `value` is None if the gradient omits this member. On a GPU it may be a tensor."""

    value: NDArray[Any] | None
    borrowed: bool = False
    shape_error: str | None = None

    @property
    def row_shape(self) -> tuple[int, ...] | None:
        """The shape that all gradients of a round must share. The name matches `CheckedSparse.row_shape`."""
        return None if self.value is None else tuple(self.value.shape)


CheckedGradient = Sequence[CheckedSparse | CheckedDense]
"""A validated gradient, with one part for each member."""


def check_step(local_step: Any, remedy: str = "pass one step for the whole gradient") -> int | None:
    """Return `local_step` as an int, or None, which means the current step (check 2)."""
    return None if local_step is None else as_integer("local_step", local_step, remedy)


def empty_sparse(spec: SparseSpec) -> CheckedSparse:
    """Return the empty part for a sparse member that a gradient omits."""
    return CheckedSparse(np.empty(0, np.int64), np.empty(0, spec.dtype), None, borrowed=False)


def check_ids_now(gradients: CheckedGradient) -> None:
    """Check the range of any ids on a GPU. Call this if the kernel that would check them will not run."""
    for part in gradients:
        ids = getattr(part, "indices", None)
        if isinstance(ids, UncheckedIds):
            ids.check()


def without_weighted(members: Iterable[SparseSpec | DenseSpec], gradients: CheckedGradient) -> CheckedGradient:
    """Return the gradient with an empty part for each member whose reduction type is "MEAN_BY_WEIGHT".

    Call this if the worker passed ``weight=0`` to `apply_grad`. Multiplying the parts by 0 is not enough: NaNs would
    remain, and the mean would divide by 0 if all weights in the round were 0.
    """
    return [
        _emptied(spec, part) if spec.reduction_type == "MEAN_BY_WEIGHT" else part
        for spec, part in zip(members, gradients, strict=True)
    ]


def _emptied(spec: SparseSpec | DenseSpec, part: CheckedSparse | CheckedDense) -> CheckedSparse | CheckedDense:
    if isinstance(part, CheckedDense):
        return CheckedDense(None)
    check_ids_now([part])
    no_rows = np.empty((0, *part.values.shape[1:]), spec.dtype)
    return CheckedSparse(np.empty(0, np.int64), no_rows, part.row_shape, borrowed=False)


def check_sparse(
    spec: SparseSpec,
    where: str,
    indices: Any,
    values: Any,
    shape: Any = None,
    local_step: Any = 0,
    *,
    allow_empty_shape: bool = True,
) -> tuple[CheckedSparse, int | None]:
    """Validate one sparse gradient and return it with its step.

    Args:
        spec: the member's spec.
        where: the prefix of error messages.
        indices: the ids, `[n]`.
        values: the rows, `[n, *row]`.
        shape: the shape of the whole table, or None.
        local_step: the step, as the caller passed it.
        allow_empty_shape: whether an empty `shape` means None. TensorFlow documents that, but does not implement it.

    Raises:
        InvalidArgumentError: a check failed. A wrong row shape does not raise here, but sets `shape_error`.
    """
    plain = plain_sparse(spec, indices, values, shape)
    if plain is None:
        return _check_fully(spec, where, indices, values, shape, local_step, allow_empty_shape)
    return plain, check_step(local_step)


def _check_fully(
    spec: SparseSpec,
    where: str,
    indices: object,
    values: object,
    shape: object,
    local_step: object,
    allow_empty_shape: bool,
) -> tuple[CheckedSparse, int | None]:
    # A tensor that stays on the GPU gets the same checks as an array.
    ids, array = (None, None) if spec._device is None else on_gpu.ids_and_rows(spec, indices, values)
    try:
        borrowed = True
        if array is None:
            array, borrowed = as_values(f"{where}grad_values", values, spec.dtype)  # check 1
        step = check_step(local_step)  # check 2
        if ids is None:
            ids = as_index_vector(indices, keyed=spec.keyed)
    except InvalidArgumentError as error:
        for argument in indices, values:
            if hasattr(argument, "dense_shape") or isinstance(argument, SparseGradient):
                raise type(error)(
                    f"{where}expected the ids and the rows as two arrays, got {type(argument).__name__}; "
                    "pass it to apply_indexed_slices_grad"
                ) from None
        if isinstance(error, InvalidDTypeError):
            check_order(where, indices, values, spec.dtype)
        raise
    if ids.ndim != 1:  # check 3
        # Guess whether the caller passed the ids as `values`. The dtype of `array` does not settle that, because
        # `as_values` converts a list of ints to the member's dtype. After a conversion, `borrowed` is False.
        may_be_ids = spec.dtype.kind == "i" or not borrowed
        is_swapped = may_be_ids and ids.ndim > 1 and array.shape == ids.shape[:1] and len(spec.shape) != 1
        hint = _SWAPPED if is_swapped else _SEVERAL_DIMS if array.ndim >= ids.ndim > 1 else ""
        raise InvalidArgumentError(
            f"{where}Input indices should be vector but received shape: {_brackets(ids.shape)}{hint}"
        )
    if array.ndim == 0:  # check 4
        raise InvalidArgumentError(f"{where}Values cannot be 0-dimensional.")
    if array.shape[0] != len(ids):  # check 5
        raise InvalidArgumentError(
            f"{where}Expected {len(ids)} non-empty input values, got {array.shape[0]}; pass one row per id"
        )
    if array.shape == (0,):
        return empty_sparse(spec), step
    dims = None
    if shape is not None:
        dims = as_dims("grad_shape", shape, unknown=(None, -1))
        if dims or not allow_empty_shape:
            _check_grad_shape(where, spec.shape, dims)  # checks 6, 7
    num_rows = _known_rows(spec.shape, dims)
    if type(ids) is not np.ndarray:
        ids = _unchecked(spec, where, ids, num_rows)
    elif not spec.keyed:  # A keyed member is a hash table, in which any id is valid.
        _check_range(where, ids, num_rows)  # checks 8, 9
    row_shape = array.shape[1:]
    if not 0 < array.nbytes <= _SURELY_FITS:
        _check_size(where, spec, array.shape)
    late = None
    if spec.shape and spec.shape[1:] != row_shape:
        late = _declared_error(where, spec.shape, array.shape)  # check 10
    if late is None and dims:
        late = _trailing_error(where, dims, row_shape)  # check 11
    if type(array) is not np.ndarray:
        row_shape = tuple(row_shape)
    elif late is None:
        array, borrowed = as_contiguous(array, borrowed)
    return CheckedSparse(ids, array, row_shape, borrowed, late), step


def _unchecked(spec: SparseSpec, where: str, ids: Any, num_rows: int | None) -> Any:
    """Leave the range of ids on a GPU to the kernel that copies them."""
    if spec.keyed:
        return UncheckedIds(ids)
    limit = ALL_ROWS if num_rows is None else num_rows
    return UncheckedIds(ids, limit, lambda: _check_range(where, as_index_vector(ids), num_rows))


def plain_sparse(spec: SparseSpec, indices: object, values: object, shape: object = None) -> CheckedSparse | None:
    """Run the fast path of `check_sparse`. Return None if the input needs full validation."""
    arrays = plain_arrays(spec, indices, values, shape)
    if arrays is None:
        return None
    try:
        ids, rows = arrays[0].copy(), arrays[1][...]  # Other threads can neither change the copy nor reshape the view.
    except MemoryError:
        return None
    declared, row_shape, flags = spec.shape, rows.shape[1:], rows.flags
    if rows.dtype != spec.dtype or not 0 < rows.ndim <= MAX_DIMENSIONS:
        return None
    if len(rows) != len(ids) or (declared and declared[1:] != row_shape):
        return None
    if not 0 < rows.size <= _SURELY_FITS or not flags.c_contiguous or not flags.aligned:
        return None
    if not spec.keyed and not in_range(ids, declared[0] if declared else None):
        return None
    return CheckedSparse(ids, rows, row_shape, True)


def _check_size(where: str, spec: SparseSpec, shape: tuple[int, ...]) -> None:
    if math.prod(shape[1:]) * max(shape[0], 1) * max(spec.dtype.itemsize, 8) > MAX_BYTES:
        raise InvalidArgumentError(f"{where}values: expected less than 2**63 bytes, got shape {list(shape)}")
    if 0 in shape[1:] and math.prod(filter(None, shape[1:])) > _MAX_EMPTY_ROW_DIMS:
        raise InvalidArgumentError(
            f"{where}values: expected at most 2**24 as the product of a row's other dims if one dim is 0, got shape "
            f"{list(shape)}; pass empty rows with shape [n, 0]"
        )


def _check_grad_shape(where: str, declared: Dims, dims: Dims) -> None:
    if len(dims) < len(declared):
        raise InvalidArgumentError(
            f"{where}Shape mismatch: expected shape rank at least {len(declared)}, got {len(dims)}"
        )
    check_dims(where, declared, dims)


def check_dims(where: str, declared: Dims, dims: Dims) -> None:
    """Check that two shapes agree in every dim that both specify (check 7)."""
    for i, (want, got) in enumerate(zip(declared, dims, strict=False)):
        if want is not None and got is not None and want != got:
            raise InvalidArgumentError(f"{where}Shape mismatch: expected shape dim {i} to be {want}, got {got}")


def _known_rows(declared: Dims, dims: Dims | None) -> int | None:
    """Return the table's number of rows, from the declared shape or else from the gradient's; None if unknown."""
    if declared and declared[0] is not None:
        return declared[0]
    return dims[0] if dims else None


def _check_range(where: str, ids: NDArray[np.int64], rows: int | None) -> None:
    if in_range(ids, rows):
        return
    if rows is not None and int(ids.max()) >= rows:
        i = int(np.argmax(ids >= rows))
        raise InvalidArgumentError(
            f"{where}Shape mismatch: index of slice {i} exceeded limits of shape; index is {ids[i]} exceeded {rows}"
            f"; {_ids_allowed(rows)}{f'. {HASHES_IN_ARRAY}' if ids.min() < -1 else ''}"
        )
    if int(ids.min()) < 0:
        i = int(np.argmax(ids < 0))
        raise InvalidArgumentError(
            f"{where}index of slice {i} is negative: expected 0 or more, got {ids[i]}; remove "
            f"padding ids and their rows. {HASHES_IN_ARRAY}"
        )


def _ids_allowed(rows: int) -> str:
    return f"ids go from 0 to {rows - 1}" if rows else "a table of 0 rows has no ids"


def _declared_error(where: str, declared: Dims, values_shape: tuple[int, ...]) -> str | None:
    """Return an error message if the values do not match the declared shape, else None."""
    if len(declared) > len(values_shape):
        hint = _ONE_ELEMENT_PER_ROW if len(values_shape) == 1 else ""
        return f"{where}Shape mismatch: expected values rank at least {len(declared)}, got {len(values_shape)}{hint}"
    return _trailing_error(where, declared, values_shape[1:])


def _trailing_error(where: str, dims: Dims, row_shape: tuple[int, ...]) -> str | None:
    """Return an error message if `dims[1:]` and `row_shape` differ in a dim that both have, else None."""
    for i, (want, got) in enumerate(zip(dims[1:], row_shape, strict=False), start=1):
        if want is not None and want != got:
            return f"{where}Shape mismatch: expected values dim {i} to be {want}, got {got}"
    return None


def check_row_shape(where: str, spec: SparseSpec | DenseSpec, expected: tuple[int, ...], got: tuple[int, ...]) -> None:
    """Check a gradient's row shape against the row shape of the gradients in the round (check 10)."""
    if expected == got:
        return
    if isinstance(spec, DenseSpec):
        raise InvalidArgumentError(_dense_error(where, expected, got))
    if len(expected) != len(got):
        raise InvalidArgumentError(
            f"{where}Shape mismatch: expected values rank {1 + len(expected)}, got {1 + len(got)}"
            f"{'' if got else _ONE_ELEMENT_PER_ROW}"
        )
    error = _trailing_error(where, (None, *expected), got)
    if error is not None:
        raise InvalidArgumentError(error)


def check_dense(spec: DenseSpec, where: str, value: Any) -> CheckedDense:
    """Validate one dense gradient and convert it to the member's dtype.

    Raises:
        InvalidDTypeError: the conversion would go from float to integer, or from complex to real.
    """
    if type(value) is not np.ndarray and _is_sparse(value):
        raise _sparse_error(where, value)
    array, borrowed = None if spec._device is None else on_gpu.floats(spec, value), True
    try:
        if array is None:
            array, borrowed = as_values(f"{where}grad", value, spec.dtype, convert_arrays=True)
    except InvalidArgumentError:
        if type(value) is tuple and len(value) in (2, 3) and hasattr(value[0], "__len__"):  # (ids, rows[, shape])
            raise _sparse_error(where, value) from None
        raise
    declared = spec.shape
    fits = not declared or (
        len(declared) == array.ndim
        and all(want is None or want == got for want, got in zip(declared, array.shape, strict=True))
    )
    late = None if fits else _dense_error(where, declared, array.shape)
    if fits and type(array) is np.ndarray:
        array, borrowed = as_contiguous(array, borrowed)
    return CheckedDense(array, borrowed, late)


def _is_sparse(value: Any) -> bool:
    """Return whether the value is a sparse gradient. A plain tuple does not count, because it may be array-like."""
    return bool(value.is_sparse) if is_torch(value) else hasattr(value, "indices")


def _sparse_error(where: str, value: Any) -> InvalidArgumentError:
    got = "tensor, got one of layout sparse_coo" if is_torch(value) else "array, got a sparse gradient"
    advice = "this member is dense: declare it with SparseSpec" if where else "use a SparseConditionalAccumulator"
    other = "call gradquorum.torch.apply_grad, which converts it" if is_torch(value) else "pass a dense array"
    return InvalidArgumentError(f"{where}grad: expected a dense {got}; {advice}, or {other}")


def _dense_error(where: str, expected: Dims, got: Dims) -> str:
    return f"{where}Shape mismatch: expected {_brackets(expected)}, got {_brackets(got)}"


def _brackets(shape: Dims) -> str:
    return f"[{','.join('?' if size is None else str(size) for size in shape)}]"
