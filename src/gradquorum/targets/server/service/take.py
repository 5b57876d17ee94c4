"""The server's side of a take from a client process.

The server puts a `QueuedTake` for the take in the accumulator's queue, and waits until the take is assigned a round.
Meanwhile, it watches the socket for a cancellation. It then sends the round's mean or sum, and the client acknowledges
this result.
"""

from __future__ import annotations

import contextlib
import functools
import os
import select

from gradquorum.core.errors import no_descriptor
from gradquorum.core.rounds.records import Merged
from gradquorum.core.rounds.stalls import expire
from gradquorum.core.rounds.waiters import Handle, QueuedTake
from gradquorum.core.system.clock import Deadline, monotonic
from gradquorum.core.values.text import to_worker
from gradquorum.targets.channel import BrokenChannel, Channel
from gradquorum.targets.futures import reclaim_abandoned
from gradquorum.targets.server.protocol.codec import FROM_CLIENT, encode
from gradquorum.targets.server.protocol.control import to_positions
from gradquorum.targets.server.protocol.layout import result_parts, write, write_file
from gradquorum.targets.server.protocol.memory import as_bytes
from gradquorum.targets.server.protocol.messages import Cancel, Detached, Queued, Take, Taken, Withdrawn
from gradquorum.targets.server.service.registry import HostedAccumulator

INLINE_BYTES = 1 << 15
"""Results up to this size are sent inside the message, because copying them is cheaper than new shared memory."""
_LONG_SECONDS = 1e6
"""The longest single wait. It keeps the timeout of `poll` finite."""


class ServerTake:
    """The current take of one connection, which has at most one take at a time.

    Only the connection's thread calls the methods. Other threads may read the public attributes.
    """

    def __init__(self, channel: Channel) -> None:
        self._channel = channel
        self._hosted: HostedAccumulator | None = None
        """The accumulator that the take reads from."""
        self._queued: QueuedTake | None = None
        """The take's entry in the queue, which is kept until the take is final. It has the round."""
        self._number = 0
        """The number that the client gave this take, and passes to `retract`."""
        self.acknowledged = False
        self.acknowledged_at = 0.0
        """The time of the acknowledgment, on the monotonic clock."""
        self._event: int | None = None
        """An eventfd that is signaled when the take gets a round or an error."""
        self._poll = select.poll()

    @property
    def in_flight(self) -> bool:
        """Whether a take has begun and is not acknowledged yet."""
        return self._queued is not None and not self.acknowledged

    @property
    def retractable_bytes(self) -> int:
        """The size of the zero-copy gradients that stay in workers' shared memory in case the take is retracted."""
        queued = self._queued if self.acknowledged else None
        detached = None if queued is None else queued.round
        return 0 if detached is None else sum(each.num_bytes for each in detached.contributions if each.is_zero_copy)

    def take(self, hosted: HostedAccumulator, handle: Handle, message: Take) -> tuple[Taken, int | None] | Withdrawn:
        """Wait for a round, and return the reply and the descriptor of its shared memory, if any.

        Raises:
            GradQuorumError: any error that a local take would raise.
            BrokenChannel: the client is gone. Nothing has changed.
        """
        if self.in_flight:
            raise BrokenChannel("the last round has not been acknowledged")
        self.finalize()
        if self._event is None:
            try:
                self._event = os.eventfd(0, os.EFD_CLOEXEC | os.EFD_NONBLOCK)
            except OSError as error:
                raise no_descriptor("the server", error) from error
            self._poll.register(self._event, select.POLLIN)
            self._poll.register(self._channel.fileno(), select.POLLIN)
        wake = functools.partial(os.eventfd_write, self._event, 1)
        queued = QueuedTake(handle, num_required=message.num_required, exact=message.exact, wake=wake)
        self._hosted, self._queued, self.acknowledged = hosted, queued, False
        self._number = message.number
        try:
            hosted.state.enqueue(queued)
            if message.announce:
                self._channel.send(encode(Queued()))
            if self._wait(hosted, queued, Deadline(message.timeout)):
                self._queued = None
                return Withdrawn()
            queued.raise_error()
            assert queued.round is not None
            hosted.save()  # Checkpoint before replying, so that a restarted server delivers the same round again.
            if message.announce:
                self._channel.send(encode(Detached()))  # Tell the client that it is too late to cancel.
            return self._reply(hosted, hosted.core.merge(queued.round))
        except BaseException:
            self.roll_back()
            raise

    def _wait(self, hosted: HostedAccumulator, queued: QueuedTake, deadline: Deadline) -> bool:
        """Wait until the take has a round or an error. Return True if the client canceled the take first."""
        while not queued.decided:
            has_message = self._channel.has_read_ahead
            seconds = 0 if has_message else queued.seconds_to_wait(deadline.left(_LONG_SECONDS))
            ready = dict(self._poll.poll(seconds * 1000))
            if self._event in ready:
                with contextlib.suppress(BlockingIOError):
                    os.eventfd_read(self._event)
            elif ready or has_message:
                if not isinstance(FROM_CLIENT.decode(self._channel.receive()), Cancel):
                    raise BrokenChannel("the client has given up")
                if hosted.state.withdraw(queued):
                    return True
            elif deadline.passed:
                expire(hosted.state, queued)
            else:
                hosted.state.serve()
        return False

    def _reply(self, hosted: HostedAccumulator, merged: Merged) -> tuple[Taken, int | None]:
        parts, arrays, num_bytes = result_parts(hosted.members, merged.members)
        inline: bytearray | None = None
        descriptor: int | None = None
        if num_bytes <= INLINE_BYTES:
            inline = bytearray(num_bytes)
            write(as_bytes(inline), arrays)
        else:
            descriptor = write_file(arrays)
        workers = tuple(to_worker(worker) for worker in merged.workers)
        taken = Taken(parts, num_bytes, inline, merged.num_gradients, merged.step, workers, merged.left_out)
        if merged.positions is not None:
            taken.weight, taken.metrics, taken.batches = merged.weight, merged.metrics, merged.batches
            taken.positions = to_positions(merged.positions.items())
        return taken, descriptor

    def acknowledge(self) -> None:
        """Mark the round as delivered. It can still be retracted until `finalize`.

        Raises:
            BrokenChannel: no round is awaiting acknowledgment.
        """
        if not self.in_flight or self._queued is None or self._hosted is None or self._queued.round is None:
            raise BrokenChannel("nothing to acknowledge")
        self._hosted.state.deliver(self._queued)
        self.acknowledged_at, self.acknowledged = monotonic(), True
        self._hosted.try_to_save()

    def roll_back(self) -> None:
        """Roll the take back and keep its round for the next take, because the result never reached the caller."""
        queued, self._queued = self._queued, None
        was_delivered, self.acknowledged = self.acknowledged, False
        if queued is None or self._hosted is None:
            return
        self._hosted.state.abandoned.append(queued)
        reclaim_abandoned(self._hosted.state)
        if was_delivered:
            self._hosted.try_to_save()

    def retract(self, number: int) -> None:
        """Roll back the take with this number, unless it is final."""
        if number == self._number:
            self.roll_back()

    def finalize(self) -> None:
        """Make an acknowledged take final, and free its gradients."""
        if self.acknowledged and self._queued is not None:
            self._queued.round = None
            self._queued = None
            self.acknowledged = False

    def end(self) -> None:
        """Clean up after the connection has closed, and roll back an unacknowledged take."""
        self.finalize()
        self.roll_back()  # After this, nothing signals the eventfd any more.
        if self._event is not None:
            os.close(self._event)
            self._event = None
