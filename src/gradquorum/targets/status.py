"""The status of a round for `gradquorum top` and the metrics, which watch it without opening a handle."""

from __future__ import annotations

import logging
from typing import NamedTuple

from gradquorum.core.rounds.activity import Recording
from gradquorum.core.rounds.records import Overview
from gradquorum.core.rounds.round import Round
from gradquorum.core.system.clock import monotonic

_LOG_SECONDS = 60.0
"""Interval between log lines about a round that still cannot be saved."""

_logger = logging.getLogger("gradquorum")


class RoundStatus(NamedTuple):
    """The state, the activity and the saves of a round that is running."""

    overview: Overview
    recording: Recording
    num_failed_saves: int
    save_error: str | None
    """Why the last save failed; None if it went well."""


class Status(NamedTuple):
    """All rounds of a server or a Ray cluster, by shared name."""

    rounds: dict[str, RoundStatus]
    unavailable: dict[str, str]
    """Those that are not running, with the reason. On a server: their checkpoint could not be restored."""


class SaveLog:
    """Counts and logs the failed saves of one round. Any thread may call; a race costs at most a line or a count."""

    def __init__(self, shared_name: str) -> None:
        self._shared_name = shared_name
        self._num_failed = 0
        self._error: str | None = None
        self._log_at = 0.0

    def failed(self, error: Exception) -> None:
        """Record a failure. Of a series, log the first, and then one a minute."""
        is_first, self._error = self._error is None, str(error)
        self._num_failed += 1
        if is_first or monotonic() >= self._log_at:
            self._log_at = monotonic() + _LOG_SECONDS
            _logger.error("%s", error)

    def succeeded(self) -> None:
        """Record a save that went well, and log it if the one before did not."""
        if self._error is not None:
            self._error = None
            _logger.warning("the round %r can be saved again", self._shared_name)

    def status_of(self, round_: Round) -> RoundStatus:
        """Return the status of the round whose saves these are."""
        return RoundStatus(round_.overview(), round_.recording(), self._num_failed, self._error)
