"""The wire format of direct connections: typed msgpack, followed by the bytes of its arrays. Nothing is unpickled."""

from __future__ import annotations

import functools
import operator
import select
import socket
import struct
from collections.abc import Callable
from typing import Any, NamedTuple

import numpy as np
from msgspec import MsgspecError, msgpack
from numpy.typing import NDArray

from gradquorum.core.dtypes import DTYPE_NAMES, as_dtype
from gradquorum.core.engine.partition import ALIGNMENT, aligned
from gradquorum.core.rounds.quorum import Quorum
from gradquorum.core.rounds.records import Summary
from gradquorum.core.system.sockets import AT_ONCE
from gradquorum.core.values.norms import Norm
from gradquorum.targets.channel import BrokenChannel, Channel, as_broken
from gradquorum.targets.ray.protocol import messages as m
from gradquorum.targets.ray.protocol import parameters as p

_Plans = tuple[m.Plan, ...]
_Take = tuple[bytes, int, int, int, Quorum, float | None, bool]

COORDINATOR_METHODS: dict[str, object] = {
    "offer": tuple[bytes, int, int, list[m.Offer]],
    "take": _Take,
    "enqueue": _Take,
    "await_take": tuple[bytes, int],
    "deliver": tuple[bytes, int, bool],
    "update": tuple[bytes, int, int, int, p.UpdateRequest],
    "norms": tuple[bytes, int, int, int, float],
    "control": tuple[bytes, int, int, str, tuple[int | str | bool | None, ...]],
    "wait_published": tuple[bytes, int, int, int | None, float | None, int | str | None],
}
"""The only methods of a coordinator that a connection can call, with the types of their arguments."""
SHARD_METHODS: dict[str, object] = {
    "put": tuple[int, bytes, dict[int, dict[int, m.Rows]]],
    "free": tuple[list[m.Key]],
    "record": tuple[m.RollbackPoint],
    "merge": tuple[int, _Plans],
    "compact": tuple[int, _Plans, m.Key, float | None],
    "lookup": tuple[p.Lookup, m.Stamp, float | None, bool],
    "reserve": tuple[int, _Plans],
    "norm": tuple[int, _Plans],
    "norms": tuple[int, _Plans, float],
    "update": tuple[p.Order, list[m.Key]],
}
"""The same for a shard."""


class AskRay(NamedTuple):
    """The reply in place of one that has no wire form, such as an error. The caller fetches that one through Ray."""


_PLAIN = AskRay, type(None), bool, int, Norm, Summary
_RECORDS = m.Aborted, m.Compacted, m.Detached, m.MergedRows, m.Published, p.Found, p.LearningRatesNeeded
_CONTAINERS: dict[type, object] = {dict: dict[str, float], list: list[m.ApplyReply | None]}
REPLIES: dict[type, object] = {**{one: one for one in (*_PLAIN, *_RECORDS)}, **_CONTAINERS}
"""The classes of the replies that a connection can carry, with their types on the wire."""

MAX_FRAME_BYTES = 1 << 30
_HEADER = struct.Struct("<QQQ")
"""A frame's kind, the end of its msgpack, and its size. The kind is the position of a method or of a reply's class."""
_FIRST_READ_BYTES = 1 << 16
_MAX_PARTS = 1024
"""The most buffers that one `sendmsg` accepts."""
_PADDING = bytes(ALIGNMENT)
_name_of = functools.cache(operator.attrgetter("name"))
_dtype_named = functools.cache(as_dtype)

Frame = list[bytes | NDArray[np.uint8]]
"""The consecutive parts of a frame. The large ones are views of the message's arrays."""


def encode(kind: int, message: object, max_bytes: int = MAX_FRAME_BYTES) -> Frame | None:
    """Return a message's frame, or None if it is too large or has no wire form, like a worker's name of 65 bits."""
    frame: Frame = [b""]
    offset = 0

    def add_array(array: object) -> tuple[str, tuple[int, ...], int]:
        nonlocal offset
        if not isinstance(array, np.ndarray) or not array.dtype.isnative:
            raise TypeError
        begin, size = offset, array.nbytes
        offset += aligned(size)
        frame.append(array.ravel().view(np.uint8))
        if size % ALIGNMENT:
            frame.append(_PADDING[size % ALIGNMENT :])
        return _name_of(array.dtype), array.shape, begin

    try:
        text = msgpack.encode(message, enc_hook=add_array)
    except (TypeError, OverflowError, UnicodeError):
        return None
    end = _HEADER.size + len(text)
    padding = _PADDING[: -end % ALIGNMENT]
    size = end + len(padding) + offset
    frame[0] = _HEADER.pack(kind, end, size) + text + padding
    return frame if size <= max_bytes else None


