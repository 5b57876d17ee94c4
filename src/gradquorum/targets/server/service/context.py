"""The state that all connections to an accumulator server share."""

from __future__ import annotations

import dataclasses

from gradquorum.targets.server.service.budget import MemoryBudget
from gradquorum.targets.server.service.registry import AccumulatorRegistry
from gradquorum.targets.server.service.sessions import SessionTable


@dataclasses.dataclass(frozen=True, slots=True)
class ServerContext:
    """The parts of the server that connections and request handlers use."""

    registry: AccumulatorRegistry
    """The server's accumulators."""
    sessions: SessionTable
    """The server's record of each client process."""
    budget: MemoryBudget
    """The server-wide memory limit."""
    key: bytes = dataclasses.field(repr=False)
    """The key that clients authenticate with."""
    has_checkpoints: bool
    saves_each_change: bool
    """Whether each change to an accumulator is saved to disk before the client gets its reply."""
