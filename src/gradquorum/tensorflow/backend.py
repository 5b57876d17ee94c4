"""The backend interface, and the tensor and error conversions that all backends share."""

from __future__ import annotations

import contextlib
from abc import ABC, abstractmethod
from collections.abc import Callable, Iterator, Sequence
from typing import Any, NamedTuple

import numpy as np
import tensorflow as tf
from numpy.typing import NDArray

from gradquorum.api.argument_types import TensorLike
from gradquorum.core import errors
from gradquorum.core.dtypes import is_bfloat16
from gradquorum.tensorflow import _compat

CURRENT_STEP = 2**63 - 1
"""Stands for ``local_step=None`` in a graph. TensorFlow's own accumulators accept it at any global step."""

_CLASSES = (
    (errors.InvalidArgumentError, tf.errors.InvalidArgumentError),
    (errors.DeadlineExceededError, tf.errors.DeadlineExceededError),
    (errors.CancelledError, tf.errors.CancelledError),
    (errors.ResourceExhaustedError, tf.errors.ResourceExhaustedError),
    (errors.UnavailableError, tf.errors.UnavailableError),
    (errors.ClosedError, tf.errors.FailedPreconditionError),
)


class AbstractBackend(ABC):
    """Runs the operations of one accumulator. Results are tensors or, in graphs, operations.

    Threads: a backend is as thread-safe as the accumulator that it wraps.
    """

    reference: Any
    """The underlying accumulator or its TensorFlow handle. The public classes expose it as `accumulator_ref`."""
    checkpoint_state: _compat.Trackable | None = None
    """What a `tf.train.Checkpoint` stores of the accumulator, if anything."""
    may_await_restore = False
    """Whether the accumulator is trackable and has had no gradient, so that an earlier restore may still reach it."""

    @abstractmethod
    def apply(self, gradient: Sequence[object], local_step: TensorLike | None, name: str | None) -> tf.Operation | None:
        """Submit a gradient that was computed at step `local_step`.

        The gradient is `(indices, values, shape or None)` if sparse, or `(value,)` if dense.
        """

    @abstractmethod
    def take(self, num_required: TensorLike, name: str | None) -> Sequence[tf.Tensor]:
        """Wait for `num_required` gradients, and return their mean or sum.

        The result is `(indices, values, shape)` if sparse, or `(value,)` if dense.
        """

    @abstractmethod
    def num_accumulated(self, name: str) -> tf.Tensor:
        """Return the number of accumulated gradients, as an int32 tensor."""

    @abstractmethod
    def set_global_step(self, step: TensorLike, name: str | None) -> tf.Operation | None:
        """Set the accumulator's global step."""


@contextlib.contextmanager
def tensorflow_errors() -> Iterator[None]:
    """Re-raise this library's errors as TensorFlow's, with the same message."""
    try:
        yield
    except errors.GradQuorumError as error:
        for ours, theirs in _CLASSES:
            if isinstance(error, ours):
                raise theirs(None, None, str(error)) from error
        raise


def plain(value: Any) -> Any:
    """Return a tensor or a TensorFlow or Keras variable as an array, without a copy. Return other values unchanged."""
    if hasattr(value, "__array__") and tf.is_tensor(value):  # `tf.is_tensor` is slow to reject a Python number.
        return np.asarray(value)
    return value


def plain_step(step: np.int64) -> int | np.int64 | None:
    """Return a callback's `local_step` as an int, which is faster to check. A vector is left for the check to reject.

    `CURRENT_STEP` becomes None, because an accumulator with `Parameters` would drop a step from the future.
    """
    if step.ndim:
        return step
    return None if step == CURRENT_STEP else int(step)


def as_tensor(array: NDArray[Any]) -> tf.Tensor:
    """Convert an array to a tensor, without a copy if possible. The caller must be the array's only owner."""
    # TensorFlow can use an array's memory in place only if it is aligned to 64 bytes.
    if array.size and not is_bfloat16(array.dtype) and array.ctypes.data % 64 == 0:
        to_tensor: Callable[[object], tf.Tensor] = tf.experimental.dlpack.from_dlpack
        return to_tensor(array.__dlpack__())
    return tf.constant(array)


