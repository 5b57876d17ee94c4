"""Lets a blocked worker find out why it is blocked, and give up if the chief is gone."""

from __future__ import annotations

import time

import tensorflow as tf

from gradquorum.tensorflow.cluster.protocol import ClusterRound
from gradquorum.tensorflow.optimizer.replica import Diagnosis
from gradquorum.tensorflow.optimizer.watchdog import QUERY_OPTIONS

SILENCE_SECONDS = 10.0
"""A chief without a heartbeat for this long counts as lost."""


class ChiefMonitor:
    """A monitor of the chief's heartbeat.

    Only the watchdog's threads use this object.

    Args:
        round_: builds the TensorFlow operations that read the shared training state and abort the waiting steps.
        timeout: all waiting steps raise after this many seconds without a heartbeat. None waits forever.
    """

    def __init__(self, round_: ClusterRound, timeout: float | None) -> None:
        self._round = round_
        self._timeout = timeout
        self._status = round_.status()
        self._abort = round_.abort()
        self._heartbeat: int | None = None
        self._last_change = 0.0

    def diagnose(self, session: tf.compat.v1.Session, seconds: float) -> Diagnosis:
        """Explain why a step has been blocked for `seconds`. After the timeout, make all waiting steps raise."""
        status = session.run(self._status, options=QUERY_OPTIONS)
        now = time.monotonic()
        if status.heartbeat != self._heartbeat:
            self._heartbeat = status.heartbeat
            self._last_change = now
        silence = min(now - self._last_change, seconds)
        if status.has_failed:
            problem = tf.compat.as_text(status.failure)
        elif silence < SILENCE_SECONDS:
            return Diagnosis(
                f"The round of global step {status.global_step} has {status.num_gradients} of "
                f"{status.num_required or self._round.num_required} gradients. Check that the other workers are "
                "running, with the same variables. If there are fewer workers, pass their number as total_num_replicas."
            )
        elif status.heartbeat:
            problem = "The chief has stopped responding."
        else:
            problem = (
                "No chief has started the updates for these variables. Give the chief's session the hook "
                "make_session_run_hook(is_chief=True), or start its get_chief_queue_runner()."
            )
        if self._timeout is not None and silence >= self._timeout:
            session.run(self._round.fail, {self._round.failure: problem}, options=QUERY_OPTIONS)
            session.run(self._abort, options=QUERY_OPTIONS)
        advice = "This worker waits until a chief starts; the optimizer's chief_timeout limits that wait."
        return Diagnosis(f"{problem}\n{advice}", is_urgent=bool(status.has_failed))
