"""Stops a call under TensorFlow's debugger for sessions, `tfdbg`.

The debugger passes on a copy of each tensor that it watches, and frees the original. A call's run then seems to have
ended, so a gradient would be lost, or a round returned again.
"""

from __future__ import annotations

import tensorflow as tf

_MESSAGE = (
    "this accumulator operation cannot run under the TensorFlow debugger (tfdbg), which copies the tensors that track "
    "it; nothing has changed. Run it without the debugger, or set tensor_dtype_regex_allowlist to float32"
)
"""It has no quotation marks, because TensorFlow would escape them."""


def reject_debugger() -> tf.Operation:
    """Return an operation that fails if the tensors between operations are being copied."""
    with tf.name_scope("debugger"), tf.device("CPU:0"), tf.xla.experimental.jit_scope(compile_ops=False):
        original = tf.raw_ops.Empty(shape=[1], dtype=tf.int64, init=True)
        first = tf.raw_ops.InplaceUpdate(x=original, i=[0], v=tf.constant([1], tf.int64))
        second = tf.raw_ops.InplaceUpdate(x=first, i=[0], v=tf.constant([2], tf.int64))
        with tf.control_dependencies([second]):  # If `first` was copied, the second write has missed the original.
            is_shared = tf.not_equal(tf.reduce_sum(original), 1)
        return tf.raw_ops.Assert(condition=is_shared, data=[_MESSAGE])
