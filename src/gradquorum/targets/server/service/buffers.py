"""The server's pool of buffers for one connection.

The client sends a gradient by writing it to a buffer. If the buffer is *small* (below `MIN_ZERO_COPY_BYTES`), the
server copies the gradient out. A large buffer can instead be *zero-copy*: an accumulator uses the gradient in place.
"""

from __future__ import annotations

import mmap
import weakref
from collections import deque
from collections.abc import Iterable
from typing import Any

import numpy as np
from numpy.typing import NDArray

from gradquorum.core.system.locks import new_rlock
from gradquorum.targets.server.protocol.layout import MIN_ZERO_COPY_BYTES
from gradquorum.targets.server.protocol.memory import as_bytes

_INITIAL_ZERO_COPY_BUFFERS, _MAX_ZERO_COPY_BUFFERS = 4, 8
"""The initial and the largest limit on a connection's zero-copy buffers. See `admit_zero_copy`."""
_COPIES_PER_BUFFER = 16
"""Allocating a buffer takes about as long as copying its gradient this many times."""


class _Reader(weakref.ref[Any]):
    """A buffer's *reader*: a weak reference to the array through which the buffer is read."""

    __slots__ = ("number", "zero_copy_bytes")
    number: int
    zero_copy_bytes: int
    """How many bytes of the buffer an accumulator uses in place."""


