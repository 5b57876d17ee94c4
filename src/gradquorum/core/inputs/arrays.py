"""Conversion of lists and framework tensors to NumPy arrays."""

from __future__ import annotations

import operator
import sys
from collections.abc import Mapping
from typing import Any

import numpy as np
from numpy.typing import NDArray

from gradquorum.core.dtypes import convert, is_bfloat16
from gradquorum.core.errors import InvalidArgumentError, InvalidDTypeError, no_memory, show
from gradquorum.core.inputs.frameworks import check_concrete, from_torch, is_tensorflow, is_torch, view_of
from gradquorum.core.inputs.limits import MAX_DIMENSIONS

MAX_INT64 = 2**63 - 1
_HASHES = (
    "Ids are limited to 63 bits. For hashes, use a group with SparseSpec(..., keyed=True), mask them with {}, or "
    "reduce them modulo the table's number of rows, if it is declared"
)
HASHES_IN_ARRAY = _HASHES.format("`np.asarray(ids).astype(np.int64) & (2**63 - 1)`")
_HASHES_IN_LIST = _HASHES.format("`[int(i) & (2**63 - 1) for i in ids]`")
_CONVERTIBLE_TYPES = (int, float, complex, list, tuple, range)
"""Python types that are converted to the expected dtype. An array of the wrong dtype is rejected instead."""
_KIND_RANK = {"b": 0, "u": 1, "i": 1, "f": 2, "c": 3}


def as_values(
    what: str, values: Any, dtype: np.dtype[Any], *, convert_arrays: bool = False
) -> tuple[NDArray[Any], bool]:
    """Return `values` as an array of `dtype` in native byte order, and whether it shares the caller's memory.

    Lists and scalars are converted to `dtype`. An array of another dtype is converted only if `convert_arrays` is True.
    Floats are never converted to integers, nor complex numbers to real ones.

    Raises:
        InvalidDTypeError: the dtype is wrong.
        InvalidArgumentError: `values` is not array-like, or an element is out of range for the dtype.
    """
    array, is_array, borrowed = _as_array(what, values)
    check_dimensions(what, array.ndim)
    if array.dtype is dtype or array.dtype == dtype:
        return array, borrowed
    if array.dtype.newbyteorder("=") == dtype:
        return _cast(array, dtype), False
    if is_array and not convert_arrays:
        raise InvalidDTypeError(
            f"{what}: expected an array of {dtype.name}, got {array.dtype.name}; "
            f"use {_cast_of(values, dtype)} to convert it"
        )
    if array.size == 0 and not is_array:  # NumPy gives an empty list the dtype float64.
        return array.astype(dtype), False
    if array.dtype == object and not is_array and dtype.kind in "fc" and all(type(x) is int for x in array.flat):
        try:
            array = array.astype(np.float64)  # The list has integers beyond 64 bits.
        except OverflowError as error:
            raise InvalidArgumentError(f"{what}: expected numbers that {dtype.name} can hold: {error}") from error
    return _converted(what, array, dtype), False


def check_order(where: str, indices: Any, values: Any, dtype: np.dtype[Any]) -> None:
    """Raise if the caller has swapped `indices` and `values`.

    Call this after a dtype error. That error suggests a cast, which is the wrong advice for swapped arguments.

    Raises:
        InvalidDTypeError: `indices` are not integers, but `values` are a vector of integers.
    """
    try:
        first, second = (_as_array("", numbers)[0] for numbers in (indices, values))
    except InvalidArgumentError:
        return
    is_id_vector = second.ndim == 1 and _kind_rank(second.dtype) == 1
    if is_id_vector and _kind_rank(first.dtype) in (2, 3) and _kind_rank(dtype) != 1:
        raise InvalidDTypeError(
            f"{where}indices and values look swapped: expected (indices, values) of integers and {dtype.name}, "
            f"got {first.dtype.name} and {second.dtype.name}"
        ) from None


def _converted(what: str, array: NDArray[Any], dtype: np.dtype[Any]) -> NDArray[Any]:
    """Return a copy in `dtype`. Raise if that would drop a fraction or an imaginary part, or overflow an integer."""
    have, want = _kind_rank(array.dtype), _kind_rank(dtype)
    if have is None or want is None or have > want:
        raise InvalidDTypeError(
            f"{what}: expected numbers that {dtype.name} can hold, got {array.dtype.name}, "
            "and converting to that kind of dtype would lose information"
        )
    if want == 1 and array.size:
        limits = np.iinfo(dtype)
        if int(array.min()) < limits.min or int(array.max()) > limits.max:
            raise InvalidArgumentError(f"{what}: expected integers that {dtype.name} can hold, got one out of range")
    return _cast(array, dtype)


