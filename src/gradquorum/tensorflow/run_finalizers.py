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


class Lifeline(NamedTuple):
    """What `lifeline` returns."""

    line: NDArray[np.int64]
    """An array `[1]` for one operation to return and another to take."""
    is_marked: Callable[[], bool]
    """Tells in any thread whether it is marked. It does not hold the array."""


class _Line(weakref.ref[Any]):
    """Knows what to do when the array of a lifeline is gone."""

    __slots__ = ("cut",)
    cut: Callable[[], object]


class _Cutter:
    """Cuts lifelines in a thread of its own, one after the other, in the order in which TensorFlow let go of them.

    It lets go in any thread, in the main one at the end of a session's `run`. If Ctrl-C was pressed meanwhile, the
    first line of Python there would raise the KeyboardInterrupt, where nobody can catch it. So all that happens there
    is one call of a C function.
    """

    def __init__(self) -> None:
        self.reset()

    def reset(self) -> None:
        """Begin afresh, with no thread and no lines."""
        self._gone: SimpleQueue[_Line] = SimpleQueue()
        self._lines: dict[int, _Line] = {}
        """All that are not cut, by their id: a weak reference that is gone itself tells nothing."""
        self._lock = threading.Lock()
        self._is_running = False
        """Guarded by _lock. Set by the thread: a start that fails or is interrupted leaves nothing behind."""

    def watch(self, array: NDArray[Any], cut: Callable[[], object]) -> None:
        """Call `cut` when an array is gone."""
        if not self._is_running:
            Daemon(self._run, "lifelines").start()
        line = _Line(array, self._gone.put)
        line.cut = cut
        self._lines[id(line)] = line

    def _run(self) -> None:
        with self._lock:
            if self._is_running:
                return
            self._is_running = True
        while True:
            line = self._gone.get()
            try:
                line.cut()
            except Exception:
                logging.getLogger("gradquorum").exception("the end of an operation of TensorFlow could not be noted")
            del self._lines[id(line)], line  # keep nothing alive while waiting


_cutter = _Cutter()
os.register_at_fork(after_in_child=_cutter.reset)  # the parent's thread is not here, nor are its runs


def lifeline(cut: Callable[[bool], object]) -> Lifeline:
    """Make an array that tells how far a run of operations has come.

    When TensorFlow has let go of the array, `cut` is called, with whether it was marked, in a thread of ours.
    A run that ends before the second operation lets go of it, too. Then TensorFlow does so at once where the array was
    handed over by DLPack, else when the session's `run` returns or when TensorFlow is called next.
    """
    memory = np.zeros(_ALIGNMENT + 8, np.uint8)
    start = -memory.ctypes.data % _ALIGNMENT
    line, state = (memory[start : start + 8].view(np.int64) for _ in range(2))
    line[0] = _UNMARKED

    def is_marked() -> bool:
        return bool(state[0] == _MARKED)

    _cutter.watch(line, lambda: cut(is_marked()))
    return Lifeline(line, is_marked)


def catch_up() -> None:
    """Wait until all lifelines are cut of which TensorFlow has let go."""
    done: SimpleQueue[bool] = SimpleQueue()  # which Ctrl-C leaves as it is, unlike a threading.Event
    lifeline(done.put)  # nobody holds it, and those before it come first
    done.get()


def mark(line: Any) -> Any:
    """Return an operation that marks a lifeline, in its memory and without Python.

    Args:
        line: as it came from a `tf.numpy_function`, whose device has the memory.
    """
    with tf.compat.v1.get_default_graph().colocate_with(line.op):
        line = tf.reshape(line, [1])
        return tf.raw_ops.InplaceUpdate(x=line, i=[0], v=tf.constant([_MARKED], tf.int64)).op
