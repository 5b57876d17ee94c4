"""TensorFlow's own accumulators, built from raw operations.

This module avoids TensorFlow's Python accumulator classes, because a program may have monkey-patched them with ours.
"""

from __future__ import annotations

import tensorflow as tf

NEVER_STALE = 2**63 - 1
"""A `local_step` that is never stale. An accumulator drops a gradient whose `local_step` is below its global step."""


class SparseKernel:
    """TensorFlow's sparse accumulator. Its means are correct only if the ids are sorted and unique."""

    def __init__(
        self, dtype: tf.DType, shape: tf.TensorShape, shared_name: str | None, name: str, reduction_type: str
    ) -> None:
        self.dtype = dtype
        self.handle = tf.raw_ops.SparseConditionalAccumulator(
            dtype=dtype, shape=shape, shared_name=shared_name, reduction_type=reduction_type, name=name
        )

    def apply_grad(
        self, ids: tf.Tensor, values: tf.Tensor, local_step: tf.Tensor, name: str | None = None
    ) -> tf.Operation:
        return tf.raw_ops.SparseAccumulatorApplyGradient(
            handle=self.handle,
            local_step=local_step,
            gradient_indices=tf.cast(ids, tf.int64),
            gradient_values=values,
            gradient_shape=tf.constant([], tf.int64),
            has_known_shape=False,
            name=name,
        )

    def take_grad(self, num_required: tf.Tensor | int) -> tf.IndexedSlices:
        ids, values, shape = tf.raw_ops.SparseAccumulatorTakeGradient(
            handle=self.handle, num_required=num_required, dtype=self.dtype
        )
        return tf.IndexedSlices(values, ids, shape)

    def num_accumulated(self, name: str | None = None) -> tf.Tensor:
        return tf.raw_ops.AccumulatorNumAccumulated(handle=self.handle, name=name)

    def set_global_step(self, step: tf.Tensor, name: str | None = None) -> tf.Operation:
        return tf.raw_ops.AccumulatorSetGlobalStep(handle=self.handle, new_global_step=step, name=name)


class DenseKernel:
    """TensorFlow's dense accumulator."""

    def __init__(
        self, dtype: tf.DType, shape: tf.TensorShape, shared_name: str | None, name: str, reduction_type: str
    ) -> None:
        self.dtype = dtype
        self._shape = shape
        self.handle = tf.raw_ops.ResourceConditionalAccumulator(
            dtype=dtype, shape=shape, shared_name=shared_name, reduction_type=reduction_type, name=name
        )

    def apply_grad(self, value: tf.Tensor, local_step: tf.Tensor, name: str | None) -> tf.Operation:
        return tf.raw_ops.ResourceAccumulatorApplyGradient(
            handle=self.handle, local_step=tf.cast(local_step, tf.int64), gradient=value, name=name
        )

    def take_grad(self, num_required: tf.Tensor) -> tf.Tensor:
        mean = tf.raw_ops.ResourceAccumulatorTakeGradient(
            handle=self.handle, num_required=num_required, dtype=self.dtype
        )
        mean.set_shape(self._shape)
        return mean

    def num_accumulated(self, name: str) -> tf.Tensor:
        return tf.raw_ops.ResourceAccumulatorNumAccumulated(handle=self.handle, name=name)

    def set_global_step(self, step: tf.Tensor, name: str | None) -> tf.Operation:
        return tf.raw_ops.ResourceAccumulatorSetGlobalStep(
            handle=self.handle, new_global_step=tf.cast(step, tf.int64), name=name
        )