class BufferPool:
    """The buffers of one connection.

    One thread serves the connection. Other threads may only use `zero_copy_bytes`, `is_awaited`, `reclaim` and
    `recall`.

    Guarded by ``_lock``: everything except ``_dead``, ``_copied`` and ``_num_copied``. Only the connection's thread
    changes ``_copied`` and ``_num_copied``.
    """

    def __init__(self) -> None:
        self._lock = new_rlock()
        self._reclaimed: list[int] = []
        """Reclaimed buffers that have not been reported to the client yet."""
        self._buffers: dict[int, mmap.mmap] = {}
        self._next = 0
        self._awaited: set[int] = set()
        """Buffers that the client has requested and is still writing to."""
        self._readers: dict[int, _Reader] = {}
        """The readers of the large buffers in use. A buffer is unused once its array is garbage-collected."""
        self._dead: deque[Any] = deque()
        """Readers whose arrays were garbage-collected. Any thread can add one, because `append` is atomic."""
        self._copied: tuple[int, ...] = ()
        """The small buffer from which a gradient is being copied. It is reusable once the request is answered."""
        self._num_copied = 0
        """The number of gradients that were copied because too many buffers were in use."""

    def add(self, mapping: mmap.mmap) -> int:
        """Add a buffer that the client is about to write to, and return its number."""
        with self._lock:
            number, self._next = self._next, self._next + 1
            self._buffers[number] = mapping
            self._awaited.add(number)
            return number

    def drop(self, numbers: Iterable[int]) -> None:
        """Remove buffers that the client no longer needs, unless they are in use."""
        with self._lock:
            for number in numbers:
                if number not in self._readers:
                    self._buffers.pop(number, None)
                    self._awaited.discard(number)

    def kept_bytes(self, number: int) -> int:
        """Return how many bytes must be free under the server's memory limit before this buffer is read.

        A small buffer that the client reuses needs its own size, because its gradient will be copied. A large buffer
        needs 0, because it is normally used in place. A new buffer also needs 0, because the limit was checked when the
        buffer was allocated.
        """
        with self._lock:
            num_bytes = 0 if number in self._awaited or number not in self._buffers else len(self._buffers[number])
        return num_bytes if num_bytes < MIN_ZERO_COPY_BYTES else 0

    def read(self, number: int) -> NDArray[np.uint8] | None:
        """Return a buffer's memory, or None if the buffer has been reclaimed.

        A large buffer stays in use while the returned array or a view of it lives. For a small buffer, the caller must
        copy the gradient before replying, because the next call of `freed` reports the buffer as reusable.

        Raises:
            ValueError: this connection has no such buffer, or the buffer is still in use.
        """
        with self._lock:
            mapping = self._find_buffer(number)
            if mapping is None:
                return None
            memory = as_bytes(mapping)
            if len(mapping) < MIN_ZERO_COPY_BYTES:
                self._copied = (number,)
            else:
                reader = _Reader(memory, self._dead.append)
                reader.number, reader.zero_copy_bytes = number, 0
                self._readers[number] = reader
            self._awaited.discard(number)
            return memory

    def _find_buffer(self, number: int) -> mmap.mmap | None:
        """Return a buffer that the client names, or None if it was reclaimed and the client does not know yet."""
        mapping = self._buffers.get(number)
        if mapping is None and number in self._reclaimed:
            return None
        if mapping is None or number in self._readers:
            raise ValueError("the buffer does not exist or is in use")
        return mapping

    def admit_zero_copy(self) -> bool:
        """Return whether the buffer that was just read may be used in place.

        While a buffer is used in place, the client needs another one for its next gradient. So the number of zero-copy
        buffers is limited, and gradients beyond the limit are copied. The limit grows by one whenever those copies have
        cost as much as allocating a buffer. This avoids allocating buffers for a client that rarely exceeds the limit.
        """
        admits = self.num_in_use <= min(
            _INITIAL_ZERO_COPY_BUFFERS + self._num_copied // _COPIES_PER_BUFFER, _MAX_ZERO_COPY_BUFFERS
        )
        self._num_copied += not admits
        return admits

    def mark_zero_copy(self, number: int, num_bytes: int) -> None:
        """Record that an accumulator uses `num_bytes` of a buffer in place, while the array from `read` lives."""
        with self._lock:
            if number in self._readers:
                self._readers[number].zero_copy_bytes = num_bytes

    def take_back(self, number: int) -> NDArray[np.uint8] | None:
        """Remove a buffer from the pool and return a private copy of it. Return None if it was reclaimed.

        Raises:
            ValueError: as for `read`.
            MemoryError: the copy cannot be allocated.
        """
        with self._lock:
            mapping = self._find_buffer(number)
            if mapping is None:
                return None
            del self._buffers[number]
            self._awaited.discard(number)
        return as_bytes(mapping).copy()

    def restore_notices(self, freed: tuple[int, ...], reclaimed: tuple[int, ...]) -> None:
        """Put back the results of `freed` and `reclaimed` after a failure, so that the next reply reports them."""
        with self._lock:
            self._copied += freed
            self._reclaimed += reclaimed

    def end(self) -> None:
        """Drop the buffers after the connection has closed. A buffer stays alive while an accumulator uses it."""
        with self._lock:
            self._buffers.clear()
            self._awaited.clear()

    def freed(self) -> tuple[int, ...]:
        """Return the buffers that the client may write to again. Each buffer is reported once."""
        numbers, self._copied = self._copied, ()
        return numbers + self._pop_unused() if self._dead else numbers

    def _pop_unused(self) -> tuple[int, ...]:
        """Return the buffers whose arrays have been garbage-collected. Each buffer is reported once."""
        numbers = []
        with self._lock:
            while self._dead:
                number = self._dead.popleft().number
                del self._readers[number]
                numbers.append(number)
        return tuple(numbers)

    def reclaim(self) -> None:
        """Release the memory of buffers that are no longer read and have not yet been reported as reusable."""
        with self._lock:
            self._free(self._pop_unused())

    def recall(self) -> None:
        """Release the memory of the freed buffers, which the client keeps for future gradients.

        The client may have started to reuse such a buffer without the server's knowledge. Its request then gets the
        reply `Reclaimed`, and it retries with another buffer.
        """
        with self._lock:
            self._free(self._buffers.keys() - self._readers.keys() - self._awaited - {*self._copied})

    def _free(self, numbers: Iterable[int]) -> None:
        for number in numbers:
            mapping = self._buffers.pop(number, None)
            if mapping is not None:  # The connection may have just ended.
                mapping.madvise(mmap.MADV_REMOVE)  # The client still maps the buffer, so release the pages explicitly.
                self._reclaimed.append(number)

    def reclaimed(self) -> tuple[int, ...]:
        """Return the buffers whose memory has been released. Each buffer is reported once."""
        if not self._reclaimed:
            return ()
        with self._lock:
            numbers, self._reclaimed = tuple(self._reclaimed), []
        return numbers

    @property
    def is_awaited(self) -> bool:
        """Whether the client is writing to a buffer that it has requested."""
        return bool(self._awaited)

    @property
    def num_in_use(self) -> int:
        """The number of buffers that are being read."""
        return len(self._readers) - len(self._dead)

    @property
    def zero_copy_bytes(self) -> int:
        """The total number of bytes in the buffers that accumulators use in place."""
        with self._lock:
            return sum(reader.zero_copy_bytes for reader in self._readers.values() if reader() is not None)
