"""CUDA streams, and mailboxes, through which the host and a kernel exchange a few numbers without a copy."""

from __future__ import annotations

import collections
import contextlib
import itertools
import weakref
from collections.abc import Callable, Iterable, Iterator
from typing import Generic, TypeVar

import numpy as np
import torch
from triton.runtime import driver

T = TypeVar("T")

_MAX_DROPPED = 64
_ticks = itertools.count()
"""Orders the launches and the waits of all threads."""


class Stream:
    """A CUDA stream. Get one from `current_stream`, and compare by identity. A simulated GPU has one, always idle."""

    __slots__ = ("cuda", "done_until")

    def __init__(self, device: torch.device) -> None:
        self.cuda = None if device.index is None else torch.cuda.current_stream(device)
        self.done_until = -1

    def wait(self) -> None:
        """Block until the device has done all work on this stream."""
        tick = next(_ticks)
        if self.cuda is not None:
            self.cuda.synchronize()
        self.done_until = tick


_streams: dict[tuple[int, int] | None, Stream] = {}


def current_stream(device: torch.device) -> Stream:
    """Return this thread's stream on a tensor's device. This is much faster than `torch.cuda.current_stream`."""
    index = device.index
    key = None if index is None else (index, driver.active.get_current_stream(index))
    return _streams.get(key) or _streams.setdefault(key, Stream(device))


@contextlib.contextmanager
def using(streams: Iterable[Stream]) -> Iterator[None]:
    """Make another thread's streams the current ones of this thread."""
    with contextlib.ExitStack() as stack:
        for stream in streams:
            if stream.cuda is not None:
                stack.enter_context(torch.cuda.stream(stream.cuda))
        yield


class Pending(Generic[T]):
    """A result that `finish` returns once the device has done the work that is on `stream` now."""

    def __init__(self, stream: Stream, finish: Callable[[], T]) -> None:
        self._stream, self._finish, self._tick = stream, finish, next(_ticks)

    def result(self) -> T:
        """Wait, unless a wait since the launch has done so, and finish."""
        if self._stream.done_until < self._tick:
            self._stream.wait()
        return self._finish()


class Mailbox:
    """Pinned host memory, which kernels read and write in place.

    Call `release` only after waiting for those kernels. A call that fails never does so, and its kernels may still be
    queued. So the memory of a dropped mailbox is kept until the device has been idle.

    Attributes:
        tensor: the memory as int64, to pass to a kernel.
        array: the same memory, for the host.
        bytes: that array as uint8.
    """

    __slots__ = ("__weakref__", "_idle", "array", "bytes", "tensor")

    def __init__(self, device: torch.device, size: int, idle: list[Mailbox]) -> None:
        self.tensor = torch.empty(size, dtype=torch.int64, device="cpu", pin_memory=device.index is not None)
        self.array = self.tensor.numpy()
        self.bytes = self.array.view(np.uint8)
        self._idle = idle
        weakref.finalize(self, _dropped.setdefault, self.tensor.data_ptr(), (device, self.tensor)).atexit = False

    def release(self) -> None:
        """Let another call use this mailbox."""
        self._idle.append(self)


_idle: collections.defaultdict[tuple[int, int], list[Mailbox]] = collections.defaultdict(list)
"""The released mailboxes, by device and size."""
_dropped: dict[int, tuple[torch.device, torch.Tensor]] = {}
"""The device and memory of each dropped mailbox, by address."""


def acquire_mailbox(device: torch.device, size: int) -> Mailbox:
    """Return a mailbox with at least `size` elements, of any content."""
    size = 1 << (size - 1).bit_length()
    idle = _idle[device.index, size]
    try:
        return idle.pop()
    except IndexError:
        _free_dropped()
        return Mailbox(device, size, idle)


def _free_dropped() -> None:
    """Free the dropped mailboxes once there are many. It is rare, because it waits for all streams."""
    if len(_dropped) >= _MAX_DROPPED:
        dropped = _dropped.copy()  # Other threads may drop more during the wait.
        for device in {device for device, _ in dropped.values() if device.index is not None}:
            torch.cuda.synchronize(device)
        for address in dropped:
            _dropped.pop(address, None)
