"""A seqlock that lets forked children read shared memory safely while their parent process writes it.

This seqlock also holds a *payload*: a few bytes that tell readers where to find the data that the lock protects.
"""

from __future__ import annotations

import mmap
import os
import time
from collections.abc import Callable
from typing import TypeVar

from gradquorum.core.errors import UnavailableError

R = TypeVar("R")

_VERSION, _LENGTH = range(2)
"""The indices of the page's two int64 fields: the version, which is odd during a write, and the payload's length."""
_PAYLOAD_OFFSET = 16
_POLL_SECONDS = 0.0002


class Board:
    """A seqlock with a small payload, shared with forked children.

    One thread at a time writes, inside a ``with`` block, and never waits. A child retries any read that overlapped a
    write. `fence` is a function that issues a memory fence.
    """

    def __init__(self, fence: Callable[[], None]) -> None:
        self._fence = fence
        self._page = mmap.mmap(-1, mmap.PAGESIZE)
        self._words = memoryview(self._page).cast("q")
        self._writer = os.getpid()

    def __enter__(self) -> None:
        self._words[_VERSION] |= 1
        self._fence()

    def __exit__(self, *_: object) -> None:
        # Every exit makes the version even, so the next `with` repairs a version that Ctrl-C left odd.
        # The drawback is that blocks do not nest: leaving an inner `with` also ends the outer one.
        self._fence()
        self._words[_VERSION] = (self._words[_VERSION] | 1) + 1

    def post(self, payload: bytes) -> None:
        """Replace the payload. Call this inside a ``with`` block."""
        self._page[_PAYLOAD_OFFSET : _PAYLOAD_OFFSET + len(payload)] = payload
        self._words[_LENGTH] = len(payload)

    def read(self, read: Callable[[bytes], R]) -> R:
        """Call `read` with the payload, retry until no write overlaps the call, and return its result.

        Raises:
            UnavailableError: the writer has died during a write.
        """
        while True:
            version = self._version()
            payload = self._page[_PAYLOAD_OFFSET : _PAYLOAD_OFFSET + self._words[_LENGTH]]
            if version % 2 or version != self._version():
                self._wait()
                continue
            try:
                result = read(payload)
            except UnavailableError:  # A concurrent write may have freed the memory that the payload refers to.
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
            raise UnavailableError(
                f"process {self._writer} has died while writing the data that this forked child reads"
            )
        time.sleep(_POLL_SECONDS)