class Connection:
    """An authenticated socket that carries frames, and never blocks. Only one thread at a time may use it.

    The socket closes with this object. After `BrokenChannel` or an interrupted method, the object is unusable.
    """

    def __init__(self, channel: Channel, sock: socket.socket, types: tuple[object, ...], name: bytes) -> None:
        """Take over `channel`, which owns `sock`. `types` has the type of each kind of frame that may arrive."""
        sock.setblocking(False)
        sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        sock.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
        self.descriptor = sock.fileno()
        self.name = name
        """The actor's name for this connection."""
        self.num_calls, self.used_at = 0, 0.0
        """The caller's count of its calls, and the time at which the last one ended."""
        self.unsent: Frame = []
        self._channel, self._socket = channel, sock
        self._poll = select.poll()
        self._arrays: list[NDArray[np.uint8]] = []
        self._decoder = functools.cache(functools.partial(_decoder, types, self._arrays))
        self._head = b""
        self._memory: NDArray[np.uint8] | None = None
        """The frame that is arriving. Each frame gets new memory, which its arrays then use."""
        self._num_received = 0

    def poll(self, seconds: float) -> bool:
        """Wait until `send` can continue or, if all is sent, `receive` can. Return False after `seconds`."""
        self._poll.register(self.descriptor, select.POLLOUT if self.unsent else select.POLLIN)
        return bool(self._poll.poll(seconds * 1000))

    def send(self) -> None:
        """Send as much of `unsent` as the socket accepts, and remove it from there."""
        parts = self.unsent
        try:
            num_sent = self._socket.sendmsg(parts[:_MAX_PARTS], (), AT_ONCE)
        except BlockingIOError:
            return
        except OSError as error:
            raise as_broken(error) from error
        for i, part in enumerate(parts):
            if num_sent < len(part):
                parts[: i + 1] = [part[num_sent:]]
                return
            num_sent -= len(part)
        parts.clear()

    def receive(self) -> tuple[int, Any] | None:
        """Read what has arrived. Return the kind and the message if that completes a frame."""
        try:
            if self._memory is None:
                self._receive_header()
            if self._memory is None:
                return None
            if self._num_received < len(self._memory):
                self._num_received += self._socket.recv_into(self._memory.data[self._num_received :]) or _closed()
            return self._decode(self._memory) if self._num_received == len(self._memory) else None
        except BlockingIOError:
            return None
        except (OSError, MemoryError, MsgspecError, IndexError, UnicodeError, RecursionError) as error:
            raise as_broken(error) from error

    def _receive_header(self) -> None:
        self._head += self._socket.recv(_FIRST_READ_BYTES) or _closed()
        head = self._head
        if len(head) >= _HEADER.size:
            _, end, size = _HEADER.unpack_from(head)
            if not max(end, len(head)) <= size <= MAX_FRAME_BYTES:
                raise BrokenChannel(f"a frame has an invalid size: {size} bytes")
            self._memory, self._head, self._num_received = np.empty(size, np.uint8), b"", len(head)
            self._memory.data[: len(head)] = head

    def _decode(self, memory: NDArray[np.uint8]) -> tuple[int, Any]:
        kind, end, _ = _HEADER.unpack_from(memory.data)
        self._memory = None
        self._arrays[:] = [memory[aligned(end) :]]
        message = self._decoder(kind)(memory.data[_HEADER.size : end])
        self._arrays.clear()
        return kind, message


def _decoder(types: tuple[object, ...], arrays: list[NDArray[np.uint8]], kind: int) -> Callable[[memoryview], Any]:
    """Return the function that decodes one kind of frame. While it runs, `arrays[0]` holds that frame's arrays."""

    def view(_: type, fields: Any) -> NDArray[Any]:
        dtype, shape, begin = fields
        if dtype not in DTYPE_NAMES or not 0 <= begin <= len(arrays[0]):  # NumPy checks where the array ends.
            raise ValueError("an array has an unknown dtype, or begins outside its frame")
        return np.ndarray(shape, _dtype_named(dtype), arrays[0], begin)

    return msgpack.Decoder(types[kind], dec_hook=view).decode


def _closed() -> Any:
    raise BrokenChannel("the connection was closed")
