"""Questions about this process's memory mappings, which only Linux answers."""

from __future__ import annotations

import contextlib
import os
from collections.abc import Iterator
from pathlib import Path

_ZIP = b"PK\x03\x04"


def is_loaded_checkpoint(address: int) -> bool:
    """Return whether an address is in a copy-on-write mapping made by safetensors or ``torch.load(mmap=True)``.

    Callers use this to decide whether a table's updates may be deferred. Deferring leaves out-of-date rows in memory,
    so it is safe only if all readers of that memory are known. Memory that PyTorch did not allocate may have unknown
    readers, such as a NumPy array. A checkpoint mapping has none, because only tensors refer to it, and the storage's
    reference count includes them all.

    Outside Linux, the result is always False.
    """
    with contextlib.suppress(OSError):
        for span, rights, path in _mappings():
            if address in span and rights == b"rw-p" and path.startswith(b"/"):
                with open(path, "rb") as file:
                    head = file.read(10)
                return head.startswith(_ZIP) or head[8:] == b'{"'  # safetensors: an 8-byte length, then JSON.
    return False


def is_in_shared_mapping(address: int) -> bool:
    """Return whether another process could write to an address. Outside Linux, the result is always True."""
    return not any(address in span and rights.endswith(b"p") for span, rights, _ in _mappings())


def has_shared_tensors() -> bool:
    """Return whether this process has moved a tensor to shared memory. PyTorch names that memory after its maker."""
    return any(path.startswith(b"/dev/shm/torch_%d_" % os.getpid()) for _, _, path in _mappings())


def _mappings() -> Iterator[tuple[range, bytes, bytes]]:
    """Yield the addresses, permissions and path of each mapping."""
    with contextlib.suppress(OSError):
        for line in Path("/proc/self/maps").read_bytes().splitlines():
            span, rights, _, _, _, *path = line.split(maxsplit=5)
            yield range(*(int(one, 16) for one in span.split(b"-"))), rights, b"".join(path)
