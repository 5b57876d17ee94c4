"""The library's background threads: a timer thread, and a pool for jobs such as asynchronous gradient averaging.

They are daemon threads, started on first use. A forked child starts its own threads.
"""

from __future__ import annotations

import contextlib
import heapq
import itertools
import logging
import threading
from collections.abc import Callable
from queue import SimpleQueue
from typing import Any

from gradquorum.core.system.clock import monotonic
from gradquorum.core.system.forks import at_fork
from gradquorum.core.system.locks import Condition
from gradquorum.core.system.threads import Daemon

_MAX_THREADS = 32
_MAX_IDLE = 2
_MAX_CANCELLED = 64
"""Canceled timers are purged once there are more than this many, and they make up over half of all timers."""


class Timer:
    """A scheduled callback, which can be canceled."""

    __slots__ = ("call",)

    def __init__(self, call: Callable[[], Any]) -> None:
        self.call: Callable[[], Any] | None = call
        """The callback, or None once it is canceled. Guarded by the lock of `Background`."""


class Background:
    """A thread pool for jobs, plus a timer thread. All methods may be called from any thread."""

    def __init__(self) -> None:
        self.reset()

    def reset(self) -> None:
        """Reset to the initial state, with no threads."""
        self.jobs: SimpleQueue[Callable[[], Any]] = SimpleQueue()
        """The job queue. `put` is atomic, so it is safe to call under a lock, in a finalizer or in a signal handler."""
        self._lock = Condition()
        """The lock, notified when a timer is added. It is reentrant, because signal handlers may use this class."""
        self._num_threads = 0
        """The number of job threads. This field and all below are guarded by `_lock`."""
        self._num_idle = 0
        self._has_timer_thread = False
        """Whether the timer thread is running."""
        self._timers: list[tuple[float, int, Timer]] = []
        """The timers, as a heap ordered by due time."""
        self._num_cancelled = 0
        """The number of canceled timers that are still in the heap."""
        self._serial = itertools.count()

    def start(self) -> None:
        """Start the threads unless they are already running.

        Each new thread updates `_num_threads` or `_has_timer_thread` itself, so they stay correct if a start fails.
        """
        self._add_thread()
        if not self._has_timer_thread:
            Daemon(self._run_timers, "timers").start()

    def _add_thread(self) -> None:
        """Start a thread if none is idle, up to the limit, so that a blocked user callback delays no other job."""
        if self._num_idle == 0 and self._num_threads < _MAX_THREADS:
            Daemon(self._run_jobs, "merge").start()

    def call_at(self, moment: float, call: Callable[[], Any]) -> Timer:
        """Schedule a callback on the timer thread. `moment` is a time on the monotonic clock."""
        timer = Timer(call)
        with self._lock:
            heapq.heappush(self._timers, (moment, next(self._serial), timer))
            self._lock.notify_all()
        return timer

    def cancel(self, timer: Timer) -> None:
        """Cancel a timer. A callback that is about to run may still run."""
        with self._lock:
            if timer.call is None:
                return
            timer.call = None
            self._num_cancelled += 1
            if self._num_cancelled > _MAX_CANCELLED and 2 * self._num_cancelled > len(self._timers):
                self._timers = list(entry for entry in self._timers if entry[2].call is not None)
                heapq.heapify(self._timers)
                self._num_cancelled = 0

    def _run_jobs(self) -> None:
        with self._lock:
            self._num_threads += 1
        while True:
            with self._lock:
                if self._num_idle >= _MAX_IDLE:
                    self._num_threads -= 1
                    return
                self._num_idle += 1
            job: Callable[[], Any] | None = self.jobs.get()
            with self._lock:
                self._num_idle -= 1
            with contextlib.suppress(RuntimeError):  # If no thread can be started, the existing threads do the work.
                self._add_thread()
            _run(job)
            job = None  # Do not keep the job alive while waiting for the next one.

    def _run_timers(self) -> None:
        with self._lock:
            if self._has_timer_thread:
                return
            self._has_timer_thread = True
        while True:
            with self._lock:
                ahead = self._timers[0][0] - monotonic() if self._timers else threading.TIMEOUT_MAX
                if ahead > 0:
                    self._lock.wait(min(ahead, threading.TIMEOUT_MAX))
                    continue
                timer = heapq.heappop(self._timers)[2]
                call, timer.call = timer.call, None
                if call is None:
                    self._num_cancelled = max(0, self._num_cancelled - 1)
            _run(call)  # Timer callbacks are our own code and are short, so they can run in this thread.
            del call, timer


def _run(call: Callable[[], Any] | None) -> None:
    """Run a callback. Log any exception, so that the thread survives."""
    try:
        if call is not None:
            call()
    except BaseException:  # Callbacks report their expected errors themselves.
        with contextlib.suppress(Exception):
            logging.getLogger("gradquorum").exception("a background call failed")


background = Background()

at_fork(after_in_child=background.reset)  # A forked child does not inherit the parent's threads.
