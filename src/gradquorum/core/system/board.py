"""A page on which a process tells its forked children when it is writing some shared memory, and where that lies."""

from __future__ import annotations

import mmap
import os
import time
from collections.abc import Callable
from typing import TypeVar

from gradquorum.core.errors import UnavailableError

R = TypeVar("R")

_VERSION, _LENGTH = range(2)
"""The page's words. The version is odd during a write. The length is that of the note, which follows the words."""
_NOTE = 16
_POLL_SECONDS = 0.0002


class Board:
    """One thread at a time writes, in a `with` block, and never waits. Children repeat a read that met a write."""

    def __init__(self, fence: Callable[[], None]) -> None:
        self._fence = fence
        self._page = mmap.mmap(-1, mmap.PAGESIZE)
        self._words = memoryview(self._page).cast("q")
        self._writer = os.getpid()

    def __enter__(self) -> None:
        self._words[_VERSION] |= 1
        self._fence()

    def __exit__(self, *_: object) -> None:
        # Blocks are not counted, so the next one mends what Ctrl-C has cut off. An inner block ends the outer one too.
        self._fence()
        self._words[_VERSION] = (self._words[_VERSION] | 1) + 1

    def post(self, note: bytes) -> None:
        """Replace the note, inside a block."""
        self._page[_NOTE : _NOTE + len(note)] = note
        self._words[_LENGTH] = len(note)

    def read(self, read: Callable[[bytes], R]) -> R:
        """Return what a function reads, given the note, while nothing is written.

        Raises:
            UnavailableError: the writer has died during a write.
        """
        while True:
            version = self._version()
            note = self._page[_NOTE : _NOTE + self._words[_LENGTH]]
            if version % 2 or version != self._version():
                self._wait()
                continue
            try:
                result = read(note)
            except UnavailableError:  # A write may have freed what the note names.
                if version == self._version():
                    raise
            else:
                if version == self._version():
                    return result

    def _version(self) -> int:
        self._fence()
        version = self._words[_VERSION]
        self._fence()
        return version

    def _wait(self) -> None:
        if not os.path.exists(f"/proc/{self._writer}/exe"):
            raise UnavailableError(f"process {self._writer} has died while it wrote what this forked child reads")
        time.sleep(_POLL_SECONDS)
