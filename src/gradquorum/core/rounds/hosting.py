"""What a server records about an accumulator that it hosts. None of it is saved."""

from __future__ import annotations

from collections import deque
from typing import Generic, TypeVar

from gradquorum.core.system.locks import AnyLock

State = TypeVar("State")

_MAX_TABLE_ADDRESSES = 256


class Hosting(Generic[State]):
    """The server's fields of one `AccumulatorState`, whose lock guards them."""

    __slots__ = ("_lock", "holders", "table_addresses")

    def __init__(self, lock: AnyLock) -> None:
        self._lock = lock
        self.table_addresses: deque[str] = deque(maxlen=_MAX_TABLE_ADDRESSES)
        """Where the recent `Parameters` of the group have their tables, oldest first."""
        self.holders: set[State] | None = None
        """The server's set of the accumulators that may hold gradients. Each adds itself whenever it gains some."""

    def add_table_address(self, address: str) -> list[str]:
        """Record where new `Parameters` have their tables, and return the earlier addresses."""
        with self._lock:
            earlier = list(self.table_addresses)
            self.table_addresses.append(address)
            return earlier
