"""Shared memory through which the workers pass gradients to the chief.

If a worker is slow, another worker also computes its batch. The faster worker locks the slot, writes the gradients, and
then stamps the slot with the step number. A stamped slot is not written again until a later step, so the chief reads it
without a lock.

No process ever waits for a lock: a worker that finds the slot locked sends its gradients to the chief in a message.
If a worker dies while it holds a lock, Linux releases the lock.
"""

from __future__ import annotations

import functools
import mmap
import os
import struct
import weakref
from collections.abc import Callable

import numpy as np

from gradquorum.core.system import limits, pages
from gradquorum.core.system.file_locks import try_lock_byte, unlock_byte
from gradquorum.core.system.memfd import MemoryFile, MemoryHandle, make_sealed
from gradquorum.core.system.pages import Bytes

_FILE_BYTES = 1 << 56
"""The maximum size of the in-memory file that holds all slots. Only the pages that are written use memory."""
_STAMP = struct.Struct("qq48x")
"""The header of a slot: the size of its content, and the step number. The padding aligns the content."""


class Slots:
    """One process's view of the slots. An unpickled copy refers to the same memory."""

    def __init__(self, file: MemoryFile, slot_bytes: int) -> None:
        self._file = file
        self._descriptor = file.handle().descriptor
        self._slot_bytes = slot_bytes
        self._mappings: dict[int, Bytes] = {}

    @classmethod
    def create(cls, num_slots: int) -> Slots:
        """Create empty slots."""
        file_bytes = limits.file_bytes(at_most=_FILE_BYTES)
        name = f"gradquorum-{os.urandom(16).hex()}"
        file = MemoryFile(make_sealed(name, file_bytes, reserve=False), name, mmap.PAGESIZE)
        slots = cls(file, file_bytes // num_slots // mmap.PAGESIZE * mmap.PAGESIZE)
        _created[name] = slots
        return slots

    def __reduce__(self) -> tuple[object, ...]:
        return _find, (self._file.handle(), self._slot_bytes)

    def put(self, slot: int, step: int, num_bytes: int, write: Callable[[Bytes], None]) -> Bytes | None:
        """Call `write` to fill a slot, unless the slot is stamped with this step or a later one. Steps start at 1.

        Returns:
            Normally None. If the slot is too small or locked, `write` fills a new array, which is returned. The caller
            must send that array to the chief.
        """
        if _STAMP.size + num_bytes > self._slot_bytes or not try_lock_byte(self._descriptor, slot):
            content = np.zeros(num_bytes, np.uint8)
            write(content)
            return content
        try:
            memory = self._map(slot, num_bytes)
            stamp = memory[: _STAMP.size].view(np.int64)
            if stamp[1] < step:
                write(memory[_STAMP.size :])
                stamp[0] = num_bytes
                stamp[1] = step
        finally:
            unlock_byte(self._descriptor, slot)
        return None

    def get(self, slot: int, step: int) -> Bytes:
        """Return a view of a slot's content. It stays valid until a worker receives a batch of a later step."""
        num_bytes, stamped = _STAMP.unpack_from(self._map(slot, 0).data)
        assert stamped == step
        return self._map(slot, num_bytes)[_STAMP.size :]

    def clear(self) -> None:
        """Release the memory, even if a forked child still has the file open."""
        self._mappings.clear()
        pages.punch_hole(self._descriptor, 0, _FILE_BYTES)

    def _map(self, slot: int, num_bytes: int) -> Bytes:
        end = _STAMP.size + num_bytes
        if len(self._mappings.get(slot, ())) < end:
            # A new mapping must fault in all its pages again, so leave room for a larger gradient.
            length = min(end + end // 4, self._slot_bytes)
            self._mappings[slot] = pages.map_file(self._descriptor, slot * self._slot_bytes, length)
        return self._mappings[slot][:end]


_created = weakref.WeakValueDictionary[str, Slots]()


def _find(handle: MemoryHandle, slot_bytes: int) -> Slots:
    return _created.get(handle.name) or _attach(handle, slot_bytes)


@functools.cache
def _attach(handle: MemoryHandle, slot_bytes: int) -> Slots:
    """Open the file once per process. Closing a second descriptor of the file would release the process's locks."""
    return Slots(MemoryFile.attach(handle, mmap.PAGESIZE), slot_bytes)
