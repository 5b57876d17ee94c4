"""The worker's side of pacing: remembers which step a worker must wait for, and waits for it."""

from __future__ import annotations

import logging
import math

from gradquorum.core.accumulator.control import Begin, GlobalStep, NumAccepted
from gradquorum.core.errors import (
    CancelledError,
    ClosedError,
    DeadlineExceededError,
    GradientsLostError,
    GradQuorumError,
)
from gradquorum.core.inputs.specs import AccumulatorSpec
from gradquorum.core.rounds.pacing import step_after
from gradquorum.core.rounds.records import Hold, Quota, Start
from gradquorum.core.rounds.state import MAX_STEP
from gradquorum.core.system.clock import Deadline, monotonic
from gradquorum.core.values.receipts import ApplyReceipt, ApplyStatus
from gradquorum.targets import futures
from gradquorum.targets.futures import LongWait
from gradquorum.targets.interface import AbstractClient

_logger = logging.getLogger("gradquorum")


class Pacer:
    """Tells one worker when it may begin its next step. Use it from one thread at a time.

    Attributes:
        awaited: the step to wait for before the next gradient, or None if the worker need not wait.
        ready: the step and the position or batch that an apply with ``wait=True`` has found, until it is used.
        failure: an error that ended the wait of such an apply. The worker's next call raises it.
        uses_queue: whether the worker waits for batches. The accumulator then knows all that the wait depends on.
        is_outdated: whether the round may have a gradient of this worker whose receipt was not recorded.
    """

    def __init__(self, client: AbstractClient, spec: AccumulatorSpec, worker: int | str) -> None:
        self._client, self._spec, self._worker = client, spec, worker
        self._quota = Quota()
        self.awaited: int | None = None
        self.ready: Start | None = None
        self.failure: GradQuorumError | None = None
        self.uses_queue = self.is_outdated = False

    def new_hold(self, timeout: float | None) -> Hold:
        """Return the request to hold an apply's reply. The hold ends in time for the log line about a long wait."""
        return Hold(None if self.uses_queue else self._quota, Deadline(_first_slice(timeout)))

    def record(self, receipt: ApplyReceipt, hold: Hold | None, since: float | None, timeout: float | None) -> None:
        """Note a receipt. For an apply with ``wait=True``, which began at the time `since`, finish its wait.

        This raises no error that would hide the receipt.
        """
        awaited, quota = step_after(self._spec, self._quota, receipt)
        self.awaited, self.ready = awaited, None
        # The receipt of a late retry does not tell whether the original is in this round or in an earlier one.
        self.is_outdated = receipt.lag > 0 and receipt.status is ApplyStatus.DUPLICATE
        if hold is not None and hold.start is not None:
            self.ready, self.awaited = hold.start, None
        elif since is not None and (timeout is None or monotonic() < since + timeout):
            try:
                self.ready = self._wait(None if self.uses_queue else awaited, since, timeout)
            except (DeadlineExceededError, CancelledError, ClosedError):
                pass  # The next wait finds this out again.
            except GradQuorumError as error:  # Lost gradients are reported only once.
                self.failure = error
        self._quota = quota  # After an interrupted wait, the receipt of the retry counts instead.

    def raise_failure(self) -> None:
        """Raise `failure` if it is set, and clear it."""
        if self.failure is not None:
            try:
                raise self.failure
            finally:
                self.failure = None

    def next_step(self, timeout: float | None) -> Start:
        """Wait until the worker may begin, and return the published step and the worker's position."""
        if self.is_outdated:
            self._catch_up()
        start, self.ready = self.ready, None
        if start is None and self.awaited is not None:
            start = self._wait(self.awaited, monotonic(), timeout)
        elif start is None:
            start = self._client.control(Begin(self._worker))
        return start

    def next_batch(self, timeout: float | None) -> Start:
        """Wait until the worker may begin, and return the published step and the worker's batch."""
        start, self.ready = self.ready, None
        return self._wait(None, monotonic(), timeout) if start is None else start

    def _catch_up(self) -> None:
        """Find out which step to wait for, without a receipt."""
        control = self._client.control
        # The round may end between these calls. A count at the limit is from the earlier step, and any other count
        # allows the worker to begin the later one.
        earlier, used = control(GlobalStep()), control(NumAccepted(self._worker))
        is_full = used >= (self._spec.options.max_per_worker or 1)
        self.awaited = min(earlier + 1, MAX_STEP) if is_full else control(GlobalStep())
        self._quota, self.ready, self.is_outdated = Quota(earlier, used), None, False

    def _wait(self, step: int | None, since: float, timeout: float | None) -> Start:
        """Wait for a step, or for a batch if that is None, until `timeout` seconds after the time `since`."""
        wait, end = None, math.inf if timeout is None else since + timeout
        seconds = since + _first_slice(timeout) - monotonic()
        while True:
            try:
                start = self._client.wait_to_begin(self._worker, step, max(seconds, 0.0))
            except DeadlineExceededError as error:
                # If `step` is published, the round has no room for the worker.
                need = error.have + 1 if step is None else max(step, error.have + 1)
                if monotonic() >= end:
                    words = f"begin: have {error.have}, need {need} after {timeout} s"
                    raise DeadlineExceededError(words, have=error.have, need=need) from None
                wait = wait or LongWait(since)
                if wait.is_due():
                    words = "worker %r has waited %.0f s for step %d: the chief has published step %d"
                    if step is None:
                        words += ". The queue deals batches only once the chief calls run(batches=...) for them"
                    elif self._quota.used and self._spec.options.max_per_worker is None:
                        words += ". If the round needs several gradients of this worker, set max_per_worker"
                    _logger.warning(words, self._worker, wait.seconds, need, error.have)
                seconds = min(end - monotonic(), wait.log_after)
            except GradientsLostError:
                self.awaited = None  # The step may have to be repeated.
                raise
            else:
                self.awaited = None
                return start


def _first_slice(timeout: float | None) -> float:
    """Return how long a wait lasts until it times out or is first logged."""
    return futures.FIRST_LOG_SECONDS if timeout is None else min(timeout, futures.FIRST_LOG_SECONDS)
