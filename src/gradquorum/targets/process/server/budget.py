"""Room in a server: an apply waits until takes have made some, or hears why none will.

Nobody waits with a gradient in a block, which would keep room from others that wait.

What a single round may hold is the round's own affair: see `gradquorum.core.rounds.budget`.
"""

from __future__ import annotations

import threading
from typing import TYPE_CHECKING

from gradquorum.core.errors import CancelledError, DeadlineExceededError, ResourceExhaustedError
from gradquorum.core.rounds.records import ApplyOptions
from gradquorum.core.rounds.waiters import Handle
from gradquorum.core.system.clock import Deadline, monotonic
from gradquorum.targets.process.protocol.channel import BrokenChannel
from gradquorum.targets.process.server.registry import HostedRound

if TYPE_CHECKING:
    from gradquorum.targets.process.server.connection import Link
    from gradquorum.targets.process.server.service import Service

_POLL_SECONDS = 0.05
_SETTLE_SECONDS = 0.01


class MemoryBudget:
    """How much a server may hold, and who waits to add to it.

    Guarded by ``_looking``: ``_full``. One thread looks at a time. If it finds room, it leaves ``wanting`` before the
    next one looks, which then knows that a gradient is on its way.
    """

    def __init__(self, server: Service, max_bytes: int | None) -> None:
        self.max_bytes = max_bytes
        self._server = server
        self._looking = threading.Lock()
        self._full = 0.0, 0
        """A moment, and bytes: until then nobody who waits for so many or more needs to look, as somebody just has."""
        self.waiting: dict[Link, int] = {}
        """Those that wait, and for how many bytes. To set or pop one needs no lock."""

    def has(self, num_bytes: int) -> bool:
        """Return whether the server may hold so much more."""
        return self.max_bytes is None or self._server.held_bytes + num_bytes <= self.max_bytes

    def wait(
        self,
        link: Link,
        hosted: HostedRound,
        handle: Handle,
        num_bytes: int,
        deadline: Deadline,
        options: ApplyOptions,
    ) -> None:
        """Wait until the server may hold so much more, if the round's spec says that one waits.

        A gradient that the round will drop, as the terms tell, needs no room.

        Raises:
            ResourceExhaustedError: there is no room, and the round does not wait, or no take can free enough.
            DeadlineExceededError: it is too late to wait.
            CancelledError: the handle was closed meanwhile.
            BrokenChannel: the client has given up.
        """
        if self.has(num_bytes):
            return
        # Who does not wait for takes may have to wait for those that have ended, but not for one after the other.
        settled_at = float("inf") if hosted.spec.options.on_full == "block" else monotonic()
        try:
            while not hosted.round.drops(options.local_step, options.worker, options.sequence):
                seconds = self._look(link, hosted, num_bytes, deadline, settled_at)
                if seconds is None:
                    return
                self._server.wait(seconds)
                if handle.closed:  # first: a server that closes ends what it receives
                    raise CancelledError("apply was cancelled while it waited for room")
                if link.channel.at_end:  # what the client gave up must not count
                    raise BrokenChannel("the client has given up")
        finally:
            self.waiting.pop(link, None)

    def _look(
        self, link: Link, hosted: HostedRound, num_bytes: int, deadline: Deadline, settled_at: float
    ) -> float | None:
        """Return None if there is room, else after how many seconds to look again; the errors are those of `wait`."""
        server, most = self._server, self.max_bytes
        assert most is not None
        with self._looking:
            until, too_many = self._full
            if link in self.waiting and num_bytes >= too_many and not deadline.passed and monotonic() < until:
                return deadline.left(_POLL_SECONDS)
            self._full = 0.0, 0
            self.waiting[link] = num_bytes
            versions = server.rounds.versions
            # A round that has arrived, and may still be given back, frees memory soon, or has done so when we look.
            is_settling = num_bytes <= most and not deadline.passed and server.retractable_since < settled_at
            for free in (server.reclaim, server.recall):
                free()
                held = server.held_bytes
                if held + num_bytes <= most:
                    del self.waiting[link]
                    return None
            if is_settling:
                self._full = monotonic() + _SETTLE_SECONDS, num_bytes
                return _SETTLE_SECONDS
            why = None
            if num_bytes > most:
                why = "no take can make room for it"
            elif hosted.spec.options.on_full != "block":
                why = "take the round first, or use on_full='block'"
            elif not self._expects_gradients(most - held):
                stuck = {other: other.round.why_stuck() for other in server.rounds.all() if other.round.held_bytes}
                if versions != server.rounds.versions or held > server.held_bytes:
                    return 0.0  # what was seen may never have been so at one moment
                if stuck and None not in stuck.values():
                    why = f"no take can free memory: {stuck.get(hosted) or next(iter(stuck.values()))}"
            if why is None:
                self._full = monotonic() + _POLL_SECONDS, num_bytes
        figures = f"the server holds {held} of max_bytes={most} bytes and the gradient needs {num_bytes}"
        if why is not None:
            raise ResourceExhaustedError(
                f"no room for the gradient: {figures}; {why}", needed_bytes=num_bytes, held_bytes=held, max_bytes=most
            )
        if deadline.passed:
            raise DeadlineExceededError(
                f"apply: no room within {deadline.timeout} s: {figures}", have=held, need=num_bytes
            )
        return deadline.left(_POLL_SECONDS)

    def _expects_gradients(self, room: int) -> bool:
        """Return whether gradients are on their way to a round. Those that wait for more bytes than that are not."""
        wanting = self.waiting.copy()
        return any(link.is_offering and wanting.get(link, room) <= room for link in self._server.links())
