"""Graph-building helpers for the single-session and cluster implementations of `SyncReplicasOptimizer`."""

from __future__ import annotations

from collections.abc import Callable

import tensorflow as tf

from gradquorum.tensorflow.optimizer.replica import GlobalStep


def local_variable(name: str, value: object, dtype: tf.DType) -> tf.Variable:
    """Create a variable that stays out of checkpoints. Each read returns a snapshot of its value."""
    local = [tf.compat.v1.GraphKeys.LOCAL_VARIABLES]
    return tf.compat.v1.Variable(value, trainable=False, collections=local, name=name, dtype=dtype, use_resource=True)


def read_step(global_step: GlobalStep) -> tf.Tensor:
    """Read the global step under the current control dependencies."""
    if isinstance(global_step, tf.Variable):
        return global_step.read_value()
    return tf.identity(global_step)


def only_if(condition: tf.Tensor, build: Callable[[], tf.Operation | tf.Tensor]) -> tf.Tensor:
    """Build operations that run only if a condition holds.

    Unlike with `tf.cond`, the operations may use TensorFlow 1's reference (non-resource) variables.
    """
    skipped, entered = tf.raw_ops.Switch(data=condition, pred=condition)
    # Control dependencies refer to operations, not outputs. The Switch always runs, but this identity runs only if the
    # condition is true.
    with tf.control_dependencies([tf.identity(entered)]):
        built = build()
    with tf.control_dependencies([built]):
        done = tf.identity(entered)
    return tf.raw_ops.Merge(inputs=[skipped, done])[0]
