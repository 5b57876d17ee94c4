"""Pool of the shared-memory blocks that one connection writes gradients to."""

from __future__ import annotations

import mmap
import weakref
from collections import deque
from collections.abc import Iterable
from typing import Any

import numpy as np
from numpy.typing import NDArray

from gradquorum.core.system.locks import new_rlock
from gradquorum.targets.process.protocol.layout import LEND_FROM_BYTES
from gradquorum.targets.process.protocol.memory import as_bytes

_FIRST_LOANS, _MOST_LOANS = 4, 8
"""So many blocks of one connection may be lent to rounds, at first and at most; further gradients are copied."""
_COPIES_PER_BLOCK = 16
"""About as many copies of a gradient take as long as making a block for it."""


class _Reader(weakref.ref[Any]):
    """Weak reference to the array through which a block is read."""

    __slots__ = ("lent_bytes", "number")
    number: int
    lent_bytes: int
    """Bytes that a round holds in the block instead of copying them."""


class BufferPool:
    """The blocks of one connection. Other threads may only use `lent_bytes`, `is_awaited`, `reclaim` and `recall`.

    Guarded by ``_lock``: all but ``_dead``, and ``_copied`` and ``_num_refused``, which only the thread of the
    connection changes.
    """

    def __init__(self) -> None:
        self._lock = new_rlock()
        self._reclaimed: list[int] = []
        """Freed blocks that the client has not been told of yet."""
        self._blocks: dict[int, mmap.mmap] = {}
        self._next = 0
        self._awaited: set[int] = set()
        """Blocks that the client has asked for and not offered yet: it writes to them now."""
        self._readers: dict[int, _Reader] = {}
        """Readers of the large blocks in use. A block is unused once its array is garbage-collected."""
        self._dead: deque[Any] = deque()
        """Readers whose arrays were garbage-collected, in any thread. `append` is one C call."""
        self._copied: tuple[int, ...] = ()
        """The small block from which a gradient is being copied. It is free again when the request is answered."""
        self._num_refused = 0
        """Gradients that were copied because too many blocks were lent."""

    def add(self, mapping: mmap.mmap) -> int:
        """Return the number of a new block, which the client is about to write to."""
        with self._lock:
            number, self._next = self._next, self._next + 1
            self._blocks[number] = mapping
            self._awaited.add(number)
            return number

    def drop(self, numbers: Iterable[int]) -> None:
        """Take back blocks that the client does not need, unless they are in use."""
        with self._lock:
            for number in numbers:
                if number not in self._readers:
                    self._blocks.pop(number, None)
                    self._awaited.discard(number)

    def kept_bytes(self, number: int) -> int:
        """Return the size of a reused block whose gradient will be copied; 0 for any other block."""
        with self._lock:
            num_bytes = 0 if number in self._awaited or number not in self._blocks else len(self._blocks[number])
        return num_bytes if num_bytes < LEND_FROM_BYTES else 0

    def read(self, number: int) -> NDArray[np.uint8] | None:
        """Return the memory of a block, or None if it has been reclaimed meanwhile.

        One that is large enough to be lent is in use while the array or a view of it lives. What others hold is copied
        before the request is answered: they are free with the next call of `freed`.

        Raises:
            ValueError: this connection has no such block, or has just given it away.
        """
        with self._lock:
            mapping = self._offered(number)
            if mapping is None:
                return None
            memory = as_bytes(mapping)
            if len(mapping) < LEND_FROM_BYTES:
                self._copied = (number,)
            else:
                reader = _Reader(memory, self._dead.append)
                reader.number, reader.lent_bytes = number, 0
                self._readers[number] = reader
            self._awaited.discard(number)
            return memory

    def _offered(self, number: int) -> mmap.mmap | None:
        """Return the block that the client offers, or None if it was freed and the client has not been told yet."""
        mapping = self._blocks.get(number)
        if mapping is None and number in self._reclaimed:
            return None
        if mapping is None or number in self._readers:
            raise ValueError("no such block to offer")
        return mapping

    def admit_loan(self) -> bool:
        """Return whether a round may keep the block that has just been read, so that the client needs another one.

        One more is allowed when copies have cost as much as it will (the rule of ski rental). So a worker that gets
        ahead of the merges now and then does not pay for blocks that it will hardly use, and keep them.
        """
        admits = self.num_in_use <= min(_FIRST_LOANS + self._num_refused // _COPIES_PER_BLOCK, _MOST_LOANS)
        self._num_refused += not admits
        return admits

    def mark_lent(self, number: int, num_bytes: int) -> None:
        """Record how many bytes of a block a round will hold in place, for as long as the block is read."""
        with self._lock:
            if number in self._readers:
                self._readers[number].lent_bytes = num_bytes

    def take_back(self, number: int) -> NDArray[np.uint8] | None:
        """Remove a block from the pool and return a private copy of it, or None as `read` does.

        Raises:
            ValueError: as for `read`.
            MemoryError: there is no room for the copy.
        """
        with self._lock:
            mapping = self._offered(number)
            if mapping is None:
                return None
            del self._blocks[number]
            self._awaited.discard(number)
        return as_bytes(mapping).copy()

    def restore_notices(self, freed: tuple[int, ...], reclaimed: tuple[int, ...]) -> None:
        """Undo `freed` and `reclaimed` for a reply that will not be sent."""
        with self._lock:
            self._copied += freed
            self._reclaimed += reclaimed

    def end(self) -> None:
        """Drop the blocks after the connection has closed. Those that rounds hold live on."""
        with self._lock:
            self._blocks.clear()
            self._awaited.clear()

    def freed(self) -> tuple[int, ...]:
        """Return the blocks that the client may write to again, each once."""
        numbers, self._copied = self._copied, ()
        return numbers + self._unread() if self._dead else numbers

    def _unread(self) -> tuple[int, ...]:
        """Return the blocks that nothing lent reads any more, each once."""
        numbers = []
        with self._lock:
            while self._dead:
                number = self._dead.popleft().number
                del self._readers[number]
                numbers.append(number)
        return tuple(numbers)

    def reclaim(self) -> None:
        """Free the blocks that rounds have stopped reading, before the client is told that it may reuse them."""
        with self._lock:
            self._free(self._unread())

    def recall(self) -> None:
        """Free all idle blocks, which the client keeps for future gradients.

        A client that is writing to one gets `Reclaimed` when it offers it, and retries with another block.
        """
        with self._lock:
            self._free(self._blocks.keys() - self._readers.keys() - self._awaited - {*self._copied})

    def _free(self, numbers: Iterable[int]) -> None:
        for number in numbers:
            mapping = self._blocks.pop(number, None)
            if mapping is not None:  # else the connection has just ended
                mapping.madvise(mmap.MADV_REMOVE)  # the client still maps it: take the pages away
                self._reclaimed.append(number)

    def reclaimed(self) -> tuple[int, ...]:
        """Return the blocks that have been freed, each once."""
        if not self._reclaimed:
            return ()
        with self._lock:
            numbers, self._reclaimed = tuple(self._reclaimed), []
        return numbers

    @property
    def is_awaited(self) -> bool:
        """Whether the client writes to a block that it has asked for."""
        return bool(self._awaited)

    @property
    def num_in_use(self) -> int:
        """The number of blocks that are being read."""
        return len(self._readers) - len(self._dead)

    @property
    def lent_bytes(self) -> int:
        """Bytes that rounds hold in the blocks."""
        with self._lock:
            return sum(reader.lent_bytes for reader in self._readers.values() if reader() is not None)
