"""One connection from a client to the server process that holds the accumulator."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any

import numpy as np
from numpy.typing import NDArray

from gradquorum.core.system.memfd import map_shared
from gradquorum.targets.channel import Channel
from gradquorum.targets.server.protocol import messages as m
from gradquorum.targets.server.protocol.codec import encode
from gradquorum.targets.server.protocol.memory import as_bytes


class Connection:
    """One connection with its buffers of shared memory. Only one request at a time may use it."""

    __slots__ = ("channel", "free", "in_use", "retract", "take")

    def __init__(self, channel: Channel) -> None:
        self.channel = channel
        self.free: dict[int, NDArray[np.uint8]] = {}
        """The buffers that the client may write to, by number."""
        self.in_use: dict[int, NDArray[np.uint8]] = {}
        """The buffers that the server still reads, by number."""
        self.take = 0
        """The number of the latest take. Takes are numbered from 1 on each connection."""
        self.retract: Callable[[], Any] = lambda: None
        """Retracts the latest take, for example after Ctrl-C.

        It runs no Python code, so a second Ctrl-C cannot interrupt it.
        """

    def begin_take(self) -> int:
        """Return the number of a new take, and make `retract` apply to that take."""
        self.take += 1
        self.retract = self.channel.sender(encode(m.Retract(self.take)))
        return self.take

    def give_back(self, freed: Sequence[int], reclaimed: Sequence[int] = ()) -> None:
        """Make the `freed` buffers writable again, and unmap the `reclaimed` buffers, which the server deallocated."""
        for number in reclaimed:
            self.in_use.pop(number, None)
            self.free.pop(number, None)
        for number in freed:
            memory = self.in_use.pop(number, None)
            if memory is not None:
                self.free[number] = memory

    def add_buffer(self, reply: m.Allocated) -> int:
        """Map the new buffer that the server's message `reply` announces, and return the buffer's number."""
        memory = self.channel.receive_descriptor(lambda descriptor: map_shared(descriptor, reply.num_bytes))
        self.free[reply.buffer] = as_bytes(memory)
        self.give_back(reply.freed, reply.reclaimed)
        return reply.buffer
