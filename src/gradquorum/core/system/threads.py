"""Threads and events that are safe under Ctrl-C and during interpreter shutdown."""

from __future__ import annotations

import contextlib
import sys
import threading
from collections.abc import Callable
from queue import Empty, SimpleQueue
from typing import Any, TypeVar
from weakref import WeakValueDictionary

from gradquorum.core.system.locks import guard, new_rlock

T = TypeVar("T")


class Daemon(threading.Thread):
    """A daemon thread that runs a function."""

    def __init__(self, run: Callable[[], object], name: str) -> None:
        super().__init__(target=run, name=f"gradquorum-{name}", daemon=True)

    def start(self) -> None:
        """Start the thread.

        If a signal handler raises meanwhile, as with KeyboardInterrupt, that exception propagates. The thread may have
        started anyway.
        """
        # This lock guards `threading`'s list of threads. A forked child has a new one, so look it up each time.
        registry_lock = vars(threading).get("_active_limbo_lock") or new_rlock()
        handled, was_held = sys.exception(), registry_lock._is_owned()
        try:
            super().start()
        except RuntimeError as error:
            # `Thread.start` waits on an event. A signal handler can raise before that wait has reacquired the event's
            # lock. Releasing the lock then raises a RuntimeError, which masks the handler's exception.
            interrupt = error.__context__
            # If the caller is in an ``except`` block, the context may just be that block's exception, `handled`.
            if interrupt is None or interrupt is handled:
                raise
            raise interrupt from None
        finally:
            # On CPython 3.14, Ctrl-C can leave `registry_lock` held (see `locks.py`), so no thread can start or exit.
            if not was_held and registry_lock._is_owned():
                registry_lock.release()


def run_in_new_thread(function: Callable[[], T]) -> T:
    """Return ``function()``, called without this thread's local state. Unlike an executor, this works at exit too."""
    from concurrent.futures import Future  # Importing it is slow.

    future: Future[T] = Future()

    def run() -> None:
        try:
            future.set_result(function())
        except BaseException as error:
            future.set_exception(error)

    thread = Daemon(run, "check")
    thread.start()
    thread.join()
    return future.result()


class _LastThread(threading.Thread):
    """A thread that waits for the program's other threads."""


def after_other_threads(work: Callable[[], object]) -> None:
    """Run `work` after all other non-daemon threads have finished. Call this from a finalizer at process exit.

    The finalizer cannot just run `work` itself. A `multiprocessing` child may run its finalizers as soon as its target
    function returns, while its other threads are still running.
    """

    def wait_and_work() -> None:
        while threads := _program_threads():
            threads[0].join()
        work()

    # If the main thread has ended, the interpreter has already joined the other threads.
    if threading.main_thread().is_alive() and _program_threads():
        _LastThread(target=wait_and_work, name="gradquorum-exit").start()
    else:
        work()


def _program_threads() -> list[threading.Thread]:
    others = (thread for thread in threading.enumerate() if thread is not threading.main_thread())
    return [thread for thread in others if thread.is_alive() and not thread.daemon and type(thread) is not _LastThread]


class KeyLocks:
    """A reentrant lock for each key, `locks[key]`. A lock exists for as long as it is referenced.

    With separate locks, a slow operation for one key, such as connecting to a hung server, does not block other keys.
    """

    def __init__(self) -> None:
        self._lock = new_rlock()
        self._locks: WeakValueDictionary[str, Any] = WeakValueDictionary()

    def __getitem__(self, key: str) -> Any:
        with self._lock:
            # `guard` may wrap the lock to make it safe under Ctrl-C. A ``with`` block keeps the lock alive, but not the
            # wrapper. So store the unwrapped lock, or the weak dict could drop the entry while the lock is held.
            return guard(self._locks.setdefault(key, threading.RLock()))  # noqa: TID251


class SignalSafeEvent:
    """An event that, unlike `threading.Event`, is safe against a KeyboardInterrupt at any point of a wait."""

    def __init__(self) -> None:
        self.is_set = False
        """Whether the event is set."""
        self._queue: SimpleQueue[None] = SimpleQueue()

    def set(self) -> None:
        """Set the event permanently."""
        self.is_set = True
        self._queue.put(None)

    def wait(self, seconds: float) -> bool:
        """Wait until the event is set, and return False on timeout."""
        if not self.is_set:
            with contextlib.suppress(Empty):
                self._queue.get(timeout=seconds)
                self._queue.put(None)  # Pass the wakeup on to the next waiter.
        return self.is_set
