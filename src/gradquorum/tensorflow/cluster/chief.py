"""The background threads of the chief of a `SyncReplicasOptimizer` in a cluster.

The updater thread runs the updates. The watcher thread sends heartbeats to the workers, and pings the parameter
servers. It also warns if a round stays incomplete for long. A `tf.train.Coordinator` stops both threads.
"""

from __future__ import annotations

import contextlib
import logging
import sys
import threading
import time
import weakref
from collections.abc import Iterator
from typing import NamedTuple

import tensorflow as tf

from gradquorum.core.errors import InvalidArgumentError
from gradquorum.core.system.threads import Daemon
from gradquorum.tensorflow.cluster.protocol import ClusterRound, Status

WATCH_SECONDS = 1.0
FIRST_REPORT_SECONDS = 60.0
NEXT_REPORT_SECONDS = 600.0
RETURN_SECONDS = 15.0
"""How long a round waits for a worker that has used up its session, because that worker may yet open another."""

_NO_TIMEOUT = tf.compat.v1.RunOptions(timeout_in_ms=10 * 365 * 86_400_000)
"""Disables the session's timeout, because a timeout could lose a round or interrupt an update. The value is ten years,
because 0 would mean "use the session's timeout".
"""
_logger = logging.getLogger("gradquorum")


class _ReplacedError(InvalidArgumentError):
    """Another chief has started while this one was running."""


_REPLACED = (
    "is_chief: expected one chief, but another worker has started as the chief and has taken over the updates; pass "
    "is_chief=True to make_session_run_hook, or run chief_init_op, in exactly one worker"
)


class _Operations(NamedTuple):
    """The operations that the threads run. They must be built before the graph is finalized."""

    update: tf.Operation
    status: Status
    heartbeat: tf.Operation
    ping: list[tf.Tensor]
    replace_tokens: tf.Operation
    """Refills the token queue until it holds one token for each gradient that the round still needs."""
    num_early_workers: tf.Tensor
    release: tf.Operation
    """Refills the token queue, so that waiting training steps return."""
    abort: tf.Operation
    """Makes all waiting training steps raise the recorded failure."""
    interrupt: tf.Operation
    """Makes a waiting `update` raise `tf.errors.OutOfRangeError`."""
    end: tf.Operation
    """Ends the training. Steps that wait for a token then raise `tf.errors.OutOfRangeError`."""


class _Updater(NamedTuple):
    """The thread that runs the updates of one session."""

    thread: threading.Thread
    is_stopping: threading.Event


