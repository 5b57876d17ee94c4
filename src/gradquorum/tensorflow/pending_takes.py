"""The takes that operations of TensorFlow have begun on an accumulator of this library."""

from __future__ import annotations

import atexit
import concurrent.futures
import functools
import logging
import weakref
from abc import ABC, abstractmethod
from collections.abc import Callable, Iterable
from typing import Any

import numpy as np
from numpy.typing import NDArray

from gradquorum.api.internal import submit_take_if
from gradquorum.core.errors import CancelledError
from gradquorum.core.system.clock import monotonic
from gradquorum.core.system.threads import Daemon, SignalSafeEvent
from gradquorum.tensorflow.run_finalizers import run_token

_logger = logging.getLogger("gradquorum")
_POLL_SECONDS = 0.001
"""How often a take looks whether a round that was read is on the way: its mark is in memory and wakes nobody."""
_RESOLVE_SECONDS = 1.0
"""How long a call, or the end of the program, waits until it is known what became of the rounds of ended runs."""


class _Undelivered(CancelledError):
    """Nobody has got a round, which goes back."""


class AbstractListener(ABC):
    """What is told of the takes of a `PendingTakes`, in any thread and in this order."""

    @abstractmethod
    def ended(self, number: int) -> None:
        """A round has come for a take, or an error: there is something to read. Called once at most."""

    @abstractmethod
    def delivered(self, number: int) -> None:
        """The accumulator knows that a round was delivered, or could not be told. Called once at most."""

    @abstractmethod
    def gone(self, number: int) -> None:
        """The run of a take has ended, and so has the take: nobody asks for it any more."""


class _Take:
    """One take of which an operation is to read the round."""

    future: concurrent.futures.Future[Any]

    def __init__(self, announce: Callable[[], None], token: NDArray[np.int64], is_marked: Callable[[], bool]) -> None:
        self.has_ended = False
        """The round has come, or an error. Set before it is announced."""
        self.is_marked = is_marked
        self.run_ended = SignalSafeEvent()
        """Open once its run has ended."""
        self.resolved = SignalSafeEvent()
        """Open once it is known what became of it, or somebody has waited long enough for that."""
        self.is_done = False
        """All that there was to announce has been announced."""
        self._announce = announce
        self._token = weakref.ref(token)
        self._offered: Any = None

    @property
    def is_abandoned(self) -> bool:
        """Whether its run has ended without the round."""
        return self._token() is None and not self.is_marked()

    def end(self) -> None:
        """Announce, once, that a round or, in the future, an error is there."""
        if not self.has_ended:
            self.has_ended = True
            self._announce()

    def offer(self, result: Any) -> None:
        """Wait until the round is delivered: in the thread of the take.

        Raises:
            _Unfetched: it will not be.
        """
        self._offered = result
        self.end()
        while not self.is_marked():
            if self.run_ended.wait(_POLL_SECONDS) and not self.is_marked():
                raise _Undelivered("take_grad: the run of the operation ended before it had the round, which went back")

    def read(self) -> Any:
        """Return the round, which is delivered once its lifeline is marked, or raise what ended the take."""
        return self.future.result() if self._offered is None else self._offered


_open: set[_Take] = set()
"""Those of all accumulators of which it is not known yet what became of them."""


def _wait(takes: Iterable[_Take]) -> None:
    """Wait a moment until it is known what became of some takes."""
    until = monotonic() + _RESOLVE_SECONDS
    for take in takes:
        take.resolved.wait(max(until - monotonic(), 0.0))
        take.resolved.set()


@atexit.register
def _finish() -> None:
    """Wait until the servers know which rounds were delivered, which would come again otherwise."""
    _wait([take for take in tuple(_open) if take.is_marked()])


class PendingTakes:
    """The takes of one accumulator, by number. Each is in the accumulator's line as soon as it has begun.

    A take is several operations, the first begins it and one reads its round, and their run may end before the last.
    So a lifeline goes from the first to the last: if it is cut unmarked, the take leaves its line, and a round that has
    come for it goes back to the accumulator. It can neither be lost nor keep others waiting.

    That happens in threads of ours: where TensorFlow lets go of a lifeline, Python drops a KeyboardInterrupt. Whoever
    uses the accumulator next waits for it.

    Takes end in any thread at any moment, so there is no lock: each change of a set or dict is one call of its own.
    """

    def __init__(self, accumulator: Any, listener: AbstractListener) -> None:
        self._acc = accumulator
        self._listener = listener
        self._takes: dict[int, _Take] = {}

    def after_cleanup(self) -> Any:
        """Return the accumulator, once no take is in its line, and no round away, whose run has ended."""
        if self._takes:
            _wait([take for take in tuple(self._takes.values()) if take.is_abandoned])
        return self._acc

    def begin(self, number: int, num_required: Any) -> NDArray[np.int64]:
        """Begin the take of a new number, and return its lifeline."""
        accumulator = self.after_cleanup()
        token, is_marked = run_token(functools.partial(self._finalize, number))
        take = _Take(functools.partial(self._listener.ended, number), token, is_marked)
        take.future = submit_take_if(accumulator, num_required, take.offer)
        self._takes[number] = take
        _open.add(take)
        take.future.add_done_callback(lambda _: self._done(number, take))
        return token

    def has_ended(self, number: int) -> bool:
        """Whether there is something to read."""
        return self._takes[number].has_ended

    def read(self, number: int) -> Any:
        """Return the round of a take that has ended. It is delivered when the lifeline is marked, if ever.

        Raises:
            GradQuorumError: what ended the take.
        """
        return self._takes[number].read()

    def _done(self, number: int, take: _Take) -> None:
        take.end()
        try:
            if take.is_marked():
                if take.future.exception() is not None:
                    words = "a round was delivered, but where it lives does not know; it may come again"
                    _logger.warning("take_grad: %s", words)
                self._listener.delivered(number)
        finally:  # not before: the listener calls TensorFlow, which must not go on when the program has ended
            _open.discard(take)
            take.resolved.set()
        take.is_done = True
        self._forget(number, take)

    def _finalize(self, number: int, _is_marked: bool) -> None:
        take = self._takes.get(number)
        if take is None:  # it could not begin
            return
        take.run_ended.set()
        if not take.has_ended:
            Daemon(take.future.cancel, "withdrawal").start()  # it may take long if a server does not answer
        self._forget(number, take)

    def _forget(self, number: int, take: _Take) -> None:
        """Forget a take that is done and whose run has ended, whichever came last."""
        if take.is_done and take.run_ended.is_open and self._takes.pop(number, None) is not None:
            self._listener.gone(number)
