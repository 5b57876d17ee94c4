"""Locks that Ctrl-C never leaves held. Use them instead of the locks in `threading`.

A signal handler, such as the one for Ctrl-C, can raise after any call of a C function, on entry to any Python function,
and where a loop jumps back. Each of these points can leave a lock held:

* Right after the lock is acquired, before the block that releases it has begun. This affects `acquire` and
  `threading.Condition` on every CPython, and ``with lock`` from 3.14 on (python/cpython#148874). CPython does not check
  for signals right after it advances an iterator, so we acquire a lock by advancing ``iter(lock.acquire, None)``.
* On entry to an `__exit__` that is written in Python. This module uses the lock's own C function as `__exit__`.
* At a conditional jump back to the start of a loop. In CPython 3.12 to 3.14, an exception there skips the `__exit__` of
  the enclosing ``with`` (python/cpython#130279). No lock class can fix that, so a test forbids such jumps in a lock's
  ``with`` block. They occur in ``while condition``, a loop whose body ends in an ``if``, a comprehension with an
  ``if``, and ``all(... for ...)`` or ``any(... for ...)``. Move such code into a function.
"""

from __future__ import annotations

import sys
import threading
from collections.abc import Callable, Iterator
from typing import TYPE_CHECKING, Any

AnyLock = Any
"""The type of a lock. Its actual class depends on the Python version."""


class _GuardedLock:
    """A lock wrapper. No signal handler can run between acquiring the lock and entering the ``with`` block."""

    __slots__ = ("__exit__", "__weakref__", "_acquisitions", "_lock", "release")

    def __init__(self, lock: AnyLock) -> None:
        self._lock = lock
        self._acquisitions = iter(lock.acquire, None)
        self.__exit__: Callable[..., None] = lock.__exit__
        self.release = lock.release  # Bypass `__getattr__`, a Python function that Ctrl-C could interrupt.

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
    """Wrap a `threading` lock, if necessary, so that it is as safe as the result of `new_lock` or `new_rlock`."""
    if sys.version_info >= (3, 14):
        return _GuardedLock(lock)
    return lock


def try_acquire(lock: AnyLock, seconds: float = 0.0) -> Iterator[bool]:
    """Return an iterator that tries once to acquire a lock.

    Write ``[acquired] = try_acquire(lock)``, directly followed by the ``try`` whose ``finally`` releases the lock.
    Unlike a call of `acquire`, unpacking gives Ctrl-C no chance to raise before the ``try``.
    """
    return map(lock.acquire, [True], [seconds])


class Condition(_GuardedLock):
    """A condition variable with a reentrant lock, like `threading.Condition`.

    Do not call `wait` inside nested ``with`` blocks of this lock. After Ctrl-C, `wait` might restore only one level of
    the nesting, so the outer blocks would run without the lock.
    """

    __slots__ = ("_condition",)

    def __init__(self) -> None:
        super().__init__(threading.RLock())
        self._condition = threading.Condition(self._lock)

    def wait(self, timeout: float | None = None) -> bool:
        """Wait until notified, and return False on timeout. The lock is held again even after an exception."""
        try:
            return self._condition.wait(timeout)
        except BaseException:
            if not self._lock._is_owned():
                self._lock.acquire()
            raise

    wait_for: Any = threading.Condition.wait_for

    def notify_all(self) -> None:
        """Wake all waiters.

        This class has no `notify`. If Ctrl-C interrupts `threading.Condition.notify`, the next `notify` may wake no
        thread.
        """
        self._condition.notify_all()
