"""Tracking of the takes that TensorFlow operations have queued in a gradquorum accumulator."""

from __future__ import annotations

import atexit
import concurrent.futures
import functools
import logging
import weakref
from abc import ABC, abstractmethod
from collections.abc import Callable, Iterable
from typing import Any, cast

import numpy as np
from numpy.typing import NDArray

from gradquorum.core.errors import CancelledError
from gradquorum.core.system.clock import monotonic
from gradquorum.core.system.threads import Daemon, SignalSafeEvent
from gradquorum.targets.local import ImmediateTake, LocalClient
from gradquorum.tensorflow.callbacks.run_finalizers import run_token

_logger = logging.getLogger("gradquorum")
_POLL_SECONDS = 0.001
"""How often to check whether a run token is marked. Polling is needed because marking a token wakes no thread."""
_RESOLVE_SECONDS = 1.0
"""How long to wait, after a run has ended, for the accumulator to complete or roll back the run's take."""


class _Undelivered(CancelledError):
    """The run ended before it received the result, so the take is rolled back."""


class AbstractListener(ABC):
    """Callbacks for each take, which is identified by `number`. They run in the order below, in any thread."""

    @abstractmethod
    def ended(self, number: int) -> None:
        """Handle a take that now has a result or an error to read. Called at most once."""

    @abstractmethod
    def delivered(self, number: int) -> None:
        """Handle a take whose run has received the result. Called at most once.

        By then, the accumulator has been told that the result arrived, unless that message failed.
        """

    @abstractmethod
    def gone(self, number: int) -> None:
        """Forget a take, because the accumulator and the run are both done with it. Its number is not used again."""


class _Take:
    """The state of one take."""

    future: concurrent.futures.Future[Any]

    def __init__(self, announce: Callable[[], None], token: NDArray[np.int64], is_marked: Callable[[], bool]) -> None:
        self.has_ended = False
        """Whether the result or an error has arrived. This is set before the listener is notified."""
        self.is_marked = is_marked
        self.run_ended = SignalSafeEvent()
        """Set when the take's run has ended."""
        self.resolved = SignalSafeEvent()
        """Set when the take was delivered or rolled back, or when `_wait` gave up on it."""
        self.is_done = False
        """Whether the listener has received every call except `gone`."""
        self._announce = announce
        self._token = weakref.ref(token)
        self._offered: Any = None
        """The result, once `offer` has received it."""

    @property
    def is_abandoned(self) -> bool:
        """Whether the run ended before it received the result."""
        return self._token() is None and not self.is_marked()

    def end(self) -> None:
        """Notify the listener, at most once, that the result or an error has arrived."""
        if not self.has_ended:
            self.has_ended = True
            self._announce()

    def offer(self, result: Any) -> None:
        """Store the result for `read`, and wait until the run has received it.

        The accumulator calls this in a background thread. It rolls the take back if this method raises.

        Raises:
            _Undelivered: the run ended first.
        """
        self._offered = result
        self.end()
        while not self.is_marked():
            if self.run_ended.wait(_POLL_SECONDS) and not self.is_marked():
                raise _Undelivered("take_grad: the run ended before it received the result; the gradients are kept")

    def read(self) -> Any:
        """Return the result, or raise the take's error."""
        return self.future.result() if self._offered is None else self._offered


_open: set[_Take] = set()
"""The takes that are not yet delivered, rolled back or withdrawn, across all accumulators."""


def _wait(takes: Iterable[_Take]) -> None:
    """Wait briefly until the takes are delivered or rolled back."""
    until = monotonic() + _RESOLVE_SECONDS
    for take in takes:
        take.resolved.wait(max(until - monotonic(), 0.0))
        take.resolved.set()


def wait_for_deliveries() -> None:
    """Wait until the accumulators know the fate of every take that has a result, or whose run has ended.

    An accumulator still holds a round for a moment after the run has received it. A checkpoint of that moment would
    apply the round twice. All takes count, because several handles may share one accumulator.
    """
    _wait([take for take in tuple(_open) if take.has_ended or take.is_abandoned])


@atexit.register
def _finish() -> None:
    """Wait until the accumulators know which results were received. Otherwise they could return those results again."""
    _wait([take for take in tuple(_open) if take.is_marked()])


