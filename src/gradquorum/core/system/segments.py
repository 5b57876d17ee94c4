"""Shared memory that is protected from a forked child's writes, and can be converted to private memory in place.

A worker pool keeps parameters here, so that its workers can read them. A fork does not make shared pages copy-on-write,
so a child's writes would change the parent's parameters. To prevent that, the parent copies the pages before a fork,
and the child maps the copy at the addresses of the shared pages.

If a copy would cost too much, the child becomes a *follower* instead: it keeps reading the parent's pages, and copies
only the pages that it writes. A follower holds a lock on the shared-memory file, which tells the parent not to free the
pages.
"""

from __future__ import annotations

import contextlib
import mmap
import os
import weakref
from collections.abc import Iterator

from gradquorum.core.errors import ResourceExhaustedError
from gradquorum.core.system import forks, pages
from gradquorum.core.system.file_locks import try_lock, unlock
from gradquorum.core.system.locks import new_rlock
from gradquorum.core.system.memfd import MemoryFile
from gradquorum.core.system.memory import LARGE_BYTES, available_bytes


class Segment:
    """A shared-memory file (memfd) with a bump allocator. Its extents (allocated ranges) are never reused.

    Attributes:
        memory: the whole file, as a byte array.
        handle: the handle by which other processes find the file, valid until `close_file`.
        is_following: whether this process is a follower.
    """

    def __init__(self, num_bytes: int) -> None:
        file = MemoryFile.create(num_bytes, mapped_bytes=mmap.PAGESIZE)
        self._file: MemoryFile | None = file
        self.handle = file.handle()
        self.memory = pages.map_file(self.handle.descriptor, 0, num_bytes)
        self.is_following = False
        self._extents: dict[int, int] = {}
        """The size of each extent in use, by ascending offset. Iterate over a copy: finalizers can remove entries."""
        self._end = 0
        self._followed_end = 0
        """Followers may be reading the extents below this offset."""
        self._may_miss_followers = False
        """Whether there may be followers that the file lock does not reveal."""
        self._snapshot: pages.Replacement | None = None
        """The copy made for the last fork. It is kept so that children forked in succession share one copy."""
        with _lock:
            _shared.add(self)

    @property
    def num_free(self) -> int:
        """The number of bytes that can still be allocated."""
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
        """Release an extent's memory. If a follower may read the extent, the pages stay until the segment is freed."""
        if os.getpid() == self.handle.process:
            num_bytes = self._extents.pop(offset)
            if self not in _shared or not self._is_followed(offset):
                pages.discard(self.memory.ctypes.data + offset, num_bytes, is_shared=self in _shared)

    @property
    def has_followers(self) -> bool:
        """Whether a forked child may still be reading the segment's pages."""
        return self._is_followed(0)

    def _is_followed(self, offset: int) -> bool:
        """Return whether a follower may be reading the extent at this offset."""
        if offset >= self._followed_end:
            return False
        if self._may_miss_followers:
            return True
        try:
            return not try_lock(self.handle.descriptor)
        finally:
            unlock(self.handle.descriptor)

    def close_file(self) -> None:
        """Close the file descriptors. The memory stays mapped, but no new process can attach to it."""
        with _lock:
            if not self.has_followers:
                self._followed_end = 0
            self._may_miss_followers = True
            self._file = None

    def drop_snapshot(self) -> None:
        """Free the copy that was made for the last fork."""
        self._snapshot = None

    def make_private(self) -> None:
        """Convert the segment to private memory at the same addresses.

        Call this only when no other process needs to share the segment anymore.
        """
        with _lock:
            if self in _shared and self._extents:
                self._move_to(pages.Replacement(self.memory))
            _shared.discard(self)
        self.close_file()

    def _move_to(self, private: pages.Replacement) -> None:
        """Move the content into private memory, and free the shared pages unless a follower may read them."""
        for piece in self._pieces():  # Moving a small piece at a time limits the peak memory.
            private.copy(piece)
            private.install(piece.stop)
            if self._file is not None and not self._is_followed(piece.start):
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

    def _admit_follower(self) -> None:
        """Open and lock the file for a follower. The lock ends when the follower unmaps the file, exits or crashes."""
        self._followed_end = self._end
        try:
            _locked[self] = os.open(f"/proc/self/fd/{self.handle.descriptor}", os.O_RDONLY)
            is_locked = try_lock(_locked[self], shared=True)
        except OSError:
            is_locked = False
        if not is_locked:
            self._may_miss_followers = True

    def _leave_parent(self) -> None:
        """In a forked child, map the copy that the parent made. If the parent made no copy, become a follower."""
        if snapshot := _copies.get(self):
            snapshot.install(len(self.memory))
        elif self._file is not None:
            pages.copy_on_write(self.memory, _locked.get(self, self.handle.descriptor))
            self.is_following = True
        self._followed_end = 0
        self.drop_snapshot()
        self.close_file()


_lock = new_rlock()
"""The lock that is held during a fork, and while a segment is added to or removed from `_shared`."""
_shared = weakref.WeakSet[Segment]()
"""The segments that are still shared memory in this process."""
_copies: dict[Segment, pages.Replacement] = {}
"""The copies for the fork in progress. Either all segments have a copy, or none has."""
_locked: dict[Segment, int] = {}
"""The locked descriptors for the fork in progress, if its child will be a follower."""


def _can_afford_copies() -> bool:
    sizes = {segment: sum(segment._extents.copy().values()) for segment in _shared}
    if sum(sizes.values()) <= LARGE_BYTES:
        return True
    if forks.must_avoid_copies():  # A data loader or `subprocess` is forking. Its child becomes a follower.
        return False
    return sum(size for segment, size in sizes.items() if segment._snapshot is None) <= available_bytes() // 2


def _before_fork() -> None:
    _lock.acquire()
    segments = list(_shared)
    if _can_afford_copies():
        with contextlib.suppress(ResourceExhaustedError):
            _copies.update({segment: segment._take_snapshot() for segment in segments})
            return
    closed = [segment for segment in segments if segment._file is None]
    for segment in set(segments).difference(closed):
        segment._admit_follower()
    for segment in closed:  # The child cannot follow a segment whose file is closed, so make that segment private.
        segment.make_private()


def _end_fork() -> None:
    _copies.clear()
    while _locked:
        os.close(_locked.popitem()[1])


def _after_fork_in_parent() -> None:
    _end_fork()
    _lock.release()


def _after_fork_in_child() -> None:
    global _lock
    _lock = new_rlock()
    while _shared:
        _shared.pop()._leave_parent()
    _end_fork()


forks.at_fork(before=_before_fork, after_in_parent=_after_fork_in_parent, after_in_child=_after_fork_in_child)
