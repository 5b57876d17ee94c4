"""Ends a blocking call in the accumulator server when the client that made the call disconnects.

A server thread that waits inside an accumulator cannot watch the client's socket. So the thread waits in short slices
of time, and checks the socket between them.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import TypeVar

from gradquorum.core.errors import DeadlineExceededError
from gradquorum.core.rounds.pacing import Wait
from gradquorum.core.rounds.records import Start
from gradquorum.core.rounds.state import AccumulatorState
from gradquorum.core.rounds.waiters import Handle
from gradquorum.core.system.clock import Deadline, monotonic
from gradquorum.targets.channel import HEARTBEAT_SECONDS, BrokenChannel, Channel

T = TypeVar("T")


class _Slice(Deadline):
    """The deadline of one slice. Its `timeout` attribute is that of the whole call, for use in error messages."""

    __slots__ = ("_channel",)

    def __init__(self, whole: Deadline, channel: Channel) -> None:
        super().__init__(whole.timeout)
        self.at = min(whole.at, monotonic() + HEARTBEAT_SECONDS)
        self._channel = channel

    def check(self) -> None:
        if self._channel.at_end:
            raise BrokenChannel("the client has given up")


def wait_while_connected(channel: Channel, deadline: Deadline, call: Callable[[Deadline], T]) -> T:
    """Retry a blocking call with short deadlines until it returns or the real deadline passes.

    Raises:
        BrokenChannel: the client has disconnected.
    """
    while True:
        part = _Slice(deadline, channel)
        try:
            return call(part)
        except DeadlineExceededError:
            if deadline.passed:
                raise
        part.check()


def wait_for_step(channel: Channel, state: AccumulatorState, handle: Handle, wait: Wait) -> Start:
    """Wait until a client's worker may begin its next step, and return what it begins with."""
    wait_while_connected(
        channel, wait.deadline, lambda part: state.publication.wait(handle, wait.step, part, wait.seconds_left)
    )
    return wait.start
