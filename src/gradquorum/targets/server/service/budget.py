"""The server-wide memory limit, `max_bytes`.

When the limit is reached, an apply waits until a take frees memory. If no take can free enough, the apply raises. The
apply gets its shared memory buffer only after the wait, so a waiting apply holds no memory that others need.

A finished take's gradients stay in memory for as long as its client can retract the take.
"""

from __future__ import annotations

from gradquorum.core.errors import CancelledError
from gradquorum.core.rounds.budget import check_may_wait, rejection_reason
from gradquorum.core.rounds.records import ApplyOptions
from gradquorum.core.rounds.waiters import Handle
from gradquorum.core.system.clock import Deadline, monotonic
from gradquorum.core.system.locks import new_lock, new_rlock
from gradquorum.core.system.threads import SignalSafeEvent
from gradquorum.targets.channel import BrokenChannel
from gradquorum.targets.server.protocol.memory import SharedMemory
from gradquorum.targets.server.service.buffers import BufferPool
from gradquorum.targets.server.service.peer import Peer
from gradquorum.targets.server.service.registry import AccumulatorRegistry, HostedAccumulator

_POLL_SECONDS = 0.05
_RETRACTABLE_POLL_SECONDS = 0.01
"""The polling interval while a retractable take is about to free its memory."""


