"""How Python learns that a run of TensorFlow has ended, of which TensorFlow itself says nothing to Python functions."""

from __future__ import annotations

import logging
import os
import threading
import weakref
from collections.abc import Callable
from queue import SimpleQueue
from typing import Any, NamedTuple

import numpy as np
import tensorflow as tf
from numpy.typing import NDArray

from gradquorum.core.system.threads import Daemon

_ALIGNMENT = 64
"""Of memory that TensorFlow takes over; all else it copies."""
_UNMARKED, _MARKED = 1, 2


class RunToken(NamedTuple):
    """What `run_token` returns."""

    array: NDArray[np.int64]
    """An array `[1]` for one operation to return and another to take."""
    is_marked: Callable[[], bool]
    """Tells in any thread whether it is marked. It does not hold the array."""


class _Finalizer(weakref.ref[Any]):
    """Knows what to do when the array of a lifeline is gone."""

    __slots__ = ("callback",)
    callback: Callable[[], object]


class _FinalizerThread:
    """Cuts lifelines in a thread of its own, one after the other, in the order in which TensorFlow let go of them.

    It lets go in any thread, in the main one at the end of a session's `run`. If Ctrl-C was pressed meanwhile, the
    first line of Python there would raise the KeyboardInterrupt, where nobody can catch it. So all that happens there
    is one call of a C function.
    """

    def __init__(self) -> None:
        self.reset()

    def reset(self) -> None:
        """Begin afresh, with no thread and no lines."""
        self._gone: SimpleQueue[_Finalizer] = SimpleQueue()
        self._finalizers: dict[int, _Finalizer] = {}
        """All that are not cut, by their id: a weak reference that is gone itself tells nothing."""
        self._lock = threading.Lock()
        self._is_running = False
        """Guarded by _lock. Set by the thread: a start that fails or is interrupted leaves nothing behind."""

    def watch(self, array: NDArray[Any], callback: Callable[[], object]) -> None:
        """Call `callback` when an array is gone."""
        if not self._is_running:
            Daemon(self._run, "run finalizers").start()
        finalizer = _Finalizer(array, self._gone.put)
        finalizer.callback = callback
        self._finalizers[id(finalizer)] = finalizer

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
                logging.getLogger("gradquorum").exception("the end of an operation of TensorFlow could not be noted")
            del self._finalizers[id(finalizer)], finalizer  # keep nothing alive while waiting


_finalizer_thread = _FinalizerThread()
os.register_at_fork(after_in_child=_finalizer_thread.reset)  # the parent's thread is not here, nor are its runs


def run_token(callback: Callable[[bool], object]) -> RunToken:
    """Make an array that tells how far a run of operations has come.

    When TensorFlow has let go of the array, `callback` is called, with whether it was marked, in a thread of ours.
    A run that ends before the second operation lets go of it, too. Then TensorFlow does so at once where the array was
    handed over by DLPack, else when the session's `run` returns or when TensorFlow is called next.
    """
    memory = np.zeros(_ALIGNMENT + 8, np.uint8)
    start = -memory.ctypes.data % _ALIGNMENT
    token, state = (memory[start : start + 8].view(np.int64) for _ in range(2))
    token[0] = _UNMARKED

    def is_marked() -> bool:
        return bool(state[0] == _MARKED)

    _finalizer_thread.watch(token, lambda: callback(is_marked()))
    return RunToken(token, is_marked)


def wait_for_finalizers() -> None:
    """Wait until all lifelines are cut of which TensorFlow has let go."""
    done: SimpleQueue[bool] = SimpleQueue()  # which Ctrl-C leaves as it is, unlike a threading.Event
    run_token(done.put)  # nobody holds it, and those before it come first
    done.get()


def mark(token: Any) -> Any:
    """Return an operation that marks a lifeline, in its memory and without Python.

    Args:
        token: as it came from a `tf.numpy_function`, whose device has the memory.
    """
    with tf.compat.v1.get_default_graph().colocate_with(token.op):
        token = tf.reshape(token, [1])
        return tf.raw_ops.InplaceUpdate(x=token, i=[0], v=tf.constant([_MARKED], tf.int64)).op
