"""Shared-memory arrays that grow without a copy, so that rows never move while another process reads them.

The arrays are placed far apart in one huge in-memory file (a memfd). Each array has its own *region* of 16 TiB, but
only the used part consumes memory. Keyed tables keep their rows and their hash index in these arrays.
"""

from __future__ import annotations

import math
import mmap
import os
from typing import Any

import numpy as np
from numpy.typing import NDArray

from gradquorum.core.errors import ResourceExhaustedError
from gradquorum.core.system import pages
from gradquorum.core.system.limits import is_address_space_limited
from gradquorum.core.system.memfd import MemoryFile, MemoryHandle, make_sealed
from gradquorum.core.system.memory import LARGE_BYTES, available_bytes
from gradquorum.core.system.support import require_keyed_tables

_REGION_BYTES = 1 << 44
_NUM_REGIONS = 16
_STEP_BYTES = 1 << 20
"""A small array allocates at most this many bytes beyond the requested size."""
_HUGE_FROM_BYTES = 3 * pages.HUGE_PAGE_BYTES
"""Arrays above this size use huge pages, which are several times cheaper to allocate and faster for random reads."""


class GrowingFile:
    """An in-memory file with one header page, and numbered regions that each hold one array.

    Attributes:
        words: the header page as an int64 array, initially zeros.
    """

    def __init__(self, handle: MemoryHandle | None = None) -> None:
        """Create a file, or attach to another process's file.

        Raises:
            ResourceExhaustedError: this process has run out of file descriptors or address space.
            UnavailableError: the other process no longer has the file.
        """
        require_keyed_tables()
        if handle is None:
            name = f"gradquorum-{os.urandom(16).hex()}"
            self._file = MemoryFile(make_sealed(name, _NUM_REGIONS * _REGION_BYTES, reserve=False), name, mmap.PAGESIZE)
        else:
            self._file = MemoryFile.attach(handle, mmap.PAGESIZE)
        self.handle = handle or self._file.handle()
        self.words = np.frombuffer(self._file.map, np.int64)
        self._descriptor = self._file.handle().descriptor
        self._arrays: dict[int, NDArray[Any]] = {}
        self._reserved: dict[int, int] = {}
        """The number of bytes that `reserve` has allocated in each region."""
        self._outgrown: dict[int, pages.Bytes] = {}
        """Each region's old, smaller mapping. It is unmapped gradually, to avoid stalling a training step."""
        self._allowance = 4 * _STEP_BYTES
        """How many more bytes `reserve` may allocate before it checks the free memory again. That check is slow."""

    def array(self, region: int, dtype: Any, row: tuple[int, ...], length: int) -> NDArray[Any]:
        """Return a region's array with the shape `[length, *row]`. Previously returned arrays stay valid.

        Raises:
            ResourceExhaustedError: there is no address space.
        """
        array = self._arrays.get(region)
        if array is None or len(array) < length or array.shape[1:] != row:
            # Remapping is slow, because all pages must fault in again. To make it rare, map far more than is needed,
            # unless address space is limited.
            shape = math.ceil(max(length, 1) * (1.125 if is_address_space_limited() else 16)), *row
            array = np.ndarray(shape, dtype, self._map(region, max(math.prod(shape) * np.dtype(dtype).itemsize, 1)))
            # Drop the old mapping only now, so that the table can still be read and saved if `_map` fails.
            self._arrays[region] = array
        return array[:length]

    def _map(self, region: int, num_bytes: int) -> pages.Bytes:
        try:
            return pages.map_file(self._descriptor, (region + 1) * _REGION_BYTES, num_bytes)
        except ResourceExhaustedError:
            raise ResourceExhaustedError(
                "cannot grow a keyed table: out of address space (see ulimit -v); nothing has changed"
            ) from None

    def reserve(self, region: int, dtype: Any, row: tuple[int, ...], length: int) -> NDArray[Any]:
        """Call `self.array`, and allocate memory for the returned rows now, so that no write to them can fail.

        Raises:
            ResourceExhaustedError: there is not enough memory or address space.
        """
        had, needed = self._reserved.get(region, 0), length * math.prod(row) * np.dtype(dtype).itemsize
        mapped = self._arrays.get(region)
        array = self.array(region, dtype, row, length)
        if mapped is not None and mapped is not self._arrays[region] and not is_address_space_limited():
            self._outgrown[region] = _bytes_of(mapped)[:had]
        if needed > had:
            if needed > _HUGE_FROM_BYTES:
                end = needed + -needed % pages.HUGE_PAGE_BYTES
            else:
                end = min(needed + min(needed, _STEP_BYTES), _HUGE_FROM_BYTES)
            try:
                if end - had > self._allowance:
                    self._allowance = min(available_bytes(), end - had + LARGE_BYTES)
                if end > _REGION_BYTES or end - had > self._allowance:
                    raise MemoryError("the machine or container is out of memory")
                self._allocate(region, had, end)
            except (MemoryError, OSError) as error:
                raise ResourceExhaustedError(
                    f"cannot grow a keyed table by {end - had} bytes: {error}; nothing has changed. Evict "
                    "ids with evict_after, admit fewer ids with admit_after, or spread the table over more machines",
                    needed_bytes=end - had,
                ) from error
            self._reserved[region] = end
            self._allowance -= end - had
            self._unmap_outgrown(region, 8 * (end - had))
        return array

    def _allocate(self, region: int, start: int, end: int) -> None:
        offset = (region + 1) * _REGION_BYTES
        memory = _bytes_of(self._arrays[region])
        if end > _HUGE_FROM_BYTES and pages.are_huge_pages_allowed():
            if start <= _HUGE_FROM_BYTES:  # Move the first rows to huge pages too: they tend to hold frequent ids.
                start = 0
            for page in range(start, end, pages.HUGE_PAGE_BYTES):
                # Linux makes a huge page only where at least one small page is already allocated.
                os.posix_fallocate(self._descriptor, offset + page, 1)
            pages.make_huge(memory[start:end])
        os.posix_fallocate(self._descriptor, offset + start, end - start)
        pages.populate(memory[start:end])

    def _unmap_outgrown(self, region: int, num_bytes: int) -> None:
        """Unmap the next `num_bytes` of a region's old mapping.

        If no more than `num_bytes` remain, drop the reference instead. The mapping ends when its last array is freed.
        """
        rest = self._outgrown.pop(region, None)
        if rest is not None and len(rest) > num_bytes:
            pages.unpopulate(rest[:num_bytes])
            self._outgrown[region] = rest[num_bytes:]

    def capacity(self, region: int) -> int:
        """Return the number of rows that are already allocated and mapped in a region."""
        array = self._arrays.get(region)
        if array is None or not array.size:
            return 0
        return min(len(array), self._reserved.get(region, 0) // array.strides[0])

    def shrink(self, region: int, num_bytes: int) -> None:
        """Free the last `num_bytes` of a region. Freeing a region in pieces avoids one long pause in `release`."""
        end = self._reserved.get(region, 0) - num_bytes
        if end <= 0:
            self.release(region)
        else:
            self._reserved[region] = end
            pages.punch_hole(self._descriptor, (region + 1) * _REGION_BYTES + end, _REGION_BYTES - end)

    def release(self, region: int) -> None:
        """Free a region's memory. The region then reads as zeros in all processes.

        This call allocates nothing, so it works even after memory has run out.
        """
        self._arrays.pop(region, None)
        self._outgrown.pop(region, None)
        if self._reserved.pop(region, 0):
            pages.punch_hole(self._descriptor, (region + 1) * _REGION_BYTES, _REGION_BYTES)


def _bytes_of(array: NDArray[Any]) -> pages.Bytes:
    return array.reshape(-1).view(np.uint8)
