"""Operations that pass the result of a take from Python to the rest of the graph.

The run may be canceled while Python computes the result. So `deliver` marks the run token only after it has checked
that the run is still alive.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence

import tensorflow as tf

from gradquorum.tensorflow.callbacks.run_finalizers import mark

_CANCELLED = "TakeGrad operation was cancelled"
"""The error text of `cancel_if`. It is used as a queue's name, because TensorFlow's error quotes that name."""


def check_running() -> tf.Tensor:
    """Return an operation that fails if its run has ended. A `tf.numpy_function` cannot detect that itself.

    TensorFlow's queue operations do check for cancellation, so this enqueues an element and dequeues it again.
    """
    queue = _queue("gradquorum/running")
    with tf.control_dependencies([_put(queue)]):
        return tf.raw_ops.QueueDequeueV2(handle=queue, component_types=[tf.bool])[0]


def cancel_if(is_cancelled: tf.Tensor) -> tf.Tensor:
    """Return an operation that raises CancelledError if `is_cancelled`.

    A Python function cannot raise CancelledError in a graph. The operation triggers it by enqueuing to a closed queue.
    """

    def cancel() -> tf.Tensor:
        queue = _queue(_CANCELLED)
        with tf.control_dependencies([tf.raw_ops.QueueCloseV2(handle=queue)]), tf.control_dependencies([_put(queue)]):
            return tf.constant(True)

    return tf.cond(tf.reshape(is_cancelled, []), cancel, lambda: tf.constant(False))


def deliver(
    token: tf.Tensor,
    result: Sequence[tf.Tensor],
    name: str,
    check: Callable[[], tf.Tensor | tf.Operation] = check_running,
) -> list[tf.Tensor]:
    """Record that a `take_grad` result has reached the graph, and return the result's tensors.

    A built-in operation sets the token's flag. A Python function would make the rest of the graph wait for the GIL.

    Args:
        token: the run token. Its flag is set if the run is still alive.
        result: the outputs of the Python function that computed the result.
        name: the name of the final operation.
        check: builds the operation that fails if the run has ended.
    """
    with tf.control_dependencies(result[:1]):
        is_running = check()
    with tf.control_dependencies([is_running]):
        is_delivered = mark(token)
    with tf.control_dependencies([is_delivered]):
        return list(tf.identity_n(result, name=name))


def keep_in_function(op: tf.Operation) -> None:
    """Make a function run an operation, and in program order, by letting a stateful operation depend on it."""
    if tf.inside_function():
        with tf.control_dependencies([op]), tf.device(op.device):
            tf.raw_ops.Assert(condition=True, data=[True])


def _queue(name: str) -> tf.Tensor:
    return tf.raw_ops.FIFOQueueV2(component_types=[tf.bool], shapes=[[]], shared_name=name)


def _put(queue: tf.Tensor) -> tf.Operation:
    return tf.raw_ops.QueueEnqueueV2(handle=queue, components=[tf.constant(True)])
