"""What the chief of `SyncReplicas` says about workers that are lost or missing."""

from __future__ import annotations

import logging
from typing import Any

from gradquorum.api.base import AbstractAccumulator
from gradquorum.core.accumulator.control import ExplainStall, GetRecording, GetRoster, NumAccepted
from gradquorum.core.errors import DeadlineExceededError
from gradquorum.core.rounds.epochs import Roster
from gradquorum.core.rounds.quorum import LiveQuorum
from gradquorum.core.rounds.scheduler import HOW_TO_SKIP
from gradquorum.core.rounds.stalls import name_some
from gradquorum.core.rounds.stats import heard_since_publication
from gradquorum.core.system.clock import monotonic

_CHECK_SECONDS = 1.0
"""The least time between two checks for lost workers. Each check is a call to the accumulator."""

_logger = logging.getLogger("gradquorum")


class WorkerMonitor:
    """Logs the loss of workers, and words the timeouts of one chief. Use it from one thread at a time."""

    def __init__(
        self, group: AbstractAccumulator[Any], num_required: int | str, num_workers: int, max_per_worker: int
    ) -> None:
        self._group, self._declared = group, num_required
        self._num_workers, self._max_per_worker = num_workers, max_per_worker
        self._checked_at = 0.0
        self._has_backups = False
        self._dead: tuple[int, ...] = ()
        """The workers that were dead at the last check."""

    def log_losses(self, quorum: LiveQuorum, *, is_last: bool = False) -> None:
        """Log the deaths in an epoch or a loop over the queue, or else that the last backup worker is gone.

        `is_last` says that the loop is ending, so that there may be no later check.
        """
        now = monotonic()
        if now - self._checked_at < _CHECK_SECONDS and not is_last:
            return
        self._checked_at = now
        if quorum.batches is not None:
            self._log_deaths("Any live worker trains their batches")
        elif quorum.drains:
            self._log_deaths("The epoch cannot end until they are restarted")
        elif quorum.fixed is not None:
            self._log_last_backup(quorum.fixed)

    def _log_deaths(self, effect: str) -> None:
        roster = self._group._client.control(GetRoster())
        if not set(roster.dead) <= set(self._dead):
            _logger.warning("run: these workers have died: %s. %s", roster.deaths, effect)
        self._dead = roster.dead

    def _log_last_backup(self, need: int) -> None:
        had_backups, live = self._has_backups, self._group.num_workers
        self._has_backups = live * self._max_per_worker > need
        if had_backups and not self._has_backups:
            _logger.warning(
                "run: %d of %d workers are left, and each round needs %d gradients: losing another will stop training",
                live,
                self._num_workers,
                need,
            )

    def timeout_error(
        self, error: DeadlineExceededError, quorum: LiveQuorum, how_long: str, *, is_final: bool = False
    ) -> DeadlineExceededError:
        """Return a timeout error that names the missing workers. `is_final` says that the chief will raise it."""
        client = self._group._client
        heard = heard_since_publication(client.control(GetRecording()))
        silent = [worker for worker in range(self._num_workers) if worker not in heard]
        missing = {worker for worker in silent if not client.control(NumAccepted(worker))}
        _, explanation = client.control(ExplainStall(is_epoch=quorum.drains))
        if quorum.drains:
            roster = client.control(GetRoster(has_timed_out=is_final))
            missing = missing.difference(roster.finished).union(roster.dead, roster.absent)
            explanation += _explain_epoch(roster)
        elif quorum.batches is not None:
            if absent := client.control(GetRoster()).absent:
                explanation += f"\n  workers that have not joined: {name_some(absent)}"
            explanation += f"\n  a worker that applies nothing gets its batch again. {HOW_TO_SKIP}"
        return DeadlineExceededError(
            f"run: have {error.have}, need {error.need} ({self._declared!r} of {self._num_workers}) at step "
            f"{error.step} {how_long}; {self._group.num_workers} workers live, not heard from since that step was "
            f"published: {name_some(sorted(missing)) or 'nobody'}; {error.num_stale} dropped as stale since the round "
            f"began{explanation}",
            have=error.have,
            need=error.need,
            step=error.step,
            num_stale=error.num_stale,
            missing=tuple(sorted(missing)),
        )


def _explain_epoch(roster: Roster) -> str:
    """Return the lines that name the workers without which an epoch cannot end."""
    text = ""
    if roster.idle:
        text += (
            f"\n  workers that have finished again without a batch: {name_some(roster.idle)}; after a death or a "
            "timeout that does not count, so call sync.worker(number).leave() for one that has no batches"
        )
    if roster.absent:
        text += f"\n  workers that have not joined: {name_some(roster.absent)}"
    if awaited := sorted(roster.dead + roster.absent):
        text += f"\n  an epoch waits for every worker to join and finish: start {name_some(awaited)}"
    return text
