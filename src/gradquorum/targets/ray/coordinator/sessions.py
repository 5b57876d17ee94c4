"""What the coordinator knows of one process: its handles, its takes, and the workers that are live over it."""

from __future__ import annotations

import asyncio
from collections import deque
from typing import Any

from gradquorum.core.rounds.membership import Worker
from gradquorum.core.rounds.waiters import Handle, Ticket
from gradquorum.core.system.clock import Deadline

_MAX_CANCELLED = 1024


class Take:
    """One take of a session, until it has been delivered for good."""

    def __init__(self, ticket: Ticket, decided: asyncio.Event, deadline: Deadline, incarnation: int) -> None:
        self.ticket = ticket
        self.decided = decided
        self.deadline = deadline
        self.incarnation = incarnation
        self.withdrawn = False
        self.delivered = False
        """Whether its taker has said that it has the result. Until it takes again it may still give it back."""
        self.is_answered = False
        """Whether that has been recorded, too. Before that, the taker cannot have returned it."""


class Session:
    """A client process, alive while its `keepalive` call is pending. Only the event loop touches it."""

    def __init__(self, token: bytes) -> None:
        self.token = token
        self.handles: dict[int, Handle] = {}
        self.takes: dict[int, Take] = {}
        self.cancelled: deque[int] = deque(maxlen=_MAX_CANCELLED)
        """Numbers of takes and gradients that were cancelled before they arrived: Ray may reorder calls."""
        self.waiting: dict[int, Deadline] = {}
        """How long the gradients that may wait for room do so, by the number of their key."""
        self.workers: set[Worker] = set()
        self.ended = asyncio.Event()
        self.watch: asyncio.Future[Any] | None = None

    def forget_take(self, number: int) -> None:
        """Let go of a round that has arrived: it cannot be given back any more."""
        self.takes.pop(number).ticket.batch = None

    def forget_delivered(self) -> list[int]:
        """Let go of all rounds that have arrived, and return the numbers of their takes."""
        numbers = [number for number, take in self.takes.items() if take.is_answered]
        for number in numbers:
            self.forget_take(number)
        return numbers
