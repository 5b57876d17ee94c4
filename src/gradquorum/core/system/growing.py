"""Arrays in shared memory that grow without a copy, so that their rows never move under a reader.

They lie far apart in one sparse memory file. Only the part of each that is in use takes memory.
"""

from __future__ import annotations

import math
import mmap
import os
import resource
import sys
from typing import Any

import numpy as np
from numpy.typing import NDArray

from gradquorum.core.errors import GradQuorumError, ResourceExhaustedError
from gradquorum.core.system import pages
from gradquorum.core.system.memfd import MemoryFile, MemoryHandle, make_sealed
from gradquorum.core.system.memory import LARGE_BYTES, available_bytes

_REGION_BYTES = 1 << 44
_NUM_REGIONS = 16
_STEP_BYTES = 1 << 22
"""The most that is reserved beyond what was asked for."""


class GrowingFile:
    """A page of words, and numbered regions that each hold one array.

    Attributes:
        words: int64, zeros at first.
    """

    def __init__(self, handle: MemoryHandle | None = None) -> None:
        """Make a file, or attach to that of another process.

        Raises:
            ResourceExhaustedError: there is no descriptor or address space.
            UnavailableError: that process does not have it any more.
        """
        if sys.platform != "linux":
            raise GradQuorumError(f"keyed tables need Linux, and this is {sys.platform}")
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
        self._allowance = _STEP_BYTES
        """The bytes that it may reserve before it asks again how many are left, which is slow."""

    def array(self, region: int, dtype: Any, row: tuple[int, ...], length: int) -> NDArray[Any]:
        """Return the first rows of a region's array. Arrays that were returned before stay valid.

        Raises:
            ResourceExhaustedError: there is no address space.
        """
        array = self._arrays.get(region)
        if array is None or len(array) < length or array.shape[1:] != row:
            # A new mapping must fault all its pages in again, so take much address space unless that is limited.
            # The old one stays until then: if this fails, the table can still be read and saved.
            is_limited = resource.getrlimit(resource.RLIMIT_AS)[0] != resource.RLIM_INFINITY
            shape = math.ceil(max(length, 1) * (1.125 if is_limited else 16)), *row
            array = np.ndarray(shape, dtype, self._map(region, max(math.prod(shape) * np.dtype(dtype).itemsize, 1)))
            self._arrays[region] = array
        return array[:length]

    def _map(self, region: int, num_bytes: int) -> pages.Bytes:
        try:
            return pages.map_file(self._descriptor, (region + 1) * _REGION_BYTES, num_bytes)
        except ResourceExhaustedError:
            raise ResourceExhaustedError(
                "a keyed table has no address space to grow (ulimit -v); nothing has changed"
            ) from None

    def reserve(self, region: int, dtype: Any, row: tuple[int, ...], length: int) -> NDArray[Any]:
        """Do what `array` does, and get memory for all those rows, so that no write to them can fail.

        Raises:
            ResourceExhaustedError: there is none.
        """
        had, needed = self._reserved.get(region, 0), length * math.prod(row) * np.dtype(dtype).itemsize
        array = self.array(region, dtype, row, length)
        if needed > had:
            end = needed + min(needed, _STEP_BYTES)
            try:
                if end - had > self._allowance:
                    self._allowance = min(available_bytes(), end - had + LARGE_BYTES)
                if end > _REGION_BYTES or end - had > self._allowance:
                    raise MemoryError("the machine or the container has none left")
                os.posix_fallocate(self._descriptor, (region + 1) * _REGION_BYTES + had, end - had)
            except (MemoryError, OSError) as error:
                raise ResourceExhaustedError(
                    f"a keyed table has no memory to grow by {end - had} bytes: {error}; nothing has changed. Let it "
                    "forget ids with evict_after, admit fewer with admit_after, or spread it over more machines",
                    needed_bytes=end - had,
                ) from error
            self._reserved[region] = end
            self._allowance -= end - had
        return array

    def release(self, region: int) -> None:
        """Give a region's memory back. It reads as zeros from now on, in all processes. This needs no memory."""
        self._arrays.pop(region, None)
        if self._reserved.pop(region, 0):
            pages.punch_hole(self._descriptor, (region + 1) * _REGION_BYTES, _REGION_BYTES)
