"""Deferring signal handlers during work that must not be left half done."""

from __future__ import annotations

import _signal  # type: ignore[import-not-found]
import os
import signal
import threading
from collections.abc import Callable
from contextlib import ExitStack
from typing import Any, Self

_NAMES = ("SIGINT", "SIGTERM", "SIGHUP", "SIGALRM", "SIGUSR1", "SIGUSR2")
"""The signals that programs handle by raising an exception or by saving a checkpoint."""
_SIGNALS = [int(getattr(signal, name)) for name in _NAMES if hasattr(signal, name)]


class HeldSignals:
    """A context manager that defers signal handlers. Deferring starts only when `hold` is called.

    The deferred handlers run when the ``with`` block ends, and may raise. Python runs handlers only in the main thread,
    so this class is a no-op in any other thread.
    """

    def __init__(self) -> None:
        self._exit = ExitStack()
        self._pending: dict[int, tuple[Callable[..., Any], Any]] = {}
        self._has_ended = False
        self._process = 0

    def hold(self) -> None:
        """Start deferring signal handlers."""
        if threading.current_thread() is not threading.main_thread():
            return
        self._process = os.getpid()
        self._exit.callback(self._deliver)
        for number in _SIGNALS:
            # The wrappers in `signal` try to convert each handler to an enum, which takes ten times as long.
            handler = _signal.getsignal(number)
            if callable(handler):
                # Arrange to restore the handler before replacing it, because a signal may raise between these lines.
                self._exit.callback(_signal.signal, number, handler)
                _signal.signal(number, lambda number, frame, handler=handler: self._defer(number, handler, frame))

    def _defer(self, number: int, handler: Callable[..., Any], frame: Any) -> None:
        # This handler was not restored if another signal has interrupted `__exit__`, or another thread has forked.
        if self._has_ended or self._process != os.getpid():
            handler(number, frame)
        else:
            self._pending[number] = handler, frame

    def _deliver(self) -> None:
        with ExitStack() as calls:  # Every handler runs, even if an earlier handler raises.
            while self._pending:
                number, (handler, frame) = self._pending.popitem()
                calls.callback(handler, number, frame)

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *exception: object) -> None:
        try:
            self._exit.close()
        finally:
            self._has_ended = True