class ChiefRunner(tf.compat.v1.train.QueueRunner):  # type: ignore[misc]
    """The queue runner of a cluster's updates. Stopping the coordinator without an error ends the training.

    Args:
        round_: builds the threads' operations, except for `update` and `ping`.
        update: waits for a full round, updates the variables and enqueues tokens.
        ping: operations that fail if a parameter server is lost.

    Attributes:
        replaces_tokens: whether to enqueue extra tokens when a round stalls, so that the other workers can fill it.
    """

    def __init__(self, round_: ClusterRound, update: tf.Operation, ping: list[tf.Tensor]) -> None:
        self.replaces_tokens = False
        self._round = round_
        self._operations = _Operations(
            update=update,
            status=round_.status(),
            heartbeat=round_.heartbeat(),
            ping=ping,
            replace_tokens=round_.replace_tokens(),
            num_early_workers=round_.count_early_workers(),
            release=round_.top_up(round_.num_tokens),
            abort=round_.abort(),
            interrupt=round_.interrupt(),
            end=round_.end(),
        )
        self._started: weakref.WeakKeyDictionary[tf.compat.v1.Session, _Updater] = weakref.WeakKeyDictionary()
        super().__init__(round_.tokens, [update], self._operations.end, self._operations.end)

    def create_threads(
        self,
        sess: tf.compat.v1.Session,
        coord: tf.train.Coordinator | None = None,
        daemon: bool = False,
        start: bool = False,
        *,
        ends_at_stop: bool = True,
    ) -> list[threading.Thread]:
        """Create and return the chief's threads for a session. Return an empty list if they already exist.

        Args:
            sess: the session.
            coord: stops the threads, and gets their errors. Without one, the steps of all workers raise such an error.
            daemon: whether they are daemons.
            start: whether to start them.
            ends_at_stop: whether the training ends when the coordinator stops. If False, the caller must call `end`.
                Our `SessionRunHook` passes False, because a `MonitoredSession` also stops its coordinator when it
                recovers from an error.
        """
        if sess in self._started and not self._started[sess].is_stopping.is_set():
            return []
        coordinator = coord or tf.train.Coordinator()
        is_stopping = threading.Event()
        main_thread = threading.get_ident()
        updater = Daemon(lambda: self._run_updates(sess, coordinator, is_stopping), "updates")
        watcher = Daemon(
            lambda: self._supervise(sess, coordinator, ends_at_stop, main_thread, coord is not None), "watcher"
        )
        self._started[sess] = _Updater(updater, is_stopping)
        for thread in (updater, watcher):
            thread.daemon = daemon
            coordinator.register_thread(thread)
            if start:
                thread.start()
        return [updater, watcher]

    def end(self, session: tf.compat.v1.Session) -> None:
        """Finish an update that is under way, and end the training for all workers."""
        self._stop_updates(session)
        session.run(self._operations.end, options=_NO_TIMEOUT)

    def _run_updates(
        self, session: tf.compat.v1.Session, coord: tf.train.Coordinator, is_stopping: threading.Event
    ) -> None:
        with _reporting_errors(coord):
            try:
                while not is_stopping.is_set():
                    session.run(self._operations.update, options=_NO_TIMEOUT)
            except tf.errors.OutOfRangeError as error:
                if is_stopping.is_set():
                    return
                if self._round.is_interruption(error):
                    raise _ReplacedError(_REPLACED) from None
                raise

    def _stop_updates(self, session: tf.compat.v1.Session) -> None:
        """Interrupt the updater thread's wait for gradients, and join that thread."""
        updater = self._started[session]
        updater.is_stopping.set()
        while updater.thread.is_alive():  # Repeat, because a second chief, if any, may receive the interruption.
            session.run(self._operations.interrupt, options=_NO_TIMEOUT)
            updater.thread.join(WATCH_SECONDS)

    def _supervise(
        self,
        session: tf.compat.v1.Session,
        coord: tf.train.Coordinator,
        ends_at_stop: bool,
        main_thread: int,
        is_heard: bool,
    ) -> None:
        """Run `_watch` until the coordinator stops. Then stop the updates, and report the end or error to workers.

        `is_heard` says whether the coordinator is the program's. Otherwise only the steps can raise an error.
        """
        with _reporting_errors(coord):
            self._watch(session, coord)
        has_ended = self._started[session].is_stopping.is_set()
        error = _error_of(coord)
        # Ignore a lost parameter server or a closed session. In both cases, no operation is left to unblock.
        with contextlib.suppress(tf.errors.OpError, RuntimeError):
            if isinstance(error, _ReplacedError):
                # Do not call `_stop_updates`, which might interrupt the new chief's updater thread instead of ours.
                # Our thread will see this flag after its next round.
                self._started[session].is_stopping.set()
            else:
                self._stop_updates(session)
            if error is not None and is_heard:
                Daemon(lambda: self._release(session, coord), "release").start()
            if error is None and ends_at_stop:
                session.run(self._operations.ping, options=_NO_TIMEOUT)  # If a server is lost, raise and skip `end`.
                self.end(session)
                return
            # If the user's code raises inside a `MonitoredSession`'s `with` block, the coordinator is stopped without
            # that error. So also look for an exception in the main thread.
            cause = error or _exception_handled_by(main_thread)
            if cause is not None and not has_ended and not isinstance(cause, _ReplacedError):
                message = f"The chief has failed with {type(cause).__name__}: {cause}"
                session.run(self._round.fail, {self._round.failure: message}, options=_NO_TIMEOUT)
                if not is_heard:
                    session.run(self._operations.abort, options=_NO_TIMEOUT)

    def _release(self, session: tf.compat.v1.Session, coord: tf.train.Coordinator) -> None:
        """Unblock the chief's own training step after an error, so that the step returns and sees the error.

        Other workers may dequeue the tokens first, so this keeps adding tokens until the coordinator is joined.
        """
        with contextlib.suppress(tf.errors.OpError, RuntimeError):
            while not coord.joined:
                session.run(self._operations.release, options=_NO_TIMEOUT)
                time.sleep(WATCH_SECONDS)

    def _watch(self, session: tf.compat.v1.Session, coord: tf.train.Coordinator) -> None:
        """Send heartbeats, and report a stalled round. Raise if a server is lost or another chief has started."""
        checks = [self._operations.status, self._operations.heartbeat, self._operations.ping]
        first = last = session.run(checks, options=_NO_TIMEOUT)[0]
        since = time.monotonic()
        report_at = since + FIRST_REPORT_SECONDS
        while not coord.wait_for_stop(WATCH_SECONDS) and not self._started[session].is_stopping.is_set():
            status = session.run(checks, options=_NO_TIMEOUT)[0]
            now = time.monotonic()
            if status.first_round != first.first_round:  # Each chief sets `first_round` when it starts.
                raise _ReplacedError(_REPLACED)
            if status.round != last.round:
                last = status
                since = now
                report_at = now + FIRST_REPORT_SECONDS
            elif now >= report_at:
                report_at = now + NEXT_REPORT_SECONDS
                if status.num_gradients:  # With no gradients, the program may not be using this optimizer at all.
                    self._report(status, now - since)
                if self.replaces_tokens:
                    session.run(self._operations.replace_tokens, options=_NO_TIMEOUT)
            if status.num_gradients and now - since >= RETURN_SECONDS:
                self._check_early_workers(session)

    def _check_early_workers(self, session: tf.compat.v1.Session) -> None:
        """Raise if the round waits for a worker that has lost its session for this job."""
        if number := session.run(self._operations.num_early_workers, options=_NO_TIMEOUT):
            raise InvalidArgumentError(
                f"SyncReplicasOptimizer: expected every worker in this session, but {number} did not come. They opened "
                "their next session before the chief did, and it ended with the chief's earlier one. Use one session "
                "for all epochs, or let the workers wait until the chief has opened its session"
            )

    def _report(self, status: Status, seconds: float) -> None:
        _logger.warning(
            "SyncReplicasOptimizer: after %.0f s, the round of global step %d has %d gradients and needs %d; check "
            "that the workers are running, with the same variables",
            seconds,
            status.global_step,
            status.num_gradients,
            self._round.num_required,
        )


@contextlib.contextmanager
def _reporting_errors(coord: tf.train.Coordinator) -> Iterator[None]:
    """Catch an exception and stop the coordinator. The coordinator gets any error other than a cancellation."""
    try:
        yield
    except tf.errors.CancelledError:  # The session was closed.
        coord.request_stop()
    except Exception as error:
        if not coord.should_stop():
            _logger.warning("SyncReplicasOptimizer: the updates have stopped: %s", error)
        coord.request_stop(error)


def _error_of(coord: tf.train.Coordinator) -> Exception | None:
    """Return the error with which the coordinator was stopped, or None."""
    try:
        coord.raise_requested_exception()
    except Exception as error:
        return error
    return None


def _exception_handled_by(thread: int) -> BaseException | None:
    """Return the exception that another thread is handling, such as the one that ends its `with` block."""
    handled: object = sys._current_exceptions().get(thread)  # noqa: SLF001  # It is documented.
    if isinstance(handled, tuple):  # Python 3.11 gives an `exc_info`.
        handled = handled[1]
    return handled if isinstance(handled, BaseException) else None
