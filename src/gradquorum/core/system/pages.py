"""Memory mappings as byte arrays, and control over their pages.

Unlike `mmap.mmap`, these mappings keep no file descriptor open, and their pages can be replaced at the same addresses.
"""

from __future__ import annotations

import ctypes
import functools
import mmap
import os
import weakref

import numpy as np
from numpy.typing import NDArray

from gradquorum.core.errors import ResourceExhaustedError
from gradquorum.core.system import huge_pages

Bytes = NDArray[np.uint8]

PIECE_BYTES = 1 << 22
"""The size of the pieces in which a mapping is copied, so that each piece can be freed before the next is copied."""
HUGE_PAGE_BYTES = 1 << 21

# Python does not define these Linux constants.
_PUNCH_HOLE = 0x1 | 0x2  # FALLOC_FL_KEEP_SIZE, FALLOC_FL_PUNCH_HOLE
_MOVE_TO = 0x1 | 0x2  # MREMAP_MAYMOVE, MREMAP_FIXED
_MAP_FIXED = 0x10
_MAP_NORESERVE = 0x4000
_PROT_NONE = 0
_POPULATE_WRITE = 23
_COLLAPSE = 25


@functools.cache
def _libc() -> ctypes.CDLL:
    libc = ctypes.CDLL(None, use_errno=True)
    span = [ctypes.c_size_t, ctypes.c_size_t]
    libc.mmap.argtypes = [*span, ctypes.c_int, ctypes.c_int, ctypes.c_int, ctypes.c_int64]
    libc.mremap.argtypes = [*span, ctypes.c_size_t, ctypes.c_int, ctypes.c_size_t]
    libc.mmap.restype = libc.mremap.restype = ctypes.c_ssize_t
    libc.munmap.argtypes = span
    libc.madvise.argtypes = [*span, ctypes.c_int]
    libc.mprotect.argtypes = [*span, ctypes.c_int]
    libc.fallocate.argtypes = [ctypes.c_int, ctypes.c_int, ctypes.c_int64, ctypes.c_int64]
    return libc


def _checked(start: int) -> int:
    """Return the address that `mmap` or `mremap` returned, or raise if the call failed."""
    if start == -1:
        raise ResourceExhaustedError(f"out of address space (see ulimit -v): {os.strerror(ctypes.get_errno())}")
    return start


def _array_at(start: int, num_bytes: int) -> Bytes:
    """Return an array over a range of addresses. Every view has this array as its `base`, and keeps it alive."""
    return np.frombuffer(memoryview((ctypes.c_char * num_bytes).from_address(start)), np.uint8)


