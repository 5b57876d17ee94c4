"""Tracking of TensorFlow 1 sessions: which session runs an operation, and when a session is deleted.

Each session has its own gate, but TensorFlow does not tell a Python function which session is calling. So each session
gets a number, which is stored in the session and passed to the Python functions.
"""

from __future__ import annotations

import functools
import itertools
import weakref
from abc import ABC, abstractmethod
from collections.abc import Callable

import numpy as np
import tensorflow as tf
from numpy.typing import NDArray

from gradquorum.tensorflow.callbacks.run_finalizers import run_token

_COLLECTION = "gradquorum/session"
_numbers = itertools.count(1)


class AbstractSessionObserver(ABC):
    """An observer that is notified when a session is deleted."""

    @abstractmethod
    def session_gone(self, number: int) -> None:
        """Forget a deleted session, whose TensorFlow resources are gone. Called in a background thread."""


_observers: weakref.WeakSet[AbstractSessionObserver] = weakref.WeakSet()


def observe_sessions(observer: AbstractSessionObserver) -> None:
    """Register an observer of deleted sessions. It is held weakly."""
    _observers.add(observer)


def session_number(gate: tf.Tensor) -> tf.Tensor:
    """Return a tensor that evaluates to the number of the running session.

    A gate keeps its state on its own device, so the number is stored on the device of `gate` too. A session with gates
    on several devices therefore has one number per device.
    """
    op = gate.op
    # The actual device is chosen at run time. It depends on `op.device` and on the operations colocated with the gate.
    others = [group for group in op.colocation_groups() if group != f"loc:@{op.name}".encode()]
    return _once_in_graph(f"number of {op.device} {others}", functools.partial(_build_number, op))


def _once_in_graph(what: str, build: Callable[[], tf.Tensor]) -> tf.Tensor:
    """Return a tensor that is built once per graph, outside of all scopes."""
    with tf.init_scope():  # get the session's graph, not that of a branch or loop inside it
        graph = tf.compat.v1.get_default_graph()
        made: list[tf.Tensor] = graph.get_collection_ref(f"{_COLLECTION}/{what}")
        if not made:
            with graph.as_default(), tf.control_dependencies(None), tf.compat.v1.name_scope("gradquorum/"):
                made.append(build())
        return made[0]


def _build_number(gate: tf.Operation) -> tf.Tensor:
    """Build operations on the gate's device that return the session's number. The first run assigns it, under a mutex.

    The first run also stores a small array, the *token*, in the session. TensorFlow frees the token when the session is
    deleted, which triggers `_notify_observers`.
    """
    with tf.compat.v1.get_default_graph().colocate_with(gate, ignore_existing=True):
        key = tf.constant(0, tf.int64)
        table = tf.raw_ops.MutableHashTableV2(
            key_dtype=tf.int64, value_dtype=tf.int64, shared_name="gradquorum/numbers", name="numbers"
        )

        def find() -> tf.Tensor:
            return tf.raw_ops.LookupTableFindV2(table_handle=table, keys=key, default_value=key)

        found = find()
        # Switch and Merge form a conditional. The operations between them run only if there is no number yet.
        old, absent = tf.raw_ops.Switch(data=found, pred=tf.equal(found, 0))
        with tf.control_dependencies([tf.identity(absent)]):  # depend on this output, not on the whole Switch
            lock = tf.raw_ops.MutexLock(mutex=tf.raw_ops.MutexV2(shared_name="gradquorum/opening", name="opening"))
        with tf.control_dependencies([lock]):
            number, token = tf.numpy_function(_open, [find()], [tf.int64, tf.int64])
            number = tf.reshape(number, [])
            kept = tf.raw_ops.LookupTableInsertV2(table_handle=table, keys=key, values=number)
            staged = tf.raw_ops.Stage(values=[token])  # This stores the token in the session.
        with tf.control_dependencies([kept, staged]):
            unlock = tf.raw_ops.ConsumeMutexLock(mutex_lock=lock)
        with tf.control_dependencies([unlock]):
            new = tf.identity(number)
        return tf.raw_ops.Merge(inputs=[old, new])[0]


def _open(found: np.int64) -> tuple[np.int64, NDArray[np.int64]]:
    """Return the session's number and a token. `found` is the stored number, or 0 if one must be assigned."""
    if found:
        return found, np.zeros(1, np.int64)
    number = next(_numbers)
    return np.int64(number), run_token(functools.partial(_notify_observers, number)).array


def _notify_observers(number: int, _is_marked: bool) -> None:
    for observer in tuple(_observers):
        observer.session_gone(number)
