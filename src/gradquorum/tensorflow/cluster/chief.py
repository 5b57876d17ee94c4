"""The chief's threads: one runs the updates, and one watches the servers and the round."""

from __future__ import annotations

import contextlib
import logging
import threading
import time
import weakref
from collections.abc import Iterator
from typing import NamedTuple

import tensorflow as tf

from gradquorum.core.system.threads import Daemon
from gradquorum.tensorflow.cluster.placement import on_device
from gradquorum.tensorflow.cluster.protocol import ClusterRound

WATCH_SECONDS = 1.0
FIRST_REPORT_SECONDS = 60.0
NEXT_REPORT_SECONDS = 600.0

_NO_TIMEOUT = tf.compat.v1.RunOptions(timeout_in_ms=10 * 365 * 86_400_000)
"""Overrides the session's timeout, which could lose a round or cut an update in two. 0 would not override it."""
_logger = logging.getLogger("gradquorum")


class _Operations(NamedTuple):
    """What the threads run. It is built beforehand, because the graph is finalized when they start."""

    update: tf.Operation
    progress: list[tf.Tensor]
    ping: list[tf.Tensor]
    replace_tokens: tf.Operation
    release: tf.Operation
    interrupt: tf.Operation
    end: tf.Operation


class ChiefRunner(tf.compat.v1.train.QueueRunner):  # type: ignore[misc]
    """The queue runner of a cluster's updates. The training ends when its coordinator stops without an error.

    Attributes:
        replaces_tokens: whether the other workers may fill a round that has waited long for one of them.
    """

    def __init__(self, round_: ClusterRound, update: tf.Operation) -> None:
        self.replaces_tokens = False
        self._round = round_
        self._operations = _Operations(
            update=update,
            progress=round_.progress(),
            ping=_ping_servers(),
            replace_tokens=round_.replace_tokens(),
            release=round_.top_up(round_.num_tokens),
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
        """Return the chief's threads for a session, unless it has them already.

        Args:
            sess: the session.
            coord: stops the threads, and gets their errors.
            daemon: whether they are daemons.
            start: whether to start them.
            ends_at_stop: False if the caller will call `end`. A monitored session also stops in order to recover.
        """
        if sess in self._started and not self._started[sess].is_stopping.is_set():
            return []
        coordinator = coord or tf.train.Coordinator()
        is_stopping = threading.Event()
        updater = Daemon(lambda: self._run_updates(sess, coordinator, is_stopping), "updates")
        watcher = Daemon(lambda: self._supervise(sess, coordinator, ends_at_stop), "watcher")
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
        with self._reporting_errors(coord):
            try:
                while not is_stopping.is_set():
                    session.run(self._operations.update, options=_NO_TIMEOUT)
            except tf.errors.OutOfRangeError:
                if not is_stopping.is_set():
                    raise

    def _stop_updates(self, session: tf.compat.v1.Session) -> None:
        updater = self._started[session]
        updater.is_stopping.set()
        if updater.thread.is_alive():
            session.run(self._operations.interrupt, options=_NO_TIMEOUT)
            updater.thread.join()

    def _supervise(self, session: tf.compat.v1.Session, coord: tf.train.Coordinator, ends_at_stop: bool) -> None:
        """Watch until the coordinator stops, and then end the waits of this session."""
        with self._reporting_errors(coord):
            self._watch(session, coord)
        # These fail if the server is lost or the session is closed, and either has ended the waits already.
        with contextlib.suppress(tf.errors.OpError, RuntimeError):
            self._stop_updates(session)
            if _has_failed(coord):
                Daemon(lambda: self._release(session, coord), "release").start()
            elif ends_at_stop:
                session.run(self._operations.ping, options=_NO_TIMEOUT)  # a stop for a lost server is not the end
                self.end(session)

    def _release(self, session: tf.compat.v1.Session, coord: tf.train.Coordinator) -> None:
        """Hand out tokens until the chief's own run has returned to see an error. Others may be quicker to get them."""
        with contextlib.suppress(tf.errors.OpError, RuntimeError):
            while not coord.joined:
                session.run(self._operations.release, options=_NO_TIMEOUT)
                time.sleep(WATCH_SECONDS)

    def _watch(self, session: tf.compat.v1.Session, coord: tf.train.Coordinator) -> None:
        """Report a round that does not fill, and raise if a server is lost. Nobody who waits would notice either."""
        last_round = None
        since = report_at = 0.0
        while not coord.wait_for_stop(WATCH_SECONDS) and not self._started[session].is_stopping.is_set():
            (round_, step, count), _ = session.run(
                [self._operations.progress, self._operations.ping], options=_NO_TIMEOUT
            )
            now = time.monotonic()
            if round_ != last_round:
                last_round = round_
                since = now
                report_at = now + FIRST_REPORT_SECONDS
            elif now >= report_at:
                report_at = now + NEXT_REPORT_SECONDS
                self._report(step, count, now - since)
                if self.replaces_tokens:
                    session.run(self._operations.replace_tokens, options=_NO_TIMEOUT)

    def _report(self, step: int, count: int, seconds: float) -> None:
        _logger.warning(
            "SyncReplicasOptimizer: after %.0f s, the round of global step %d has %d gradients and needs %d; see that "
            "the workers run, with the same variables and replicas_to_aggregate",
            seconds,
            step,
            count,
            self._round.num_required,
        )

    @contextlib.contextmanager
    def _reporting_errors(self, coord: tf.train.Coordinator) -> Iterator[None]:
        try:
            yield
        except tf.errors.CancelledError:  # the session was closed
            coord.request_stop()
        except Exception as error:
            if not coord.should_stop():
                _logger.warning("SyncReplicasOptimizer: the updates have stopped: %s", error)
            coord.request_stop(error)


class _Updater(NamedTuple):
    """The thread that runs the updates of one session."""

    thread: threading.Thread
    is_stopping: threading.Event


def _ping_servers() -> list[tf.Tensor]:
    """Build a cheap operation on each device that has a variable. It fails if that server is gone, or is a new one."""
    answers = []
    for device, variable in {variable.device: variable for variable in tf.compat.v1.global_variables()}.items():
        with on_device(device):
            answers.append(tf.identity(tf.compat.v1.is_variable_initialized(variable)))
    return answers


def _has_failed(coord: tf.train.Coordinator) -> bool:
    try:
        coord.raise_requested_exception()
    except Exception:
        return True
    return False
