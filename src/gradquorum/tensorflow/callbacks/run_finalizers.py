"""Run tokens, and the callbacks that a weak reference triggers when TensorFlow releases one."""

from __future__ import annotations

import logging
import weakref
from collections.abc import Callable
from queue import SimpleQueue
from typing import Any, NamedTuple

import numpy as np
import tensorflow as tf
from numpy.typing import NDArray

from gradquorum.core.system.forks import at_fork
from gradquorum.core.system.locks import new_lock
from gradquorum.core.system.threads import Daemon

_ALIGNMENT = 64
"""TensorFlow copies an array unless its memory is aligned to this many bytes."""
_UNMARKED, _MARKED = 1, 2


class RunToken(NamedTuple):
    """A run token, and a function that reads its mark."""

    array: NDArray[np.int64]
    """An array of shape `[1]` that one operation returns and a later one consumes."""
    is_marked: Callable[[], bool]
    """Returns whether the token is marked. It can be called from any thread, and does not keep the array alive."""


class _Finalizer(weakref.ref[Any]):
    """A weak reference to a token's array, with the callback for its release."""

    __slots__ = ("callback",)
    callback: Callable[[], object]


class _FinalizerThread:
    """Runs the callbacks of released tokens in a dedicated thread, in the order of release.

    TensorFlow releases tokens in any thread, including the main thread when a session's `run` ends. If the user has
    pressed Ctrl-C, the next Python code in the main thread raises KeyboardInterrupt. Python ignores exceptions in a
    function that a weak reference calls. If the weak reference called the token's callback directly, both the interrupt
    and the cleanup would be lost. So the weak reference calls a C function, `SimpleQueue.put`, which only queues the
    `_Finalizer` for the dedicated thread.
    """

    def __init__(self) -> None:
        self.reset()

    def reset(self) -> None:
        """Return to the initial state, without a thread or finalizers."""
        self._gone: SimpleQueue[_Finalizer] = SimpleQueue()
        self._finalizers: dict[int, _Finalizer] = {}
        """The pending finalizers by id. This dict keeps them alive, because a collected weak reference never fires."""
        self._lock = new_lock()
        self._is_running = False
        """Whether the thread runs. The thread sets this itself, so a failed start is retried. Guarded by _lock."""

    def watch(self, array: NDArray[Any], callback: Callable[[], object]) -> None:
        """Call `callback` after `array` is freed."""
        if not self._is_running:
            Daemon(self._run, "run finalizers").start()
        finalizer = _Finalizer(array, self._gone.put)
        finalizer.callback = callback
        self._finalizers[id(finalizer)] = finalizer

    def is_idle(self) -> bool:
        """Return whether the callbacks of all freed arrays have run."""
        # A dead reference has no `__callback__`. Calling the reference instead could delay an array's release.
        return all(finalizer.__callback__ is not None for finalizer in tuple(self._finalizers.values()))

    def _run(self) -> None:
        with self._lock:
            if self._is_running:
                return
            self._is_running = True
        while True:
            finalizer = self._gone.get()
            try:
                finalizer.callback()
            except Exception:
                logging.getLogger("gradquorum").exception("the cleanup after a TensorFlow operation failed")
            del self._finalizers[id(finalizer)], finalizer  # keep nothing alive while waiting


_finalizer_thread = _FinalizerThread()
at_fork(after_in_child=_finalizer_thread.reset)  # a child inherits neither the thread nor the parent's runs


def run_token(callback: Callable[[bool], object] | None = None) -> RunToken:
    """Create a run token, which is an array that records how far a run has progressed.

    After TensorFlow releases the array, the finalizer thread calls `callback(is_marked)`, if there is a callback. A run
    that ends early also releases the array.

    The time of the release depends on how TensorFlow received the array. If the array was converted to a tensor
    through DLPack, TensorFlow releases it right after its last use. If a `tf.numpy_function` returned the array, the
    release waits for the end of the session's `run` or for the next call into TensorFlow, whichever comes first.
    """
    memory = np.zeros(_ALIGNMENT // 8, np.int64)
    start = -memory.ctypes.data % _ALIGNMENT // 8
    token = memory[start : start + 1]
    token[0] = _UNMARKED

    def is_marked() -> bool:
        return bool(memory[start] == _MARKED)

    if callback is not None:
        _finalizer_thread.watch(token, lambda: callback(is_marked()))
    return RunToken(token, is_marked)


def wait_for_finalizers() -> None:
    """Wait until the callbacks of all released tokens have run."""
    if _finalizer_thread.is_idle():
        return
    done: SimpleQueue[bool] = SimpleQueue()  # safe under Ctrl-C, unlike a threading.Event
    run_token(done.put)  # Nothing holds this token, so its callback is queued now, behind all earlier ones.
    done.get()


def mark(token: tf.Tensor) -> tf.Operation:
    """Return an operation that marks a run token in place, without calling Python.

    Args:
        token: the direct output of a `tf.numpy_function`. The mark is written on that function's device, because
            another device would get a copy of the token. So would XLA, which must not compile the mark.
    """
    with tf.compat.v1.get_default_graph().colocate_with(token.op), tf.xla.experimental.jit_scope(compile_ops=False):
        token = tf.reshape(token, [1])
        return tf.raw_ops.InplaceUpdate(x=token, i=[0], v=tf.constant([_MARKED], tf.int64)).op
