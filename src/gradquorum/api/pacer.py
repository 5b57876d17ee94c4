"""The worker's side of pacing: remembers which step a worker must wait for, and waits for it."""

from __future__ import annotations

import logging

from gradquorum.core.errors import (
    CancelledError,
    ClosedError,
    DeadlineExceededError,
    GradientsLostError,
    GradQuorumError,
)
from gradquorum.core.host.control import GlobalStep, NumAccepted, PublishedStep
from gradquorum.core.inputs.specs import RoundSpec
from gradquorum.core.rounds.pacing import step_after
from gradquorum.core.rounds.records import Hold, Quota
from gradquorum.core.system.clock import Deadline
from gradquorum.core.values.receipts import ApplyReceipt
from gradquorum.targets.futures import LongWait
from gradquorum.targets.interface import AbstractTarget

_logger = logging.getLogger("gradquorum")


class Pacer:
    """Tells one worker when it may begin its next step. Use it from one thread at a time.

    Attributes:
        awaited: the step to wait for before the next gradient, or None if the worker need not wait.
        ready: the step that an apply with ``wait=True`` has found published, until the worker begins.
        failure: an error that ended the wait of such an apply. The worker's next call raises it.
    """

    def __init__(self, target: AbstractTarget, spec: RoundSpec, worker: int | str) -> None:
        self._target, self._spec, self._worker = target, spec, worker
        self._quota = Quota()
        self._deadline, self._long_wait = Deadline(None), LongWait()  # These belong to the latest wait.
        self.awaited: int | None = None
        self.ready: int | None = None
        self.failure: GradQuorumError | None = None

    def catch_up(self) -> None:
        """Find out which step to wait for, without a receipt. An earlier handle may have added to the open round."""
        step, limit = self._target.control(GlobalStep()), self._spec.options.max_per_worker or 1
        self.awaited = step + 1 if self._target.control(NumAccepted(self._worker)) >= limit else step

    def new_hold(self, timeout: float | None) -> Hold:
        """Return the request to hold an apply's reply. The hold ends in time for the log line about a long wait."""
        self._deadline, self._long_wait = Deadline(timeout), LongWait()
        return Hold(self._quota, Deadline(self._deadline.left(self._long_wait.log_after)))

    def record(self, receipt: ApplyReceipt, hold: Hold | None) -> None:
        """Note a receipt. With a `hold`, finish its wait, and raise no error that would hide the receipt."""
        self.awaited, self._quota = step_after(self._spec, self._quota, receipt)
        self.ready = None
        if hold is None:
            return
        if hold.published is not None:
            self.ready, self.awaited = hold.published, None
        elif self.awaited is not None and not self._deadline.passed:
            try:
                self.ready = self._wait(self.awaited)
            except (DeadlineExceededError, CancelledError, ClosedError):
                pass  # The next wait finds this out again.
            except GradQuorumError as error:  # Lost gradients are reported only once.
                self.failure = error

    def raise_failure(self) -> None:
        """Raise `failure` if it is set, and clear it."""
        if self.failure is not None:
            try:
                raise self.failure
            finally:
                self.failure = None

    def next_step(self, timeout: float | None) -> int:
        """Wait until the worker may begin, and return the published step."""
        step, self.ready = self.ready, None
        if step is not None:
            return step
        if self.awaited is None:
            return self._target.control(PublishedStep())
        self._deadline, self._long_wait = Deadline(timeout), LongWait()
        return self._wait(self.awaited)

    def _wait(self, step: int) -> int:
        deadline, wait = self._deadline, self._long_wait
        while True:
            try:
                published = self._target.wait_for_step(self._worker, step, deadline.left(wait.log_after))
            except DeadlineExceededError as error:
                if deadline.passed:
                    words = f"begin: have {error.have}, need {step} after {deadline.timeout} s"
                    raise DeadlineExceededError(words, have=error.have, need=step) from None
                if wait.is_due():
                    words = "worker %r has waited %.0f s for step %d: the chief has published step %d"
                    _logger.warning(words, self._worker, wait.seconds, step, error.have)
            except GradientsLostError:
                self.awaited = None  # The step may have to be repeated.
                raise
            else:
                self.awaited = None
                return published
