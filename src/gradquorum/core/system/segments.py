"""Shared memory that stands in for ordinary memory: it is not shared with a forked child, and can become private.

Linux cannot copy shared pages on write. So the parent copies them before a fork, and the child puts the copy in their
place. A child for which a copy would cost too much loses all access instead.
"""

from __future__ import annotations

import contextlib
import inspect
import mmap
import os
import traceback
import weakref
from collections.abc import Iterator

from gradquorum.core.errors import ResourceExhaustedError
from gradquorum.core.system import pages
from gradquorum.core.system.locks import new_rlock
from gradquorum.core.system.memfd import MemoryFile
from gradquorum.core.system.memory import LARGE_BYTES, available_bytes

_CHEAP_FORKS = "torch.utils.data.", "torchdata.", "subprocess."
"""These packages fork often, and their children rarely need the memory. They get a copy only of `LARGE_BYTES`."""


class Segment:
    """A memory file from which extents are handed out, each once. It takes memory only as they are written.

    Attributes:
        memory: the whole file.
        handle: by which other processes find the file, until `close_file`.
        is_lost: whether this is a forked child that got no copy. Any access to the memory is a crash then.
    """

    def __init__(self, num_bytes: int) -> None:
        file = MemoryFile.create(num_bytes, mapped_bytes=mmap.PAGESIZE)
        self._file: MemoryFile | None = file
        self.handle = file.handle()
        self.memory = pages.map_file(self.handle.descriptor, 0, num_bytes)
        self.is_lost = False
        self._extents: dict[int, int] = {}
        """The sizes of those in use, by ascending offset. A finalizer may remove one at any time."""
        self._end = 0
        self._snapshot: pages.Replacement | None = None
        """The copy for the last fork. It is kept, so that children that are forked in a row share one."""
        with _lock:
            _shared.add(self)

    @property
    def num_free(self) -> int:
        """The bytes that can still be handed out."""
        if self._file is None:
            return 0
        return len(self.memory) - self._end

    def allocate(self, num_bytes: int) -> int:
        """Return the offset of a new extent."""
        offset = self._end
        self._end += pages.whole_pages(num_bytes)
        self._extents[offset] = self._end - offset
        return offset

    def free(self, offset: int) -> None:
        """Give an extent's memory back to the system."""
        if os.getpid() == self.handle.process:
            pages.discard(self.memory.ctypes.data + offset, self._extents.pop(offset), is_shared=self in _shared)

    def close_file(self) -> None:
        """Give the descriptors back. The memory stays, but no further process can find it."""
        self._file = None

    def drop_snapshot(self) -> None:
        """Free the copy that was made for the last fork."""
        self._snapshot = None

    def make_private(self) -> None:
        """Turn it into ordinary memory at the same addresses, a piece at a time. No other process may need it."""
        with _lock:
            if self in _shared and self._extents:
                self._move_to(pages.Replacement(self.memory))
            _shared.discard(self)
        self.close_file()

    def _move_to(self, private: pages.Replacement) -> None:
        for piece in self._pieces():
            private.copy(piece)
            private.install(piece.stop)
            if self._file is not None:
                pages.punch_hole(self.handle.descriptor, piece.start, piece.stop - piece.start)
        private.install(len(self.memory))

    def _pieces(self) -> Iterator[slice]:
        for offset, size in self._extents.copy().items():
            for start in range(offset, offset + size, pages.PIECE_BYTES):
                yield slice(start, min(start + pages.PIECE_BYTES, offset + size))

    def _take_snapshot(self) -> pages.Replacement:
        snapshot = self._snapshot = self._snapshot or pages.Replacement(self.memory)
        for piece in self._pieces():
            snapshot.copy(piece)
        return snapshot


_lock = new_rlock()
"""Held during a fork, and while a segment joins or leaves `_shared`."""
_shared = weakref.WeakSet[Segment]()
_for_child: dict[Segment, pages.Replacement] = {}
"""The complete copies for the fork that is under way."""


def _can_afford_copies() -> bool:
    sizes = {segment: sum(segment._extents.copy().values()) for segment in _shared}
    if sum(sizes.values()) <= LARGE_BYTES:
        return True
    for frame, _ in traceback.walk_stack(inspect.currentframe()):
        if f"{frame.f_globals.get('__name__')}.".startswith(_CHEAP_FORKS):
            return False
    return sum(size for segment, size in sizes.items() if segment._snapshot is None) <= available_bytes() // 2


def _before_fork() -> None:
    _lock.acquire()
    if _can_afford_copies():
        for segment in list(_shared):
            with contextlib.suppress(ResourceExhaustedError):
                _for_child[segment] = segment._take_snapshot()


def _after_fork_in_parent() -> None:
    _for_child.clear()
    _lock.release()


def _after_fork_in_child() -> None:
    global _lock
    _lock = new_rlock()
    while _shared:
        segment = _shared.pop()
        if snapshot := _for_child.pop(segment, None):
            snapshot.install(len(segment.memory))
        else:
            pages.revoke(segment.memory)
            segment.is_lost = True
        segment.drop_snapshot()
        segment.close_file()


os.register_at_fork(before=_before_fork, after_in_parent=_after_fork_in_parent, after_in_child=_after_fork_in_child)
