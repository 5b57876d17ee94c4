"""Locks that Ctrl-C never leaves held. Use these, not those of `threading`.

A signal handler can raise after any call of a C function, on entry to any Python function, and where a loop jumps
back. Three of these moments would leak a lock:

* Right after the lock is acquired, before the block that releases it has begun. That is so for `acquire` and for
  `threading.Condition` on every CPython, and for ``with lock`` from 3.14 on (python/cpython#148874). CPython handles no
  signal after it has advanced an iterator, so here an iterator acquires the lock.
* On entry to an `__exit__` that is written in Python. Here it is the lock's own C function.
* At a conditional jump back to the start of a loop, which CPython 3.12 to 3.14 leave outside the enclosing ``with``
  (python/cpython#130279). No lock can help that, so in the ``with`` block of a lock there is no ``while condition``, no
  loop that ends in an ``if``, no comprehension with an ``if``, and no `all` or `any` of a generator expression. Put
  such a loop into a function or a generator expression. A test checks this.
"""

from __future__ import annotations

import sys
import threading
from collections.abc import Callable, Iterator
from typing import TYPE_CHECKING, Any

AnyLock = Any
"""The type of a lock: which class it has depends on the version of Python."""


class _GuardedLock:
    """A wrapper whose ``with`` block begins in the same instant in which it acquires the lock."""

    __slots__ = ("__exit__", "__weakref__", "_acquisitions", "_lock", "release")

    def __init__(self, lock: AnyLock) -> None:
        self._lock = lock
        self._acquisitions = iter(lock.acquire, None)
        self.__exit__: Callable[..., None] = lock.__exit__
        self.release = lock.release  # not through `__getattr__`, on entry to which a signal can come

    def __enter__(self) -> None:
        for _ in self._acquisitions:
            return

    def __getattr__(self, name: str) -> Any:
        return getattr(self._lock, name)


if TYPE_CHECKING or sys.version_info >= (3, 14):

    def new_lock() -> AnyLock:
        """Return a lock like `threading.Lock`."""
        return _GuardedLock(threading.Lock())

    def new_rlock() -> AnyLock:
        """Return a reentrant lock like `threading.RLock`."""
        return _GuardedLock(threading.RLock())

else:
    new_lock, new_rlock = threading.Lock, threading.RLock


def guard(lock: AnyLock) -> AnyLock:
    """Return a lock of `threading` in the form that `new_lock` and `new_rlock` give."""
    if sys.version_info >= (3, 14):
        return _GuardedLock(lock)
    return lock


def try_acquire(lock: AnyLock, seconds: float = 0.0) -> Iterator[bool]:
    """Return an iterator that tries once to acquire a lock.

    Write ``[acquired] = try_acquire(lock)``, and call nothing before the ``try`` whose ``finally`` releases the lock.
    """
    return map(lock.acquire, [True], [seconds])


class Condition(_GuardedLock):
    """A condition variable with a reentrant lock, like `threading.Condition`. Do not wait in a nested ``with``."""

    __slots__ = ("_condition",)

    def __init__(self) -> None:
        super().__init__(threading.RLock())
        self._condition = threading.Condition(self._lock)

    def wait(self, timeout: float | None = None) -> bool:
        """Wait until notified; False if the time passes first. However it ends, the caller holds the lock again."""
        try:
            return self._condition.wait(timeout)
        except BaseException:
            if not self._lock._is_owned():
                self._lock.acquire()
            raise

    wait_for: Any = threading.Condition.wait_for

    def notify_all(self) -> None:
        """Wake all waiters. There is no `notify`: after an interrupted one, the next may wake nobody."""
        self._condition.notify_all()