class MemoryBudget:
    """The memory accounting for a server's accumulators and connections. It applies backpressure at `max_bytes`.

    Guarded by ``_peers_lock``: ``_orphaned`` and ``peers``. ``peers`` is immutable, so reading it needs no lock.
    Guarded by ``_poll_lock``: ``_known_full``.

    Each blocked apply polls for free memory under ``_poll_lock``. If another gradient is about to arrive, the apply
    keeps waiting instead of raising, because that gradient may let a take finish and free memory.
    """

    def __init__(self, registry: AccumulatorRegistry, max_bytes: int | None, server_ended: SignalSafeEvent) -> None:
        self.max_bytes = max_bytes
        self.memory = SharedMemory()
        self.peers: frozenset[Peer] = frozenset()
        """The open connections."""
        self.waiting: dict[Peer, int] = {}
        """The bytes that each blocked apply needs. Setting or popping an entry needs no lock."""
        self._registry = registry
        self._server_ended = server_ended
        self._peers_lock = new_rlock()
        self._orphaned: list[BufferPool] = []
        """The buffer pools of closed connections whose gradients are still in an accumulator."""
        self._poll_lock = new_lock()
        self._known_full = 0.0, 0
        """The result of the last failed poll, as `(expiry, size)`.

        Until `expiry`, blocked applies that need at least `size` bytes skip their polls.
        """

    # Accounting

    def add_peer(self, peer: Peer) -> None:
        """Count the memory of a new connection."""
        with self._peers_lock:
            self.peers |= {peer}

    def remove_peer(self, peer: Peer) -> None:
        """Remove a closed connection. Its buffers are still counted while accumulators hold them."""
        with self._peers_lock:
            self.peers -= {peer}
            self._orphaned = [pool for pool in (*self._orphaned, peer.buffers) if pool.zero_copy_bytes]

    @property
    def held_bytes(self) -> int:
        """The bytes of shared memory, plus the bytes of gradients that accumulators hold outside shared memory."""
        gradients = sum(peer.take.retractable_bytes for peer in self.peers)
        gradients += sum(state.held_bytes for state in self._registry.holders())
        with self._peers_lock:
            pools = [*(peer.buffers for peer in self.peers), *self._orphaned]
        # Subtract the gradients that are in shared memory, so that they are not counted twice. Read `shared` after
        # `gradients`, or a gradient that arrives between the two reads would be added but not subtracted.
        shared = sum(pool.zero_copy_bytes for pool in pools)
        return self.memory.num_bytes + max(gradients - shared, 0)

    @property
    def retractable_since(self) -> float:
        """The time at which the oldest retractable take finished, or infinity if there is no such take."""
        return min((peer.take.acknowledged_at for peer in self.peers if peer.take.acknowledged), default=float("inf"))

    def has(self, num_bytes: int) -> bool:
        """Return whether `num_bytes` more bytes fit in the budget."""
        return self.max_bytes is None or self.held_bytes + num_bytes <= self.max_bytes

    def reclaim(self) -> None:
        """Free the buffers whose gradients the accumulators no longer need."""
        for peer in self.peers:
            peer.buffers.reclaim()

    def recall(self) -> None:
        """Free the idle buffers that clients keep for future gradients."""
        for peer in self.peers:
            peer.buffers.recall()

    # Backpressure

    def wait(
        self,
        peer: Peer,
        hosted: HostedAccumulator,
        handle: Handle,
        num_bytes: int,
        deadline: Deadline,
        options: ApplyOptions,
    ) -> None:
        """Wait until `num_bytes` more bytes fit, or until the gradient would be dropped anyway, for example as stale.

        `hosted` is the accumulator. Its option `on_full` says whether applies "block" or "raise" at the limit.

        Raises:
            ResourceExhaustedError: the bytes do not fit and `on_full` is "raise", or no take can free enough memory.
            DeadlineExceededError: the deadline has passed.
            CancelledError: the client's accumulator object (`handle`) was closed during the wait.
            BrokenChannel: the client has disconnected.
        """
        if self.has(num_bytes):
            return
        # A retractable take frees its memory soon, so even an apply with on_full="raise" waits for that memory. To keep
        # the wait short, such an apply ignores the takes that finish after `cutoff`.
        cutoff = float("inf") if hosted.spec.options.on_full == "block" else monotonic()
        try:
            while not hosted.state.drops(options.local_step, options.worker, options.sequence):
                seconds = self._poll(peer, hosted, num_bytes, deadline, cutoff)
                if seconds is None:
                    return
                self._server_ended.wait(seconds)
                if handle.closed:  # Check this first, because a closing server also shuts the channel down.
                    raise CancelledError("apply was cancelled while it waited for memory")
                if peer.channel.at_end:  # The client has abandoned the apply, so its gradient must not be added.
                    raise BrokenChannel("the client has given up")
        finally:
            self.waiting.pop(peer, None)

    def _poll(
        self, peer: Peer, hosted: HostedAccumulator, num_bytes: int, deadline: Deadline, cutoff: float
    ) -> float | None:
        """Return None if the bytes fit, or else the seconds until the next poll. Raise as `wait` does."""
        limit = self.max_bytes
        assert limit is not None
        with self._poll_lock:
            until, too_many = self._known_full
            if peer in self.waiting and num_bytes >= too_many and not deadline.passed and monotonic() < until:
                return deadline.left(_POLL_SECONDS)
            self._known_full = 0.0, 0
            self.waiting[peer] = num_bytes
            versions = self._registry.versions
            # Read `retractable_since` before `held_bytes`. In the other order, a take could free its memory between the
            # two reads. We would then count that memory as held, but would not expect it to be freed.
            frees_soon = num_bytes <= limit and not deadline.passed and self.retractable_since < cutoff
            for free in (self.reclaim, self.recall):
                free()
                held = self.held_bytes
                if held + num_bytes <= limit:
                    # Delete the entry before releasing the lock. Otherwise another apply could conclude that our
                    # gradient is still blocked, and raise instead of waiting for it.
                    del self.waiting[peer]
                    return None
            if frees_soon:
                self._known_full = monotonic() + _RETRACTABLE_POLL_SECONDS, num_bytes
                return _RETRACTABLE_POLL_SECONDS
            why = rejection_reason(num_bytes, limit, block=hosted.spec.options.on_full == "block")
            if why is None and not self._expects_gradients(limit - held):
                stuck = {state: state.why_stuck() for state in self._registry.holders()}
                if versions != self._registry.versions or held > self.held_bytes:
                    return 0.0  # The state changed between the reads, so poll again.
                if stuck and None not in stuck.values():
                    reason = stuck.get(hosted.state) or next(iter(stuck.values()))
                    why = rejection_reason(num_bytes, limit, block=True, stuck=reason)
            if why is None:
                self._known_full = monotonic() + _POLL_SECONDS, num_bytes
        usage = f"the server holds {held} of max_bytes={limit} bytes"
        check_may_wait(why, deadline, usage, needed_bytes=num_bytes, held_bytes=held, max_bytes=limit)
        return deadline.left(_POLL_SECONDS)

    def _expects_gradients(self, free_bytes: int) -> bool:
        """Return whether a gradient is about to arrive. Ignore blocked applies that need more than `free_bytes`."""
        waiting = self.waiting.copy()
        return any(peer.is_applying and waiting.get(peer, free_bytes) <= free_bytes for peer in self.peers)