class PendingTakes:
    """The pending takes of one accumulator, by number. A take joins the accumulator's queue as soon as it begins.

    One TensorFlow operation queues the take and returns the run token. Later operations read the result and mark the
    token. If TensorFlow frees an unmarked token, the run has ended early. The take is then withdrawn from the queue, or
    rolled back if it has a result. A run that ends early therefore neither loses gradients nor blocks other takes.

    A weak reference detects that the token is freed. Its callback does not run the cleanup, because Python would
    swallow a KeyboardInterrupt there. Background threads run the cleanup, and the next call on the accumulator waits
    for them.

    Takes can end in any thread at any time. No lock is needed, because each change to a set or dict is one atomic call.
    """

    def __init__(
        self, accumulator: Any, listener: AbstractListener, before_take: Callable[[Any], None] = lambda _: None
    ) -> None:
        self._acc = accumulator
        self._listener = listener
        self._before_take = before_take
        self._takes: dict[int, _Take] = {}
        self.check: Callable[[], None] | None = None
        """Raises to reject a take before it begins."""

    def after_cleanup(self) -> Any:
        """Wait until the takes of runs that ended early are withdrawn or rolled back. Then return the accumulator."""
        if self._takes:
            _wait([take for take in tuple(self._takes.values()) if take.is_abandoned])
        return self._acc

    def before_take(self, num_required: object) -> None:
        """Run the checks of a take that is about to begin."""
        if self.check is not None:
            self.check()
        self._before_take(num_required)

    def begin(self, number: int, num_required: Any) -> NDArray[np.int64]:
        """Queue a take under a new number, and return its run token."""
        accumulator = self.after_cleanup()
        self.before_take(num_required)
        token, is_marked = run_token(functools.partial(self._finalize, number))
        take = _Take(functools.partial(self._listener.ended, number), token, is_marked)
        take.future = accumulator._submit_take_if(num_required, take.offer)
        self._takes[number] = take
        _open.add(take)
        # The future keeps its callback. If that referred to the take, the cycle would keep the result in memory.
        take.future.add_done_callback(lambda _: self._done(number, self._takes[number]))
        return token

    def take_now(self, number: int, num_required: Any) -> tuple[NDArray[np.int64], Any] | None:
        """Take a round in this thread, and return the run token and the result. Return None instead of waiting.

        The accumulator must be in this process. The listener is not called. The round is delivered or rolled back when
        the token is freed.
        """
        accumulator = self.after_cleanup()
        self.before_take(num_required)
        client = cast(LocalClient, accumulator._client)
        immediate = client.immediate_take(accumulator._check_take(num_required, False))
        try:
            merged = immediate.begin()
            if merged is None:
                immediate.abandon()
                return None
            result = accumulator._build(merged)
            token, is_marked = run_token(functools.partial(self._resolve, number, immediate))
            take = self._takes[number] = _Take(lambda: None, token, is_marked)
            take.end()
            _open.add(take)
            return token, result
        except BaseException:
            immediate.abandon()
            raise

    def has_ended(self, number: int) -> bool:
        """Return whether the take has a result or an error to read."""
        return self._takes[number].has_ended

    def read(self, number: int) -> Any:
        """Return the result of a take that has ended. The result counts as delivered only once the token is marked.

        Raises:
            GradQuorumError: the take failed.
        """
        return self._takes[number].read()

    def _resolve(self, number: int, immediate: ImmediateTake, is_marked: bool) -> None:
        """Deliver or roll back the round of `take_now`, because its token was freed."""
        if is_marked:
            immediate.deliver()
        else:
            immediate.abandon()
        take = self._takes.pop(number, None)
        if take is not None:  # Ctrl-C may have interrupted `take_now` before it stored the take.
            _open.discard(take)
            take.resolved.set()

    def _done(self, number: int, take: _Take) -> None:
        """Notify the listener after the take's future has completed."""
        take.end()
        try:
            if take.is_marked():
                if take.future.exception() is not None:
                    _logger.warning(
                        "take_grad: a result was delivered, but its delivery could not be confirmed to the "
                        "accumulator; a later call may return the same gradients again"
                    )
                self._listener.delivered(number)
        finally:
            # The next two lines let the process exit (see `_finish`). They must come after the listener's calls, which
            # may use TensorFlow.
            _open.discard(take)
            take.resolved.set()
        take.is_done = True
        self._forget(number, take)

    def _finalize(self, number: int, _is_marked: bool) -> None:
        """Record that the take's run has ended, and withdraw the take if it is still waiting."""
        take = self._takes.get(number)
        if take is None:  # the take failed to begin
            return
        take.run_ended.set()
        if not take.has_ended:
            Daemon(take.future.cancel, "withdrawal").start()  # cancel can block if a server does not answer
        self._forget(number, take)

    def _forget(self, number: int, take: _Take) -> None:
        """Forget a take if it is done and its run has ended."""
        if take.is_done and take.run_ended.is_set and self._takes.pop(number, None) is not None:
            self._listener.gone(number)
