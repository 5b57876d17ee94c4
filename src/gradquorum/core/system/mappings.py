"""Detection of tables that were memory-mapped from a checkpoint file."""

from __future__ import annotations

import contextlib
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
        for line in Path("/proc/self/maps").read_bytes().splitlines():
            span, rights, _, _, _, *path = line.split(maxsplit=5)
            start, end = (int(one, 16) for one in span.split(b"-"))
            if start <= address < end and rights == b"rw-p" and path and path[0].startswith(b"/"):
                with open(path[0], "rb") as file:
                    head = file.read(10)
                return head.startswith(_ZIP) or head[8:] == b'{"'  # safetensors: an 8-byte length, then JSON.
    return False
