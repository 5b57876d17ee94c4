"""Lets `take_grad` wait for gradients inside a `tf.function`."""

from __future__ import annotations

import contextlib
import functools
import itertools
from typing import Any

import numpy as np
import tensorflow as tf
from numpy.typing import NDArray

from gradquorum.core.errors import CancelledError
from gradquorum.tensorflow.backend import as_tensor, plain
from gradquorum.tensorflow.callbacks.delivery import cancel_if, deliver
from gradquorum.tensorflow.callbacks.operations import AbstractWait, as_list
from gradquorum.tensorflow.callbacks.pending_takes import PendingTakes
from gradquorum.tensorflow.placement import on_device

_QUEUE_DEVICE = "/device:CPU:0"
_numbers = itertools.count()
_names = itertools.count()
_free_names: list[int] = []
"""The names of destroyed queues, as numbers. We reuse them, because TensorFlow leaks about 35 kB per distinct name."""


class FunctionWait(AbstractWait):
    """Waits on a TensorFlow queue, which receives an element when the take has a result or an error.

    A blocking `tf.py_function` would hold one of the few threads that run all operations, so a handful of waiting takes
    could block every `apply_grad`. Waiting on a queue holds no thread.

    A successful call would also release the run token, and the Python callback would delay the result. So the graph
    keeps the token alive by putting it into the take's queue. A background thread later destroys the queue, which
    releases the token.

    If the accumulator is in this process, the graph first tries to take a round without waiting. That take needs only
    one callback, and neither a queue of its own nor a thread that merges.
    """

    def __init__(self, *, is_local: bool) -> None:
        self._is_local = is_local
        self._queues: dict[int, tuple[tf.Tensor, int]] = {}
        """The queue of each take, and its name."""
        self._dead: list[tuple[tf.Tensor, int | None]] = []
        """The queues to destroy, each with its name, or None if the name must not be reused. No lock is needed."""

    def build(
        self, takes: PendingTakes, num_required: tf.Tensor, empty: list[NDArray[Any]], name: str
    ) -> list[tf.Tensor]:
        wait = functools.partial(self._build_wait, takes, num_required, empty)
        if not self._is_local:
            return wait(name)
        take_now = functools.partial(self._take_now, takes, empty)
        dtypes = [tf.bool, tf.int64, *(tf.as_dtype(array.dtype) for array in empty)]
        with on_device(_QUEUE_DEVICE):
            # A `tf.numpy_function` would keep the token of a failed run until the next call into TensorFlow.
            has_result, token, *result = tf.py_function(take_now, [num_required], dtypes)
        with on_device(token.device):
            delivered = deliver(token, result, "now")
            either = tf.cond(tf.reshape(has_result, []), lambda: delivered, lambda: wait("later"))
            return list(tf.identity_n(tf.nest.flatten(either), name=name))  # `tf.cond` unpacks a list of one.

    def _build_wait(
        self, takes: PendingTakes, num_required: tf.Tensor, empty: list[NDArray[Any]], name: str
    ) -> list[tf.Tensor]:
        begin, read = functools.partial(self._begin, takes), functools.partial(self._read, takes, empty)
        # The queue and the run token live on this process's first CPU, whichever device or task runs the function.
        with on_device(_QUEUE_DEVICE):
            number, token, queue = tf.py_function(begin, [num_required], [tf.int64, tf.int64, tf.resource])
        with on_device(queue.device):  # `tf.py_function` has added this process's job and task.
            woken = tf.raw_ops.QueueDequeueV2(handle=queue, component_types=[tf.int64])
            with tf.control_dependencies(woken):
                dtypes = [tf.bool, *(array.dtype for array in empty)]
                is_cancelled, *result = tf.numpy_function(read, [number], dtypes)
            with tf.control_dependencies([cancel_if(is_cancelled)]):
                hold = functools.partial(tf.raw_ops.QueueEnqueueV2, handle=queue, components=[token])
                return deliver(token, result, name, hold)

    def ended(self, number: int) -> None:
        """Wake the waiting operation, because the take has a result or an error."""
        queue, _ = self._queues[number]
        tf.raw_ops.QueueEnqueueV2(handle=queue, components=[tf.constant([0], tf.int64)])

    def delivered(self, number: int) -> None:
        """Destroy the take's queue, because the function call has received the result."""
        found = self._queues.pop(number, None)
        if found is not None:
            self._dead.append(found)  # every operation on the queue has finished
        self._destroy_dead()

    def gone(self, number: int) -> None:
        """Schedule the take's queue for destruction, because the accumulator and the graph are done with the take."""
        found = self._queues.pop(number, None)
        if found is not None:
            queue, _ = found  # do not reuse the name: a pending operation could still wait on or wake this queue
            self._dead.append((queue, None))

    # Called by operations

    def _take_now(
        self, takes: PendingTakes, empty: list[NDArray[Any]], num_required: tf.Tensor
    ) -> list[bool | tf.Tensor]:
        """Return ``[has_result, token, *result]``. If the take must wait, the tensors are placeholders."""
        taken = takes.take_now(next(_numbers), plain(num_required))
        with tf.device(None), tf.device(_QUEUE_DEVICE):  # This may run in the caller's thread and device scope.
            if taken is None:
                return [False, *map(tf.constant, [np.zeros(1, np.int64), *empty])]
            token, result = taken
            return [True, as_tensor(token), *map(as_tensor, as_list(result))]

    def _begin(self, takes: PendingTakes, num_required: tf.Tensor) -> tuple[int, tf.Tensor, tf.Tensor]:
        """Start a take in the accumulator. Return its number, its run token and the TensorFlow queue to wait on."""
        self._destroy_dead()
        number, name = next(_numbers), _new_name()
        with tf.device(None), tf.device(_QUEUE_DEVICE):  # This may run in the caller's thread and device scope.
            queue = tf.raw_ops.FIFOQueueV2(
                component_types=[tf.int64], shapes=[[1]], capacity=1, shared_name=f"gradquorum/take {name}"
            )
        self._queues[number] = queue, name
        try:
            return number, as_tensor(takes.begin(number, plain(num_required))), queue
        except BaseException:
            self.gone(number)
            raise

    def _read(self, takes: PendingTakes, empty: list[NDArray[Any]], number: np.int64) -> list[bool | NDArray[Any]]:
        """Return ``[is_cancelled, *result]``. The result of a canceled take is the `empty` arrays."""
        self._destroy_dead()
        try:
            return [False, *as_list(takes.read(int(number)))]
        except CancelledError:
            return [True, *empty]

    def _destroy_dead(self) -> None:
        while self._dead:
            with contextlib.suppress(IndexError):  # another thread may have emptied the list
                queue, name = self._dead.pop()
                tf.raw_ops.DestroyResourceOp(resource=queue)
                if name is not None:
                    _free_names.append(name)


def _new_name() -> int:
    with contextlib.suppress(IndexError):
        return _free_names.pop()
    return next(_names)
