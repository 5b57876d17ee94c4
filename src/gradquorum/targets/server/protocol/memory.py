"""Allocates shared memory, and counts the bytes in use.

Only the server allocates. It sends file descriptors of shared memory to its clients, and never accepts one from a
client.
"""

from __future__ import annotations

import contextlib
import mmap
import os
import weakref
from queue import Empty, SimpleQueue
from typing import Any

import numpy as np
from numpy.typing import NDArray

from gradquorum.core.errors import ResourceExhaustedError
from gradquorum.core.system.limits import keep_descriptors_available
from gradquorum.core.system.locks import new_lock
from gradquorum.core.system.memfd import make_sealed, map_shared
from gradquorum.core.system.memory import LARGE_BYTES, available_bytes


def make_memory(num_bytes: int) -> int:
    """Allocate shared memory with all pages reserved, and return its file descriptor.

    Raises:
        ResourceExhaustedError: memory or file descriptors have run out.
    """
    if num_bytes >= LARGE_BYTES and num_bytes > (available := available_bytes()):
        raise ResourceExhaustedError(
            f"not enough shared memory: {num_bytes} bytes are needed and {available} available; nothing has changed",
            needed_bytes=num_bytes,
        )
    return make_sealed("gradquorum", num_bytes, reserve=True)


def as_bytes(memory: Any) -> NDArray[np.uint8]:
    """Return a byte array that views `memory` and keeps it alive."""
    return np.frombuffer(memory, np.uint8)


class SharedMemory:
    """The allocator of a server's shared memory. It tracks the bytes in use.

    Guarded by ``_lock``: ``_alive`` and ``_num_bytes``.
    """

    def __init__(self) -> None:
        self._lock = new_lock()
        self._num_bytes = 0
        self._alive: dict[weakref.ref[Any], int] = {}
        """The size of each live mapping."""
        self._dead: SimpleQueue[weakref.ref[Any]] = SimpleQueue()
        """Mappings that were garbage-collected. A weakref callback adds them without a lock, since `put` is atomic."""

    def _subtract_dead(self) -> None:
        """Subtract the sizes of garbage-collected mappings from the bytes in use."""
        with contextlib.suppress(Empty):
            while True:
                self._num_bytes -= self._alive.pop(self._dead.get_nowait(), 0)

    @property
    def num_bytes(self) -> int:
        """The bytes that are mapped now."""
        with self._lock:
            self._subtract_dead()
            return self._num_bytes

    def make(self, num_bytes: int) -> tuple[mmap.mmap, int]:
        """Allocate shared memory. Return its mapping, and a descriptor that the caller must close.

        Raises:
            ResourceExhaustedError: memory or file descriptors have run out.
        """
        descriptor = make_memory(num_bytes)
        try:
            keep_descriptors_available(descriptor)
            mapping = map_shared(descriptor, num_bytes)
            with self._lock:
                self._subtract_dead()
                self._alive[weakref.ref(mapping, self._dead.put)] = num_bytes
                self._num_bytes += num_bytes
            return mapping, descriptor
        except BaseException:
            os.close(descriptor)
            raise
