"""Stateful operations that call a gradquorum accumulator from a `tf.function` or a graph."""

from __future__ import annotations

import functools
from abc import abstractmethod
from collections.abc import Callable, Sequence, Sized
from typing import Any, cast

import numpy as np
import tensorflow as tf
from numpy.typing import NDArray

from gradquorum.api.argument_types import TensorLike
from gradquorum.api.receiver import member_of
from gradquorum.core.inputs.frameworks import view_of
from gradquorum.core.inputs.specs import SparseSpec
from gradquorum.core.inputs.validation import check_sparse
from gradquorum.tensorflow.backend import (
    AbstractBackend,
    GradientTensors,
    as_integer_tensor,
    as_step_tensor,
    plain_step,
)
from gradquorum.tensorflow.callbacks.delivery import keep_in_function
from gradquorum.tensorflow.callbacks.pending_takes import AbstractListener, PendingTakes
from gradquorum.tensorflow.callbacks.replicas import build_apply, taking_offers
from gradquorum.tensorflow.callbacks.steps import StepMonitor
from gradquorum.tensorflow.callbacks.tracing import note_callback


class AbstractWait(AbstractListener):
    """A way for `take_grad` to wait for gradients. It must not block threads that other operations need."""

    @abstractmethod
    def build(
        self, takes: PendingTakes, num_required: tf.Tensor, empty: list[NDArray[Any]], name: str
    ) -> list[tf.Tensor]:
        """Build the operations of `take_grad` under `name`, and return the result's tensors.

        `takes` tracks the unfinished `take_grad` calls. `empty` holds one empty array for each tensor of the result.
        These arrays give the dtypes, and serve as placeholders when there is no result.
        """


class OperationsBackend(AbstractBackend):
    """Builds stateful operations that call a gradquorum accumulator."""

    def __init__(self, accumulator: Any, wait: AbstractWait, *, sparse: bool, dtype: tf.DType) -> None:
        self.reference = accumulator
        self.steps = StepMonitor(accumulator)
        self._takes = PendingTakes(accumulator, wait, self.steps.before_take)
        self.after_cleanup = self._takes.after_cleanup
        """A function that returns the accumulator, after waiting for the cleanup of canceled `take_grad` calls.

        If TensorFlow cancels a graph's execution during `take_grad`, the cleanup puts the gradients back.
        """
        self.before_take = self._takes.before_take
        self._check: Callable[[bool], None] | None = None
        self._wait = wait
        self._sparse = sparse
        self._kind = "Sparse" if sparse else "Resource"
        """The prefix of TensorFlow's names for these operations."""
        self._dtype = dtype

    def set_check(self, check: Callable[[bool], None]) -> None:
        """Call `check(is_take)` before each apply and take runs. It may raise to reject the call."""
        self._check = check
        self._takes.check = functools.partial(check, True)

    def apply(self, gradient: Sequence[object], local_step: TensorLike | None, name: str | None) -> tf.Operation:
        note_callback(self.reference.name)
        step = as_step_tensor("local_step", local_step)
        name = name or f"{self._kind}AccumulatorApplyGradient"
        if self._sparse:
            tensors = GradientTensors.of(gradient, self._dtype)
            call = functools.partial(self._apply_sparse, has_shape=tensors.has_shape)
            return build_apply(self.reference, call, [*tensors[:3], step], name)
        grad = tf.convert_to_tensor(gradient[0], self._dtype)
        return build_apply(self.reference, self._apply_dense, [grad, step], name)

    def take(self, num_required: TensorLike, name: str | None) -> Sequence[tf.Tensor]:
        note_callback(self.reference.name)
        number = as_integer_tensor("num_required", num_required)
        values = np.zeros(0, self._dtype.as_numpy_dtype)
        empty = [np.zeros(0, np.int64), values, np.zeros(0, np.int64)] if self._sparse else [values]
        name = name or f"{self._kind}AccumulatorTakeGradient"
        with taking_offers(self.reference, number), tf.name_scope(name) as scope:
            result = self._wait.build(self._takes, number, empty, scope)
            keep_in_function(result[0].op)  # The round counts as delivered even if the result is unused.
        return result

    def num_accumulated(self, name: str) -> tf.Tensor:
        note_callback(self.reference.name)
        return tf.ensure_shape(tf.numpy_function(self._count, [], tf.int32), [], name=name)

    def set_global_step(self, step: TensorLike, name: str | None) -> tf.Operation:
        note_callback(self.reference.name)
        step = as_step_tensor("new_global_step", step)
        name = name or f"{'' if self._sparse else 'Resource'}AccumulatorSetGlobalStep"
        return tf.numpy_function(self.set_global_step_now, [step], [], name=name)

    # Callbacks of `tf.numpy_function`. Eager calls share the public ones.

    def apply_now(self, gradient: Sequence[object], local_step: object) -> None:
        self.after_cleanup()
        if self._check is not None:
            self._check(False)
        if self._sparse and _may_be_empty(gradient[2]):
            # Our own class takes an empty shape for None. TensorFlow's rejects it if a shape was declared.
            spec = cast("SparseSpec", member_of(self.reference))
            check_sparse(spec, "", gradient[0], gradient[1], gradient[2], local_step, allow_empty_shape=False)
        self.steps.apply(gradient, local_step)

    def set_global_step_now(self, step: object) -> None:
        self.after_cleanup()
        self.steps.set_global_step(step)

    def _apply_sparse(
        self, indices: NDArray[Any], values: NDArray[Any], shape: NDArray[np.int64], step: np.int64, *, has_shape: bool
    ) -> None:
        self.apply_now((indices, values, shape if has_shape else None), plain_step(step))

    def _apply_dense(self, grad: NDArray[Any], step: np.int64) -> None:
        self.apply_now((grad,), plain_step(step))

    def _count(self) -> np.int32:
        count: int = self.after_cleanup().num_accumulated()
        return np.int32(count)


def _may_be_empty(shape: object) -> bool:
    """Return False if a gradient's shape is None, or surely has a dimension."""
    view = view_of(shape)  # `len` is slow on a tensor.
    try:
        return shape is not None and not len(cast("Sized", shape) if view is None else view)
    except (TypeError, ValueError):  # For example, it is a variable, or a `tf.TensorShape` of unknown rank.
        return True


def as_list(result: Any) -> list[NDArray[Any]]:
    """Return a `take_grad` result, which is a sparse gradient or a single array, as a list of arrays."""
    return [result] if isinstance(result, np.ndarray) else list(result)
