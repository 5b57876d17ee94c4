"""Threads and events that stay sound under Ctrl-C and at the exit of the interpreter."""

from __future__ import annotations

import contextlib
import sys
import threading
from collections.abc import Callable
from queue import Empty, SimpleQueue
from typing import Any
from weakref import WeakValueDictionary

from gradquorum.core.system.locks import guard, new_rlock


class Daemon(threading.Thread):
    """A thread that runs a function and keeps no program from ending."""

    def __init__(self, run: Callable[[], object], name: str) -> None:
        super().__init__(target=run, name=f"gradquorum-{name}", daemon=True)

    def start(self) -> None:
        """Start it.

        What a signal's handler raises meanwhile, such as KeyboardInterrupt, comes out; the thread may run nevertheless.
        """
        registry_lock = vars(threading).get("_active_limbo_lock") or new_rlock()  # a forked child has a new one
        handled, was_held = sys.exception(), registry_lock._is_owned()
        try:
            super().start()
        except RuntimeError as error:
            # The base class waits for the thread to run. Interrupted while that takes a lock back, it fails to release
            # it, and this error takes the place of the handler's.
            interrupt = error.__context__
            if interrupt is None or interrupt is handled:
                raise
            raise interrupt from None
        finally:
            # CPython 3.14 can leak it (see `locks`), and then no thread could begin or end.
            if not was_held and registry_lock._is_owned():
                registry_lock.release()


class _LastThread(threading.Thread):
    """A thread that waits for those of the program."""


def after_other_threads(work: Callable[[], object]) -> None:
    """Do the last work of a process that ends, once the threads that keep it alive have ended, too.

    A child of `multiprocessing` may run its finalizers as soon as its target returns, and wait for threads only then.
    """

    def wait_and_work() -> None:
        while threads := _program_threads():
            threads[0].join()
        work()

    if threading.main_thread().is_alive() and _program_threads():  # else the interpreter has waited for them
        _LastThread(target=wait_and_work, name="gradquorum-exit").start()
    else:
        work()


def _program_threads() -> list[threading.Thread]:
    others = (thread for thread in threading.enumerate() if thread is not threading.main_thread())
    return [thread for thread in others if thread.is_alive() and not thread.daemon and type(thread) is not _LastThread]


class KeyLocks:
    """A reentrant lock for each key, `locks[key]`, which exists as long as somebody has it.

    So that what takes long for one key, such as a connection to a server that hangs, holds up nobody with another.
    """

    def __init__(self) -> None:
        self._lock = new_rlock()
        self._locks: WeakValueDictionary[str, Any] = WeakValueDictionary()

    def __getitem__(self, key: str) -> Any:
        with self._lock:
            # The dict has the bare lock, because a ``with`` block keeps only that alive, and not its guard.
            return guard(self._locks.setdefault(key, threading.RLock()))  # noqa: TID251


class SignalSafeEvent:
    """An event. A KeyboardInterrupt at any moment of a wait does it no harm, as it would a `threading.Event`."""

    def __init__(self) -> None:
        self.is_open = False
        self._queue: SimpleQueue[None] = SimpleQueue()

    def set(self) -> None:
        """Open it, for good."""
        self.is_open = True
        self._queue.put(None)

    def wait(self, seconds: float) -> bool:
        """Wait until it is open; False if the seconds pass first."""
        if not self.is_open:
            with contextlib.suppress(Empty):
                self._queue.get(timeout=seconds)
                self._queue.put(None)  # for whoever waits besides
        return self.is_open