def _cast(array: NDArray[Any], dtype: np.dtype[Any]) -> NDArray[Any]:
    """Return a private, contiguous copy."""
    try:
        return convert(array, dtype)
    except MemoryError as error:
        raise no_memory(error) from error


def in_native_order(array: Any) -> Any:
    """Return an array in native byte order. A native array, or any other object, is returned unchanged."""
    if not isinstance(array, np.ndarray) or array.dtype.isnative:
        return array
    return _cast(array, array.dtype.newbyteorder("="))


def as_contiguous(array: NDArray[Any], borrowed: bool) -> tuple[NDArray[Any], bool]:
    """Copy the array unless it is contiguous and aligned. Also return whether the result is the caller's memory."""
    flags = array.flags
    if flags.c_contiguous and flags.aligned:
        return array, borrowed
    return _cast(array, array.dtype), False


def _kind_rank(dtype: np.dtype[Any]) -> int | None:
    """Return 0 for bool, 1 for integer, 2 for floating and 3 for complex dtypes, and None for any other dtype."""
    if dtype.kind != "V":
        return _KIND_RANK.get(dtype.kind)
    # These are the dtypes of ml_dtypes, such as float8_e5m2, bfloat16 and int4.
    if dtype.name.startswith(("bfloat", "float")):
        return 2
    return 1 if _is_narrow_integer(dtype) else None


def _is_narrow_integer(dtype: np.dtype[Any]) -> bool:
    """Return whether the dtype is one of the sub-byte integer types of ml_dtypes."""
    return dtype.kind == "V" and dtype.name.startswith(("int", "uint"))


def _cast_of(values: Any, dtype: np.dtype[Any]) -> str:
    """Return the code that casts `values` to `dtype` in their own framework, for an error message."""
    if is_torch(values):
        return f".to(torch.{dtype.name})"
    if is_tensorflow(values):
        return f"tf.cast(values, tf.{dtype.name})"
    return f".astype({'ml_dtypes.bfloat16' if is_bfloat16(dtype) else f'np.{dtype.name}'})"


def _as_array(what: str, values: Any) -> tuple[NDArray[Any], bool, bool]:
    """Convert `values` to a NumPy array, and return ``(array, is_array, borrowed)``.

    `is_array` is False if `values` is a list or a Python scalar. `borrowed` is True if the two may share memory.
    """
    if type(values) is np.ndarray:
        return values[...], True, True  # A view keeps its shape if another thread reshapes the caller's array.
    if isinstance(values, _CONVERTIBLE_TYPES) and not isinstance(values, np.generic):
        try:
            array = np.asarray(values)
        except (ValueError, TypeError, OverflowError, RuntimeError) as error:
            got = "a ragged list" if "inhomogeneous" in str(error) else "a sequence that cannot be converted"
            if "maximum number of dimension" in str(error):
                got = f"a list that is nested more than {MAX_DIMENSIONS} deep"
            raise InvalidArgumentError(f"{what}: expected an array, got {got}: {error}") from error
        # This check recurses. It comes after `np.asarray`, which rejects a list that contains itself.
        _check_no_mask(what, values)
        return array, False, False
    _check_no_mask(what, values)
    if isinstance(values, (str, bytes, bytearray)):
        raise InvalidDTypeError(f"{what}: expected an array, a list or a scalar, got {type(values).__name__}")
    if is_torch(values):
        array, borrowed = from_torch(what, values)
        return array, True, borrowed
    try:
        if hasattr(values, "__array_interface__") or hasattr(values, "__array__"):
            return np.asarray(values), True, True
        if hasattr(values, "__dlpack__"):
            return np.from_dlpack(values), True, True
        memory = _memory_of(values)
        if memory is not None:
            return np.asarray(memory), True, True
    except (TypeError, ValueError, BufferError, RuntimeError) as error:
        check_concrete(what, values)
        raise InvalidArgumentError(
            f"{what}: expected an array, a list or a scalar, got {type(values).__name__}: {error}"
        ) from error
    check_concrete(what, values)
    raise InvalidArgumentError(f"{what}: expected an array, a list or a scalar, got {type(values).__name__}")


