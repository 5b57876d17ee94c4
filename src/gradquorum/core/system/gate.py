"""An event for threads that a signal may interrupt."""

from __future__ import annotations

import contextlib
from queue import Empty, SimpleQueue

__all__ = ["Gate"]


class Gate:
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
