"""Holding back the handlers of signals during work that must not be left half done."""

from __future__ import annotations

import signal
import threading
from collections.abc import Callable
from contextlib import ExitStack
from typing import Any, Self

_NAMES = ("SIGINT", "SIGTERM", "SIGHUP", "SIGALRM", "SIGUSR1", "SIGUSR2")
"""The signals that programs handle by raising or by saving a checkpoint."""
_SIGNALS = [getattr(signal, name) for name in _NAMES if hasattr(signal, name)]


class HeldSignals:
    """From `hold` to the end of the ``with`` block, signals are noted; then their handlers run, and may raise.

    Python runs handlers in the main thread only, so in any other there is nothing to do.
    """

    def __init__(self) -> None:
        self._exit = ExitStack()
        self._noted: dict[int, tuple[Callable[..., Any], Any]] = {}
        self._has_ended = False

    def hold(self) -> None:
        """Begin to hold them back."""
        if threading.current_thread() is not threading.main_thread():
            return
        self._exit.callback(self._deliver)
        for number in _SIGNALS:
            handler = signal.getsignal(number)
            if callable(handler):
                self._exit.callback(signal.signal, number, handler)  # first: it may interrupt us between the two
                signal.signal(number, lambda number, frame, handler=handler: self._note(number, handler, frame))  # type: ignore[misc]

    def _note(self, number: int, handler: Callable[..., Any], frame: Any) -> None:
        if self._has_ended:  # Another signal has cut the block's end short, so this handler was not put back.
            handler(number, frame)
        else:
            self._noted[number] = handler, frame

    def _deliver(self) -> None:
        with ExitStack() as calls:  # each runs, also if one before it has raised
            while self._noted:
                number, (handler, frame) = self._noted.popitem()
                calls.callback(handler, number, frame)

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *exception: object) -> None:
        try:
            self._exit.close()
        finally:
            self._has_ended = True