def set_static_shapes(result: Sequence[tf.Tensor], declared: tf.TensorShape) -> None:
    """Set the static shapes of a sparse `take_grad` result from the accumulator's declared shape.

    Optimizers read the static shapes. If `declared` omits trailing dimensions, the static shape of the values omits
    them too, although the values have them at run time.
    """
    indices, values, shape = result
    indices.set_shape([None])
    shape.set_shape([None])
    if declared.rank:
        values.set_shape([None, *declared.as_list()[1:]])


class GradientTensors(NamedTuple):
    """A sparse gradient as input tensors of an operation."""

    indices: tf.Tensor
    values: tf.Tensor
    shape: tf.Tensor
    has_shape: bool

    @classmethod
    def of(cls, gradient: Sequence[object], dtype: tf.DType) -> GradientTensors:
        """Convert `(indices, values, shape or None)`.

        Raises:
            TypeError: a dtype is wrong. This is a plain `TypeError`, as in TensorFlow, because AutoGraph would not
                preserve our own exception class.
        """
        indices, values, shape = gradient
        tensors = as_index_tensor(indices), as_value_tensor(values, dtype), as_shape_tensor(shape)
        return cls(*tensors, has_shape=shape is not None)


def as_index_tensor(indices: object) -> tf.Tensor:
    """Return ids as a tensor of integers."""
    is_empty_list = isinstance(indices, (list, tuple)) and not len(indices)
    return _integers("grad_indices", tf.convert_to_tensor(indices, tf.int64 if is_empty_list else None))


def as_step_tensor(what: str, step: TensorLike | None) -> tf.Tensor:
    """Return a step as an int64 tensor. `what` is the argument's name in error messages."""
    if step is None:
        raise ValueError(f"{what}: expected an integer, got None")
    return as_integer_tensor(what, step)


def as_integer_tensor(what: str, number: TensorLike) -> tf.Tensor:
    """Return a number as an int64 tensor. `what` is the argument's name in error messages.

    Raises:
        TypeError: the number is not an integer.
        ValueError: its static shape is not scalar.
    """
    tensor = _integers(what, tf.convert_to_tensor(number))
    if tensor.shape.rank:
        raise ValueError(f"{what} must be scalar, got shape {tensor.shape}")
    return tf.cast(tensor, tf.int64)


def as_shape_tensor(shape: Any) -> tf.Tensor:
    """Return a shape as an int64 tensor. Unknown sizes become -1, and None becomes an empty tensor."""
    if hasattr(shape, "as_list"):  # tf.TensorShape
        shape = [] if shape.rank is None else shape.as_list()
    if isinstance(shape, (list, tuple)):
        shape = [-1 if size is None else size for size in shape]
    if shape is None or (isinstance(shape, list) and not shape):
        return tf.constant([], tf.int64)
    return tf.cast(_integers("grad_shape", tf.convert_to_tensor(shape)), tf.int64)


def as_value_tensor(values: object, dtype: tf.DType) -> tf.Tensor:
    """Return values as a tensor of `dtype`. Convert a list, but reject an array or tensor of another dtype."""
    if hasattr(values, "dtype") and tf.as_dtype(values.dtype).base_dtype != dtype:
        raise TypeError(
            f"grad_values: expected {dtype.name}, got {tf.as_dtype(values.dtype).name}; "
            f"write tf.cast(values, tf.{dtype.name}) to convert them"
        )
    return tf.convert_to_tensor(values, dtype)


def _integers(what: str, tensor: tf.Tensor) -> tf.Tensor:
    """Return the tensor, or raise TypeError if its dtype is not an integer type."""
    if not tensor.dtype.is_integer:
        raise TypeError(f"{what}: expected integers, got {tensor.dtype.name}")
    return tensor
