"""Dropping the gradients that were computed before an `assign` between two `run`s."""

from __future__ import annotations

import logging
import threading
import time
import weakref
from typing import Any, ClassVar

from gradquorum.api.internal import target_of
from gradquorum.api.parameters import Parameters, num_assigns
from gradquorum.core.errors import DeadlineExceededError
from gradquorum.core.host.control import GetRecording, NumAccepted
from gradquorum.core.system.clock import Deadline
from gradquorum.core.values.text import from_worker
from gradquorum.training.requirement import Requirement

_PATIENCE_SECONDS = 10.0
"""How long backup workers are waited for once the others are done: one that hangs must not stop the training."""

_logger = logging.getLogger("gradquorum")


class Assigns:
    """Notices an `assign`, and empties the round of all that is older.

    An `assign` leaves the step as it is, so the round cannot tell an older gradient from a newer one. But a worker that
    has filled its share of the round computes nothing until that is taken or discarded. So the chief waits until all
    have, and then discards the round.

    Attributes:
        chief: the thread that last called `run`, or else made the training.
        threads: for each worker in this process, the thread that last began a step; None once it has left.
    """

    _of_parameters: ClassVar[weakref.WeakKeyDictionary[Parameters, Assigns]] = weakref.WeakKeyDictionary()

    def __init__(self, params: Parameters) -> None:
        self._seen = num_assigns(params)
        self.chief = threading.get_ident()
        self.threads: dict[int | str, int | None] = {}

    @classmethod
    def of(cls, params: Parameters) -> Assigns:
        """Return the one that all trainings of these parameters share."""
        return cls._of_parameters.setdefault(params, cls(params))

    def drop_older(
        self, params: Parameters, group: Any, requirement: Requirement, max_per_worker: int, timeout: float | None
    ) -> None:
        """If there has been an `assign`, wait for the gradients that are being computed, and discard the round.

        Raises:
            DeadlineExceededError: they did not arrive in time. Nothing has changed.
        """
        count = num_assigns(params)
        if count == self._seen:
            return
        deadline, patience, pause = Deadline(timeout), None, 0.001
        while computing := self._computing(group, max_per_worker):
            if requirement.can_spare(len(computing), group):
                patience = patience or Deadline(_PATIENCE_SECONDS)
                if patience.passed or deadline.passed:
                    _logger.warning(
                        "workers %s are late, so their next gradient may be from before an assign", computing
                    )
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
        """Return the live workers that may still offer a gradient, except those that this very thread drives."""
        target = target_of(group)
        live = [from_worker(one.name) for one in target.control(GetRecording()).workers if one.is_live]
        others = [one for one in live if self.threads.get(one) != self.chief]
        return [one for one in others if target.control(NumAccepted(one)) < max_per_worker]
