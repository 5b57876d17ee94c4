"""Lets `take_grad` wait for gradients in a TensorFlow 1 session, when the accumulator is on a server."""

from __future__ import annotations

import functools
import itertools
from typing import Any

import numpy as np
import tensorflow as tf
from numpy.typing import NDArray

from gradquorum.core.errors import CancelledError
from gradquorum.core.system.locks import Condition
from gradquorum.tensorflow.callbacks.delivery import cancel_if, check_running, deliver
from gradquorum.tensorflow.callbacks.operations import AbstractWait, as_list
from gradquorum.tensorflow.callbacks.pending_takes import PendingTakes

POLL_SECONDS = 0.1
"""The longest time for which one poll blocks a session's thread. Closing the session can be delayed by this much."""

_numbers = itertools.count()
_changed = Condition()
_ended: set[int] = set()
"""The takes, of all accumulators, that have a result to fetch. Guarded by ``_changed``."""


class ServerWait(AbstractWait):
    """Polls for the result of a take.

    A `tf.numpy_function` cannot be cancelled, so the graph calls `_poll` in a loop, and each call waits only briefly. A
    poll blocks one of the session's threads, which `apply_grad` operations also need. A mutex therefore allows only one
    poll per session at a time. Waiting for the mutex blocks no thread, and is cancelled if the `Session.run` call ends.

    A take can fetch its result only after its own poll, but another take's poll may be holding the mutex. To avoid that
    delay, a poll returns and releases the mutex as soon as any take has a result.
    """

    def build(
        self, takes: PendingTakes, num_required: tf.Tensor, empty: list[NDArray[Any]], name: str
    ) -> list[tf.Tensor]:
        turn = tf.raw_ops.MutexV2(shared_name="gradquorum/turn")
        begin = functools.partial(self._begin, takes)
        # The tensor `token` holds a flag. `deliver` sets the flag to tell Python that the result has reached the graph.
        number, token = tf.numpy_function(begin, [num_required], [tf.int64, tf.int64])

        def try_to_fetch(*_: tf.Tensor) -> list[tf.Tensor]:
            lock = tf.raw_ops.MutexLock(mutex=turn)
            with tf.control_dependencies([lock]):
                has_ended = tf.numpy_function(functools.partial(self._poll, takes), [number], tf.bool)
            with tf.control_dependencies([has_ended]):
                unlock = tf.raw_ops.ConsumeMutexLock(mutex_lock=lock)
            with tf.control_dependencies([unlock]):
                is_running = check_running()
            with tf.control_dependencies([is_running]):
                read = functools.partial(self._read, takes, empty)
                dtypes = [tf.bool, tf.bool, *(array.dtype for array in empty)]
                done, is_cancelled, *result = tf.numpy_function(read, [has_ended, number], dtypes)
            return [tf.ensure_shape(done, []), tf.ensure_shape(is_cancelled, []), *result]

        _, is_cancelled, *result = tf.while_loop(
            lambda done, *_: tf.logical_not(done),
            try_to_fetch,
            [tf.constant(False), tf.constant(False), *map(tf.constant, empty)],
            shape_invariants=[*[tf.TensorShape([])] * 2, *[tf.TensorShape(None)] * len(empty)],
        )
        with tf.control_dependencies([cancel_if(is_cancelled)]):
            return deliver(token, result, name)

    def ended(self, number: int) -> None:
        with _changed:
            _ended.add(number)
            _changed.notify_all()

    def delivered(self, number: int) -> None:
        """Do nothing, because this class holds no TensorFlow resources for a take."""

    def gone(self, number: int) -> None:
        with _changed:
            _ended.discard(number)

    # Called by operations

    def _begin(self, takes: PendingTakes, num_required: np.int64) -> tuple[np.int64, NDArray[np.int64]]:
        number = next(_numbers)
        return np.int64(number), takes.begin(number, num_required)

    def _poll(self, takes: PendingTakes, number: np.int64) -> np.bool_:
        """Wait briefly until any take has a result, and return whether the take `number` has one."""
        with _changed:
            _changed.wait_for(lambda: _ended, POLL_SECONDS)
        return np.bool_(takes.has_ended(int(number)))

    def _read(
        self, takes: PendingTakes, empty: list[NDArray[Any]], has_ended: np.bool_, number: np.int64
    ) -> list[bool | NDArray[Any]]:
        """Return whether the take is done and whether it was cancelled, followed by its arrays.

        If there is no result, the arrays are the placeholders in `empty`.
        """
        if not has_ended:
            return [False, False, *empty]
        self.gone(int(number))  # Remove the take from `_ended` now, or the other takes would poll without waiting.
        try:
            return [True, False, *as_list(takes.read(int(number)))]
        except CancelledError:
            return [True, True, *empty]