def _check_no_mask(what: str, values: Any) -> None:
    masked = getattr(sys.modules.get("numpy.ma"), "MaskedArray", None)  # NumPy imports numpy.ma lazily.
    if masked is not None and _has_any(masked, values):
        raise InvalidArgumentError(f"{what}: expected an array without a mask, got a masked one; fill it first")


def _has_any(kind: type, values: Any) -> bool:
    """Return whether `values` is an instance of `kind`, or a nested list that contains such an instance."""
    return isinstance(values, kind) or (
        isinstance(values, (list, tuple)) and any(_has_any(kind, value) for value in values)
    )


def _memory_of(values: Any) -> memoryview | None:
    """Return an object's buffer, or None if it does not support the buffer protocol."""
    try:
        return memoryview(values)
    except TypeError:
        return None


def as_index_vector(indices: Any, *, keyed: bool = False) -> NDArray[np.int64]:
    """Return an int64 copy of ids of any shape.

    `keyed` means that the ids are keys of a hash table. Such ids may use all 64 bits: from 2**63 on, they wrap around
    to negative numbers.

    Raises:
        InvalidDTypeError: the ids are not integers.
        InvalidArgumentError: an id is out of range for int64.
    """
    if keyed:
        _check_no_string(indices)
    array, is_array, _ = _as_array("indices", indices)
    if not is_array and isinstance(indices, (list, tuple)) and any(isinstance(i, (bool, np.bool_)) for i in indices):
        raise InvalidDTypeError("indices: expected integers, got a bool among them")
    if array.size == 0 and not is_array:
        return np.zeros(array.shape, np.int64)
    if array.dtype.kind in "fO" and not is_array:  # NumPy picks these dtypes if no integer dtype holds all the ids.
        array = _keys(indices, array) if keyed else _integers(indices, array)
    if array.dtype.kind not in "iu" and not _is_narrow_integer(array.dtype):
        if keyed and array.size:
            _check_no_string(array.flat[0])
        # A caller may pass `np.array([])` for an empty gradient, unaware that its dtype is float64.
        advice = "" if array.size else "; for an empty gradient, pass []"
        raise InvalidDTypeError(f"indices: expected integers, got {array.dtype.name}{advice}")
    if array.dtype.kind == "u" and array.dtype.itemsize == 8:
        array = _cast(array, np.dtype(np.uint64))  # Copy first: the caller's array may change between check and use.
        if array.size and not keyed and int(array.max()) > MAX_INT64:
            raise InvalidArgumentError(
                f"indices: expected ids up to {MAX_INT64}, got {int(array.max())}. {HASHES_IN_ARRAY}"
            )
        return array.view(np.int64)
    try:
        return np.array(array, np.int64, order="C")
    except MemoryError as error:
        raise no_memory(error) from error


def _check_no_string(key: object) -> None:
    if isinstance(key, (str, bytes)):
        raise InvalidDTypeError("indices: expected integers, got a string; hash strings with gradquorum.string_ids")


def _keys(sequence: Any, fallback: NDArray[Any]) -> NDArray[Any]:
    """Convert a keyed table's ids, signed or unsigned, to uint64. Return `fallback` unless all are integers."""
    try:
        numbers = [operator.index(number) for number in np.array(sequence, object).flat]
    except TypeError:
        return fallback
    if wide := [number for number in numbers if not -(2**63) <= number < 2**64]:
        raise InvalidArgumentError(
            f"indices: expected ids of at most 64 bits, got {show(wide[0])}; keep its lowest 64 bits"
        )
    return np.array([number % 2**64 for number in numbers], np.uint64).reshape(fallback.shape)


def _integers(sequence: Any, fallback: NDArray[Any]) -> NDArray[Any]:
    """Convert a sequence of ids to int64. Return `fallback` unless all are integers."""
    try:
        numbers = [operator.index(number) for number in sequence]
    except TypeError:
        return fallback
    if max(numbers) > MAX_INT64:
        raise InvalidArgumentError(
            f"indices: expected ids up to {MAX_INT64}, got {show(max(numbers))}. {_HASHES_IN_LIST}"
        )
    least = min(numbers)
    if least < -MAX_INT64 - 1:
        raise InvalidArgumentError(
            f"index of slice {numbers.index(least)} is negative: expected 0 or more, got {show(least)}. "
            f"{_HASHES_IN_LIST}"
        )
    return np.array(numbers, np.int64)


