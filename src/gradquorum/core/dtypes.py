"""The supported dtypes, the dtypes in which they are summed, and control of floating-point errors and subnormals."""

from __future__ import annotations

import contextlib
import functools
import importlib.util
import sys
from collections.abc import Callable, Iterator
from typing import Any, ParamSpec, TypeVar

import numpy as np
from numpy.typing import NDArray

from gradquorum.core.errors import InvalidArgumentError, InvalidDTypeError, show

_NUMPY_VERSION = tuple(int(part) for part in np.__version__.split(".")[:2])
if _NUMPY_VERSION < (1, 26):
    raise ImportError(
        f"gradquorum: expected NumPy 1.26 or 2.x, got {np.__version__}. Install one with: pip install 'numpy>=1.26,<3'"
    )

# This maps each gradient dtype to the dtypes in which it may be summed. The first one is the default.
_ACCUMULATE: dict[str, tuple[str, ...]] = {
    "float16": ("float32", "float64"),
    "bfloat16": ("float32", "float64"),
    "float32": ("float32", "float64"),
    "float64": ("float64",),
    "complex64": ("complex64", "complex128"),
    "complex128": ("complex128",),
    "int32": ("int64",),
    "int64": ("int64",),
}
DTYPE_NAMES = tuple(_ACCUMULATE)


P = ParamSpec("P")


R = TypeVar("R")


_HAS_NATIVE = importlib.util.find_spec("gradquorum._native") is not None


def ignores_float_errors(function: Callable[P, R]) -> Callable[P, R]:
    """Decorate a function to suppress NumPy's floating-point warnings and errors. The wrapper is thread-safe."""
    if _NUMPY_VERSION >= (2, 0):
        return np.errstate(all="ignore")(function)

    # In NumPy 1, an `errstate` stores the previous state on itself, so each call needs its own.
    @functools.wraps(function)
    def call(*args: P.args, **kwargs: P.kwargs) -> R:
        with np.errstate(all="ignore"):
            return function(*args, **kwargs)

    return call


def with_ieee_floats(function: Callable[P, R]) -> Callable[P, R]:
    """Decorate a function so that NaNs, infinities, overflow and subnormals propagate without warnings.

    Another library may have enabled flush-to-zero on the calling thread. Our C++ extension disables that mode during
    the call. Without the extension, the mode stays as it is.
    """
    quiet = ignores_float_errors(function)
    if not _HAS_NATIVE:
        return quiet
    from gradquorum._native import enter_float_modes, leave_float_modes

    @functools.wraps(function)
    def call(*args: P.args, **kwargs: P.kwargs) -> R:
        before = enter_float_modes()
        try:
            return quiet(*args, **kwargs)
        finally:
            leave_float_modes(before)

    return call


@contextlib.contextmanager
def flushing_subnormals(is_enabled: bool) -> Iterator[None]:
    """Let subnormal numbers count as zero in this thread. Without our C++ extension, this does nothing."""
    if not (is_enabled and _HAS_NATIVE):
        yield
        return
    from gradquorum._native import enter_float_modes, flushing_float_modes, leave_float_modes

    before = enter_float_modes()
    try:
        leave_float_modes(flushing_float_modes(before))
        yield
    finally:
        leave_float_modes(before)


def as_dtype(dtype: Any, what: str = "dtype") -> np.dtype[Any]:
    """Convert a NumPy, PyTorch, JAX or TensorFlow dtype to a NumPy dtype in native byte order.

    Raises:
        InvalidDTypeError: the argument is not a supported dtype.
    """
    found = _resolve(dtype)
    if found is None or found.name not in _ACCUMULATE:
        name = dtype if found is None else found.name
        raise InvalidDTypeError(f"{what}: expected one of {', '.join(_ACCUMULATE)}, got {show(name)}")
    return found if found.isnative else found.newbyteorder("=")


