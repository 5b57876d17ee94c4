"""The status of accumulators, as reported by the `gradquorum top` command and the Prometheus metrics."""

from __future__ import annotations

import logging
from typing import NamedTuple

from gradquorum.core.rounds.activity import Recording
from gradquorum.core.rounds.monitoring import overview, recording
from gradquorum.core.rounds.records import Overview
from gradquorum.core.rounds.state import AccumulatorState
from gradquorum.core.system.clock import monotonic

_LOG_SECONDS = 60.0
"""The interval between log messages about an accumulator whose saves keep failing."""

_logger = logging.getLogger("gradquorum")


class AccumulatorStatus(NamedTuple):
    """The state, recent activity and checkpoint failures of one running accumulator."""

    overview: Overview
    """The accumulator's current step, gradient counts and workers."""
    recording: Recording
    """The accumulator's recent activity."""
    num_failed_saves: int
    save_error: str | None
    """The error of the last save, or None if it succeeded."""
    num_direct: int | None = None
    """The number of direct connections to the coordinator, or None unless the accumulator is on Ray."""


def status_of(state: AccumulatorState, num_failed_saves: int = 0, save_error: str | None = None) -> AccumulatorStatus:
    """Return the status of an accumulator."""
    view = state.view()
    return AccumulatorStatus(overview(view), recording(view, state.activity), num_failed_saves, save_error)


class Status(NamedTuple):
    """The status of all accumulators on a server or a Ray cluster, keyed by each accumulator's `shared_name`."""

    accumulators: dict[str, AccumulatorStatus]
    """The accumulators that are running."""
    unavailable: dict[str, str]
    """Why each remaining accumulator is not running. On a server, the cause is a checkpoint that failed to load."""


class SaveLog:
    """A counter and logger of one accumulator's failed checkpoint saves.

    Any thread may call it without a lock. A race affects at most one log message or one count.
    """

    def __init__(self, shared_name: str) -> None:
        self._shared_name = shared_name
        self._num_failed = 0
        self._error: str | None = None
        self._log_at = 0.0

    def failed(self, error: Exception) -> None:
        """Record a failed save. Log the first of consecutive failures, and then one per minute."""
        is_first, self._error = self._error is None, str(error)
        self._num_failed += 1
        if is_first or monotonic() >= self._log_at:
            self._log_at = monotonic() + _LOG_SECONDS
            _logger.error("%s", error)

    def succeeded(self) -> None:
        """Record a successful save, and log it if the previous save failed."""
        if self._error is not None:
            self._error = None
            _logger.warning("the accumulator %r can be saved again", self._shared_name)

    def status_of(self, state: AccumulatorState) -> AccumulatorStatus:
        """Return the accumulator's status, including its failed saves. `state` is the accumulator's state machine."""
        return status_of(state, self._num_failed, self._error)
