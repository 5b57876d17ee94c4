"""Drops outdated gradients after a call to `Parameters.assign`.

`assign` overwrites rows of a table, so gradients that were computed from the old values are outdated.
`SyncReplicas.run` drops those gradients before it trains.
"""

from __future__ import annotations

import logging
import threading
import time
import weakref
from typing import Any, ClassVar

from gradquorum.api.internal import target_of
from gradquorum.api.parameters import Parameters, has_outdated_gradients, num_assigns
from gradquorum.core.errors import DeadlineExceededError
from gradquorum.core.host.control import GetRecording, NumAccepted, Outdate
from gradquorum.core.system.clock import Deadline
from gradquorum.core.values.text import from_worker
from gradquorum.training.requirement import Requirement

_PATIENCE_SECONDS = 10.0
"""How long to wait for backup workers after the others have finished. A hung backup must not block training."""

_logger = logging.getLogger("gradquorum")


class Assigns:
    """Detects calls to `assign`, and drops every gradient that was computed before them.

    `assign` does not advance the global step, so the accumulator cannot tell older gradients from newer ones. However,
    each worker submits at most `max_per_worker` gradients per round, and then stays idle until the round ends. The
    chief therefore waits until every worker has reached that limit, and then discards the round. If it stops
    waiting for a backup worker, it makes that worker's next gradient stale.

    Attributes:
        chief: the thread that last called `run`. Initially, it is the thread that created this object.
        threads: for each worker in this process, the thread of its latest step, or None if the worker has left. The
            chief never waits for a worker that runs in the chief's thread, because that would deadlock.
    """

    _of_parameters: ClassVar[weakref.WeakKeyDictionary[Parameters, Assigns]] = weakref.WeakKeyDictionary()

    def __init__(self, params: Parameters) -> None:
        self._seen = 0 if has_outdated_gradients(params) else num_assigns(params)
        self.chief = threading.get_ident()
        self.threads: dict[int | str, int | None] = {}

    @classmethod
    def of(cls, params: Parameters) -> Assigns:
        """Return the instance that every `SyncReplicas` of these parameters shares."""
        return cls._of_parameters.setdefault(params, cls(params))

    def drop_older(
        self, params: Parameters, group: Any, requirement: Requirement, max_per_worker: int, timeout: float | None
    ) -> None:
        """If `assign` has been called, wait for the gradients in progress, and then discard the round.

        Raises:
            DeadlineExceededError: the gradients did not arrive in time. Nothing has changed.
        """
        count = num_assigns(params)
        if count == self._seen:
            return
        deadline, patience, pause = Deadline(timeout), None, 0.001
        while computing := self._computing(group, max_per_worker):
            if requirement.can_spare(len(computing), group):
                patience = patience or Deadline(_PATIENCE_SECONDS)
                if patience.passed or deadline.passed:
                    for late in computing:
                        target_of(group).control(Outdate(late))
                    break
            elif deadline.passed:
                raise DeadlineExceededError(
                    f"after an assign, workers {computing} have not finished their gradients in {timeout} s",
                    have=group.num_accumulated(),
                    need=group.num_workers * max_per_worker,
                    step=group.global_step,
                    missing=tuple(computing),
                )
            time.sleep(pause)
            pause = min(2 * pause, 0.1)
        _logger.info("dropped %d gradients from before an assign", group.discard())
        self._seen = count

    def _computing(self, group: Any, max_per_worker: int) -> list[Any]:
        """Return the workers that may still submit a gradient, except those that run in the chief's thread."""
        target = target_of(group)
        live = [from_worker(one.name) for one in target.control(GetRecording()).workers if one.is_live]
        others = [one for one in live if self.threads.get(one) != self.chief]
        return [one for one in others if target.control(NumAccepted(one)) < max_per_worker]
