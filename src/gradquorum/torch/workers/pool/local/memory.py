"""Tensor storages in shared memory. The chief writes them, and the workers only read them.

Workers map the memory privately and read-only, so a write kills the worker without corrupting anything.
"""

from __future__ import annotations

import contextlib
import mmap
import os
import weakref
from collections.abc import Iterable, Iterator, Sequence
from typing import Any, NamedTuple

import numpy as np
import torch

from gradquorum.core.system import pages
from gradquorum.core.system.memfd import MemoryFile, MemoryHandle

_PAGE = mmap.PAGESIZE
_PRESENT, _SWAPPED, _OF_FILE = 4, 2, 1
"""The highest three bits of an entry of /proc/self/pagemap. A private copy of a page lacks `_OF_FILE`."""


class Address(NamedTuple):
    """The location of a storage, in a form that another process can map."""

    file: MemoryHandle
    file_bytes: int
    offset: int
    num_bytes: int


def view_of(
    storage: torch.UntypedStorage, dtype: torch.dtype, offset: int, shape: Sequence[int], strides: Sequence[int]
) -> torch.Tensor:
    """Return a tensor that views a storage."""
    with torch.inference_mode(False):
        return torch.empty(0, dtype=dtype, device="cpu").set_(storage, offset, shape, strides)


def geometry_of(tensor: torch.Tensor) -> tuple[Any, ...]:
    """Return the arguments of `view_of` that follow `storage`."""
    return tensor.dtype, tensor.storage_offset(), tuple(tensor.shape), tensor.stride()


class _Mapping:
    """A worker's read-only mapping of one shared memory file (a Linux memfd)."""

    def __init__(self, address: Address) -> None:
        self.memory = np.frombuffer(MemoryFile.attach(address.file, address.file_bytes, private=True).map, np.uint8)
        pages.protect(self.memory, is_writable=False)


_mappings = weakref.WeakValueDictionary[str, _Mapping]()
"""The mappings by file name. Reusing a mapping avoids a new page fault on each of its pages."""


def shared_tensor(address: Address, *geometry: Any) -> torch.Tensor:
    """Return a tensor that views the shared storage at `address`. Call this in a worker."""
    mapping = _mappings.get(address.file.name) or _mappings.setdefault(address.file.name, _Mapping(address))
    memory = mapping.memory[address.offset : address.offset + address.num_bytes]
    weakref.finalize(memory, id, mapping).atexit = False  # A no-op that holds `mapping` until the tensor dies.
    return view_of(torch.from_numpy(memory).untyped_storage(), *geometry)


def is_mapped(tensor: torch.Tensor) -> bool:
    """Return whether a worker's tensor views the chief's memory, so that it changes when the chief trains."""
    address = tensor.untyped_storage().data_ptr()
    return any(0 <= address - one.memory.ctypes.data < one.memory.nbytes for one in _mappings.values())


@contextlib.contextmanager
def tracing_writes(addresses: Iterable[Address]) -> Iterator[list[Address]]:
    """Allow writes inside the context. On exit, undo them, and add the written storages to the yielded list.

    Linux makes a private copy of each written page, and the copies show up in /proc/self/pagemap. If a batch has killed
    a worker, another worker repeats it in this context, to find out which parameter was written. Each worker's first
    batch also runs in this context, so a write in that batch kills no worker.
    """
    written: list[Address] = []
    found = [(address, _mappings[address.file.name]) for address in addresses]
    try:
        pagemap = os.open("/proc/self/pagemap", os.O_RDONLY)
    except OSError:  # Some sandboxes have no pagemap. The memory then stays read-only, so a write crashes the worker.
        yield written
        return
    mappings = {mapping for _, mapping in found}
    try:
        for mapping in mappings:
            pages.protect(mapping.memory, is_writable=True)
        yield written
    finally:
        for address, mapping in found:
            start, length = mapping.memory.ctypes.data + address.offset, pages.whole_pages(address.num_bytes)
            flags = np.frombuffer(os.pread(pagemap, length // _PAGE * 8, start // _PAGE * 8), np.uint64) >> 61
            if np.isin(flags, (_PRESENT, _SWAPPED)).any():  # Some page is a private copy.
                written.append(address)
                pages.discard(start, length, is_shared=False)
        os.close(pagemap)
        for mapping in mappings:
            pages.protect(mapping.memory, is_writable=False)