def whole_pages(num_bytes: int) -> int:
    """Round a size up to a multiple of the page size."""
    return -(-num_bytes // mmap.PAGESIZE) * mmap.PAGESIZE


def _aligned_hint(num_bytes: int) -> int:
    """Return a free address that is aligned for huge pages, or 0. It is only a hint: Linux may pick another."""
    if num_bytes < HUGE_PAGE_BYTES:
        return 0
    length = num_bytes + HUGE_PAGE_BYTES
    start: int = _libc().mmap(0, length, _PROT_NONE, mmap.MAP_PRIVATE | mmap.MAP_ANONYMOUS, -1, 0)
    if start == -1:
        return 0
    _libc().munmap(start, length)
    return start + -start % HUGE_PAGE_BYTES


def map_file(descriptor: int, offset: int, num_bytes: int) -> Bytes:
    """Map part of a file as shared memory. It is unmapped once the array and all its views are freed."""
    rights = mmap.PROT_READ | mmap.PROT_WRITE
    start = _checked(_libc().mmap(_aligned_hint(num_bytes), num_bytes, rights, mmap.MAP_SHARED, descriptor, offset))
    memory = _array_at(start, num_bytes)
    weakref.finalize(memory, _libc().munmap, start, num_bytes).atexit = False
    return memory


def punch_hole(descriptor: int, offset: int, num_bytes: int) -> None:
    """Free a part of an in-memory file (memfd). That part reads as zeros from now on, in all processes."""
    _libc().fallocate(descriptor, _PUNCH_HOLE, offset, num_bytes)


def populate(memory: Bytes) -> None:
    """Prefault pages in one call, which is faster than a fault for each. Before Linux 5.14 this is a no-op."""
    _advise(memory, _POPULATE_WRITE)


def unpopulate(memory: Bytes) -> None:
    """Undo `populate` for a shared mapping. The content is kept, and the next access faults it in again."""
    _advise(memory, mmap.MADV_DONTNEED)


@functools.cache
def are_huge_pages_allowed() -> bool:
    """Return whether this system supports transparent huge pages and has not disabled them."""
    return huge_pages.mode() != "never"


def make_huge(memory: Bytes) -> None:
    """Collapse a mapping into huge pages, keeping its content. This needs Linux 6.1 and free huge pages."""
    _advise(memory, _COLLAPSE)


def _advise(memory: Bytes, advice: int) -> None:
    before = memory.ctypes.data % mmap.PAGESIZE
    _libc().madvise(memory.ctypes.data - before, before + len(memory), advice)


def discard(start: int, num_bytes: int, *, is_shared: bool) -> None:
    """Free the pages that lie wholly within a range of addresses. Their content is lost."""
    first = whole_pages(start)
    length = (start + num_bytes - first) // mmap.PAGESIZE * mmap.PAGESIZE
    if length > 0:
        _libc().madvise(first, length, mmap.MADV_REMOVE if is_shared else mmap.MADV_DONTNEED)


def prefer_huge(start: int, num_bytes: int) -> None:
    """Request huge pages for memory that is not yet written. They speed up random reads."""
    if num_bytes >= PIECE_BYTES and hasattr(mmap, "MADV_HUGEPAGE"):
        _libc().madvise(whole_pages(start), num_bytes - 2 * mmap.PAGESIZE, mmap.MADV_HUGEPAGE)


def protect(memory: Bytes, *, is_writable: bool) -> None:
    """Allow or forbid writes to a whole mapping. A forbidden write kills the process."""
    rights = mmap.PROT_READ | mmap.PROT_WRITE if is_writable else mmap.PROT_READ
    if _libc().mprotect(memory.ctypes.data, len(memory), rights):
        raise OSError(ctypes.get_errno(), "mprotect failed")


def copy_on_write(memory: Bytes, descriptor: int) -> None:
    """Make the mapping of a whole file private. Each page shows the file's content until this process writes to it."""
    flags = mmap.MAP_PRIVATE | _MAP_FIXED | _MAP_NORESERVE
    _checked(_libc().mmap(memory.ctypes.data, len(memory), mmap.PROT_READ | mmap.PROT_WRITE, flags, descriptor, 0))


class Replacement:
    """A private copy of a mapping, which can take the mapping's place at the same addresses.

    Call `copy` to fill it, then `install` to move its pages into place. Each `install` call continues where the
    previous call ended.
    """

    def __init__(self, original: Bytes) -> None:
        self._original = original
        rights = mmap.PROT_READ | mmap.PROT_WRITE
        self._start = _checked(_libc().mmap(0, len(original), rights, mmap.MAP_PRIVATE | mmap.MAP_ANONYMOUS, -1, 0))
        self._memory = _array_at(self._start, len(original))
        self._num_installed = 0
        self._unmap = weakref.finalize(self, _libc().munmap, self._start, len(original))
        self._unmap.atexit = False

    def copy(self, piece: slice) -> None:
        """Copy a piece of the original, unless the replacement already has the same content."""
        # A replacement may be refilled before each fork, to give the child a snapshot. Earlier children then share its
        # pages copy-on-write, so a needless write would use more memory.
        if not np.array_equal(self._memory[piece].view(np.int64), self._original[piece].view(np.int64)):
            self._memory[piece] = self._original[piece]

    def install(self, end: int) -> None:
        """Replace the original's pages up to offset `end`. Threads can keep reading them meanwhile."""
        # Moving the pages frees their old addresses. Cancel the finalizer, or it could unmap a later mapping there.
        self._unmap.detach()
        if length := end - self._num_installed:
            target = self._original.ctypes.data + self._num_installed
            _checked(_libc().mremap(self._start + self._num_installed, length, length, _MOVE_TO, target))
            self._num_installed = end
