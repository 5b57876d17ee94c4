"""Tracking of TensorFlow 1 sessions: which session runs an operation, and when a session is deleted.

Each session has its own gate, but TensorFlow does not tell a kernel which session is calling. So each session
gets a number, which is stored in the session and passed to the store.
"""

from __future__ import annotations

import contextlib
import functools
import itertools
import weakref
from abc import ABC, abstractmethod
from collections.abc import Callable, Iterator, Sequence

import numpy as np
import tensorflow as tf
from numpy.typing import NDArray

from gradquorum.tensorflow.callbacks.run_finalizers import run_token

BuildOpen = Callable[[tf.Tensor], Sequence[tf.Tensor]]
"""Builds the operation that takes the stored number or 0, and returns the session's number and a token."""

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


def session_number(gate: tf.Tensor, *, is_shared: bool) -> tf.Tensor:
    """Return a tensor that evaluates to the number of the running session, for the store in Python."""
    return stored_number(gate, "python", _build_open, is_shared=is_shared)


def stored_number(gate: tf.Tensor, kind: str, build_open: BuildOpen, *, is_shared: bool) -> tf.Tensor:
    """Return a tensor with a number that is assigned in the session's first run, and is then stored in the session.

    The sessions of an in-process server share their resources that have a name. So if the gate `is_shared`, they must
    get one number, and otherwise one each. Each `kind` of store has its own numbers.
    """
    name = f"gradquorum/{kind} numbers" if is_shared else ""
    return once_on_device(gate, f"{kind} {is_shared}", functools.partial(_build_number, name, build_open))


def once_on_device(gate: tf.Tensor, what: str, build: Callable[[], tf.Tensor]) -> tf.Tensor:
    """Return a tensor that is built once for all gates with the same graph, device, container and name scope.

    A gate keeps its state on its own device, so a session with gates on several devices has one number per device.
    `Session.reset` may clear a single container, and a program may export a single name scope.
    """
    op = gate.op
    # The actual device is chosen at run time. It depends on `op.device` and on the operations colocated with the gate.
    others = [group for group in op.colocation_groups() if group != f"loc:@{op.name}".encode()]
    with tf.init_scope():  # get the session's graph, not that of a branch or loop inside it
        graph = tf.compat.v1.get_default_graph()
    outer_scope = op.name.rpartition("/")[0] if op.graph is graph else graph.get_name_scope()
    scope = f"{outer_scope}/gradquorum/".lstrip("/")
    # The key is not a string, so graph exports skip this collection.
    key = "gradquorum/session", what, scope, op.get_attr("container"), op.device, *others
    made: list[tf.Tensor] = graph.get_collection_ref(key)
    if not made:
        with (
            tf.init_scope(),
            graph.as_default(),
            tf.control_dependencies(None),
            tf.compat.v1.name_scope(scope),
            beside(gate),
        ):
            made.append(build())
    return made[0]


@contextlib.contextmanager
def beside(gate: tf.Tensor) -> Iterator[None]:
    """Build operations on a gate's device, and their resources in its container."""
    graph = tf.compat.v1.get_default_graph()
    container = tf.compat.as_str(gate.op.get_attr("container"))
    with graph.colocate_with(gate.op, ignore_existing=True), graph.container(container):
        yield


def _build_number(shared_name: str, build_open: BuildOpen) -> tf.Tensor:
    """Build operations that return the session's number. The first run assigns it, under a mutex.

    The first run also stores a token in the session. TensorFlow frees the token when the session is deleted.
    """
    key = tf.constant(0, tf.int64)
    table = tf.raw_ops.MutableHashTableV2(
        key_dtype=tf.int64, value_dtype=tf.int64, shared_name=shared_name, name="numbers"
    )

    def find() -> tf.Tensor:
        return tf.raw_ops.LookupTableFindV2(table_handle=table, keys=key, default_value=key)

    found = find()
    # Switch and Merge form a conditional. The operations between them run only if there is no number yet.
    old, absent = tf.raw_ops.Switch(data=found, pred=tf.equal(found, 0))
    with tf.control_dependencies([tf.identity(absent)]):  # depend on this output, not on the whole Switch
        lock = tf.raw_ops.MutexLock(mutex=tf.raw_ops.MutexV2(shared_name="gradquorum/opening", name="opening"))
    tokens = tf.raw_ops.FIFOQueueV2(component_types=[tf.int64], shared_name=shared_name, name="tokens")
    with tf.control_dependencies([lock]):
        number, token = build_open(find())
        number = tf.reshape(number, [])
        kept = tf.raw_ops.QueueEnqueueV2(handle=tokens, components=[token])
    with tf.control_dependencies([kept]):  # A number is valid only as long as its token is kept.
        stored = tf.raw_ops.LookupTableInsertV2(table_handle=table, keys=key, values=number)
    with tf.control_dependencies([stored]):
        unlock = tf.raw_ops.ConsumeMutexLock(mutex_lock=lock)
    with tf.control_dependencies([unlock]):
        new = tf.identity(number)
    return tf.raw_ops.Merge(inputs=[old, new])[0]


def _build_open(found: tf.Tensor) -> Sequence[tf.Tensor]:
    return list(tf.numpy_function(_open, [found], [tf.int64, tf.int64]))


def _open(found: np.int64) -> tuple[np.int64, NDArray[np.int64]]:
    """Return the session's number and a token. `found` is the stored number, or 0 if one must be assigned."""
    if found:
        return found, np.zeros(1, np.int64)
    number = next(_numbers)
    return np.int64(number), run_token(functools.partial(_notify_observers, number)).array


def _notify_observers(number: int, _is_marked: bool) -> None:
    for observer in tuple(_observers):
        observer.session_gone(number)