def as_integer(what: str, number: Any, remedy: str = "pass a single integer") -> int:
    """Validate a scalar integer in the range of int64. `remedy` is the advice in the error for a non-scalar.

    Raises:
        InvalidDTypeError: the value is not an integer.
        InvalidArgumentError: the value is not a scalar, or is out of range.
    """
    if type(number) is not int:
        if getattr(number, "ndim", 0) or isinstance(number, (list, tuple)):
            raise InvalidArgumentError(f"{what} must be scalar, got {show(number)}; {remedy}")
        dtype = "" if isinstance(number, np.integer) else getattr(number, "dtype", "")  # Formatting NumPy's is slow.
        is_bool = isinstance(number, (bool, np.bool_)) or str(dtype).endswith("bool")
        try:
            if is_bool:
                raise TypeError
            is_variable = hasattr(number, "numpy") and not hasattr(number, "__index__")  # Keras's lack `__index__`.
            number = operator.index(number.numpy() if is_variable else number)
        except (TypeError, ValueError, NotImplementedError, AttributeError):  # A float `tf.Tensor` raises the last.
            raise InvalidDTypeError(f"{what}: expected an integer, got {show(number)}") from None
    if not -MAX_INT64 - 1 <= number <= MAX_INT64:
        raise InvalidArgumentError(f"{what}: expected an int64, got {show(number)}")
    return int(number)


def as_real(what: str, number: Any) -> int | float:
    """Return a real scalar as a Python number. The input may be a 0-d array or tensor of any framework and device.

    Raises:
        InvalidDTypeError: the value is not a real number.
        InvalidArgumentError: the value is not a scalar, or is a JAX tracer or a symbolic TensorFlow tensor.
    """
    if isinstance(number, (int, float)) and not isinstance(number, bool):
        return number
    if hasattr(number, "dtype"):
        array = _as_array(what, number.detach() if is_torch(number) else number)[0]
        if array.ndim:
            raise InvalidArgumentError(
                f"{what}: expected one number, got an array of shape {list(array.shape)}; pass its .sum()"
            )
        if array.dtype.kind != "b" and _kind_rank(array.dtype) in (1, 2):
            return int(array) if _kind_rank(array.dtype) == 1 else float(array)
    raise InvalidDTypeError(f"{what}: expected a number, got {show(number)}")


def check_dimensions(what: str, num_dims: int) -> None:
    """Raise if an array or a shape has more than `MAX_DIMENSIONS` dimensions."""
    if num_dims > MAX_DIMENSIONS:
        raise InvalidArgumentError(f"{what}: expected at most {MAX_DIMENSIONS} dims, got {num_dims}; merge some dims")


def as_dims(what: str, dims: Any, *, unknown: tuple[Any, ...]) -> tuple[int | None, ...]:
    """Return a shape as a tuple of sizes. Entries that are in `unknown` become None.

    Raises:
        InvalidArgumentError: `dims` is not a vector of sizes.
    """
    if hasattr(dims, "as_list"):  # tf.TensorShape
        dims = () if dims.rank is None else dims.as_list()
    is_vector = getattr(dims, "ndim", 1) == 1 and hasattr(dims, "__getitem__") and hasattr(dims, "__len__")
    if not is_vector or isinstance(dims, (str, bytes, Mapping)):
        raise InvalidArgumentError(f"{what}: expected a vector of sizes, got {show(dims)}")
    check_dimensions(what, len(dims))
    # Iterating over a tensor runs one operation for each entry, but PyTorch cannot resize one that NumPy has viewed.
    array = None if is_torch(dims) else view_of(dims)
    entries = array.tolist() if array is not None and array.dtype.kind == "i" else list(dims)
    sizes: list[int | None] = []
    for i, entry in enumerate(entries):
        size = None if entry is None else as_integer(f"{what}[{i}]", getattr(entry, "value", entry))
        if size is None or size in unknown:
            if None not in unknown:
                raise InvalidArgumentError(f"{what}[{i}]: expected a size, got {show(entry)}")
            sizes.append(None)
        elif size < 0:
            others = f", or one of {', '.join(map(str, unknown))}" if unknown else ""
            raise InvalidArgumentError(f"{what}[{i}]: expected a size of 0 or more{others}; got {size}")
        else:
            sizes.append(size)
    return tuple(sizes)
