"""The coordinator's record of one client process.

Each handle, take and gradient is identified by a number that the client assigns.
"""

from __future__ import annotations

import asyncio
from collections import deque
from typing import Any

from gradquorum.core.rounds.membership import Worker
from gradquorum.core.rounds.waiters import Handle, QueuedTake
from gradquorum.core.system.clock import Deadline

_MAX_CANCELLED = 1024


class Take:
    """One take of a session. It is tracked until the client can no longer undo it.

    The client receives the take's result and acknowledges it. The coordinator replies, and then `take_grad` returns. If
    the client is interrupted before that, for example by Ctrl-C, it undoes the take. Another take gets the gradients.

    The coordinator cannot see when `take_grad` returns. So it accepts an undo until the client starts another take.
    """

    def __init__(self, queued: QueuedTake, decided: asyncio.Event, deadline: Deadline, incarnation: int) -> None:
        self.queued = queued
        """The take's entry in the accumulator's queue. `queued.round` holds the gradients assigned to the take."""
        self.decided = decided
        """Set when the take gets its gradients, fails, or is canceled or undone."""
        self.deadline = deadline
        self.incarnation = incarnation
        """The accumulator's incarnation number when the take began.

        An actor failure starts a new incarnation, which invalidates the take.
        """
        self.withdrawn = False
        """Whether the client has canceled or undone the take."""
        self.delivered = False
        """Whether the client has acknowledged the result."""
        self.is_answered = False
        """Whether the coordinator has replied to that acknowledgment. Until then, `take_grad` cannot have returned."""


class Session:
    """The state of one client process. Only the coordinator's event loop uses this object."""

    def __init__(self, token: bytes) -> None:
        self.token = token
        self.handles: dict[int, Handle] = {}
        self.opening: set[int] = set()
        """The numbers of the handles that are waiting for the accumulator to be ready."""
        self.takes: dict[int, Take] = {}
        self.cancelled: deque[int] = deque(maxlen=_MAX_CANCELLED)
        """The numbers of canceled takes, gradients and other requests.

        Ray may reorder calls, so a request can arrive after its cancellation.
        """
        self.waiting: dict[int, Deadline] = {}
        """The deadlines of the submissions that may have to wait under the memory limit, by gradient number."""
        self.held: dict[int, Deadline] = {}
        """The deadlines of the replies that wait for their worker's next step, by gradient number."""
        self.workers: set[Worker] = set()
        self.ended = asyncio.Event()
        self.watch: asyncio.Future[Any] | None = None
        """The asyncio task that waits for the process to die."""

    @property
    def is_live(self) -> bool:
        """Whether `watch` has been started and the session has not ended."""
        return self.watch is not None and not self.ended.is_set()

    def forget_take(self, number: int) -> None:
        """Forget a take and release its gradients. The take can then no longer be undone."""
        self.takes.pop(number).queued.round = None

    def forget_delivered(self) -> list[int]:
        """Forget all takes whose acknowledgment has been answered, and return their numbers."""
        numbers = [number for number, take in self.takes.items() if take.is_answered]
        for number in numbers:
            self.forget_take(number)
        return numbers