def _resolve(dtype: Any) -> np.dtype[Any] | None:
    """Convert any framework's dtype to a NumPy dtype, or return None if the argument is not a dtype."""
    if dtype is None:  # np.dtype(None) would return float64.
        return None
    if isinstance(dtype, getattr(sys.modules.get("torch"), "dtype", ())):
        dtype = str(dtype).removeprefix("torch.")
    dtype = getattr(dtype, "as_numpy_dtype", dtype)  # tf.DType
    if isinstance(dtype, str) and dtype == "bfloat16":
        import ml_dtypes

        dtype = ml_dtypes.bfloat16
    try:
        found: np.dtype[Any] = np.dtype(dtype)
        return found
    except (TypeError, ValueError, RecursionError):  # NumPy's own message shows a deeply nested list.
        return None


def accumulate_dtype_of(dtype: np.dtype[Any], asked: Any) -> np.dtype[Any]:
    """Return the dtype in which gradients of `dtype` are summed: `asked`, or the default if `asked` is None.

    Raises:
        InvalidArgumentError: gradients of `dtype` cannot be summed in the requested dtype.
    """
    allowed = _ACCUMULATE[dtype.name]
    if asked is None:
        return np.dtype(allowed[0])
    found = _resolve(asked)
    if found is None or found.name not in allowed:
        got = asked if found is None else found.name
        raise InvalidArgumentError(
            f"accumulate_dtype: expected {' or '.join(allowed)} for gradients of {dtype.name}, got {show(got)}"
        )
    return np.dtype(found.name)


def real_dtype(dtype: np.dtype[Any]) -> np.dtype[Any]:
    """Return the dtype of a complex dtype's real part. Return any other dtype unchanged."""
    return np.dtype(f"float{dtype.itemsize * 4}") if dtype.kind == "c" else dtype


def round_weight(weight: float, dtype: np.dtype[Any]) -> float:
    """Round one weight of a weighted mean to `dtype`. The result is infinite on overflow and 0 on underflow."""
    with np.errstate(over="ignore", under="ignore"):
        return float(dtype.type(weight))


@with_ieee_floats
def convert(array: NDArray[Any], dtype: np.dtype[Any]) -> NDArray[Any]:
    """Return a contiguous copy in `dtype`. Each element is rounded once, to nearest even; overflow gives infinity."""
    if is_bfloat16(dtype) and array.dtype.kind in "fiu" and array.dtype.itemsize > 4:
        if array.dtype.kind != "f":
            # float64 holds only 53 bits. For larger integers, clear the lowest 11 bits, so that the cast is exact. If
            # any of them was set, set bit 11 as a sticky bit. Without that bit, a value just above the midpoint of two
            # bfloat16 numbers could land exactly on the midpoint, and be rounded the wrong way.
            bits = array.reshape(-1)  # NumPy 1 cannot shift a 0-d uint64 array by a Python int.
            bits = np.where(bits >> 53 == bits >> 63, bits, ((bits >> 11) | ((bits & 2047) != 0)) << 11)
            array = bits.reshape(array.shape)
        array = _round_to_odd_float32(array.astype(np.float64, copy=False))
    return np.array(array, dtype, order="C")


def _round_to_odd_float32(array: NDArray[Any]) -> NDArray[np.float32]:
    """Round to float32 so that a second rounding, to bfloat16, gives the same result as rounding once.

    ml_dtypes converts float64 to bfloat16 through float32, which rounds twice. Source: Boldo and Melquiond, "When
    double rounding is odd", 2005.
    """
    near: NDArray[np.float32] = array.astype(np.float32)
    inexact = np.isfinite(near) & (near != array)
    even = (near.view(np.uint32) & 1) == 0
    toward = np.where(near < array, np.float32(np.inf), np.float32(-np.inf))
    return np.where(inexact & even, np.nextafter(near, toward), near)


def is_bfloat16(dtype: np.dtype[Any]) -> bool:
    """Return whether the dtype is `ml_dtypes.bfloat16`, without importing that package."""
    return dtype.kind == "V" and dtype.name == "bfloat16"  # Test `kind` first, because `name` is slow.
