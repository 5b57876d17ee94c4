"""Decides when a worker may begin its next step.

A worker adds at most `max_per_worker` gradients to a round, or one if that option is not set. It then waits until the
next step is published. A worker of the queue also waits for a batch. The wait runs where the accumulator's
state is, so a waiting worker makes no calls.
"""

from __future__ import annotations

import math

from gradquorum.core.inputs.specs import AccumulatorSpec
from gradquorum.core.rounds.membership import Worker
from gradquorum.core.rounds.records import Hold, Quota, Start
from gradquorum.core.rounds.state import MAX_STEP, AccumulatorState
from gradquorum.core.system.clock import Deadline, monotonic
from gradquorum.core.values.receipts import ApplyReceipt, ApplyStatus

REPEAT_SECONDS = 0.5
"""How long a round must lack a worker's gradient before the worker repeats a step, for example after `discard`.

The delay lets a rollback finish: `load_state_dict` raises if a gradient has arrived since the `discard`. After an edit
of `Parameters`, it keeps the workers from wasting a batch on each of several edits. The chief's next take ends it.
"""

ANY_STEP = -MAX_STEP - 1
"""The step to wait for if a worker may go on as soon as the round has room for it.

Receipts cannot tell that, because a deferred gradient, for example, moves into a round without one.
"""

# Looking up a member on its enum class is slow.
_ACCEPTED, _DUPLICATE = ApplyStatus.ACCEPTED, ApplyStatus.DUPLICATE


def step_after(spec: AccumulatorSpec, quota: Quota, receipt: ApplyReceipt) -> tuple[int, Quota]:
    """Return the step that a worker must wait for after a receipt, and its new quota."""
    status, step = receipt.status, receipt.step
    following = step + 1 if step < MAX_STEP else step
    if status is _DUPLICATE:
        # This is a retry, so the worker has missed the original's receipt. A late retry outlasted the original's round.
        status = ApplyStatus.STALE if receipt.lag else receipt.first_status or status
    if status is _ACCEPTED:
        used = quota.used + 1 if step == quota.step else 1
        quota = Quota(step, used)
        if used >= (spec.options.max_per_worker or 1):
            return following, quota
    elif status in (ApplyStatus.STALE, ApplyStatus.DEFERRED):
        return step, quota  # The gradient was late, and the chief may still be updating the parameters for `step`.
    elif status is ApplyStatus.REFUSED:
        # The worker has reached `max_per_worker`, so it normally waits for the next step. But a late gradient
        # (`lag > max_lag`) was meant to be kept for the next round, so only the next round's limit was reached.
        # The worker may then still contribute to `step`.
        return step if receipt.lag > spec.policy.max_lag else following, quota
    return ANY_STEP, quota


class StepWait:
    """One worker's wait for a step. It also ends if the open round needs the worker again, as after `discard`."""

    __slots__ = ("_needed_at", "_state", "_worker", "deadline", "start", "step")

    def __init__(self, state: AccumulatorState, worker: Worker, step: int, deadline: Deadline) -> None:
        self._state, self._worker = state, worker
        self.step = step
        self.deadline = deadline
        self.start: Start
        """What the worker begins with, once the wait is over."""
        self._needed_at = math.inf
        """Since when the open round has needed the worker."""

    def seconds_left(self) -> float:
        """Return the time until the worker may begin, unless the state changes. The caller holds the state's lock."""
        seconds = self._seconds_left()
        if not seconds and self._state.scheduler.is_active:
            seconds = self._state.admit(self._worker)
        if not seconds:
            self.start = self._state.begin(self._worker)
        return seconds

    def _seconds_left(self) -> float:
        state = self._state
        published = state.publication.step
        # A published step that is ahead of the global step predates a rollback, and does not announce an update.
        is_ready = self.step <= published <= state.step
        edited_at = state.rollbacks.edited_at
        pause = max(min(edited_at + REPEAT_SECONDS, self.deadline.at) - monotonic(), 0.0) if edited_at else 0.0
        if is_ready and self.step != ANY_STEP and state.max_per_worker is None:  # No gradient can be refused.
            return pause
        is_ready = is_ready or self.step == ANY_STEP
        if not (is_ready or published >= state.step) or not state.has_room_for(self._worker):
            self._needed_at = math.inf
            return math.inf
        if is_ready or state.rollbacks.must_repeat(self._worker):
            return pause
        now = monotonic()
        self._needed_at = min(self._needed_at, now)
        return max(min(self._needed_at + REPEAT_SECONDS, self.deadline.at) - now, 0.0)


class BatchWait:
    """One worker's wait for a batch of the queue, and for the step in which to compute it."""

    __slots__ = ("_state", "_worker", "deadline", "start")

    step = ANY_STEP

    def __init__(self, state: AccumulatorState, worker: Worker, deadline: Deadline) -> None:
        self._state, self._worker = state, worker
        self.deadline = deadline
        self.start: Start
        """The step and the batch, once the wait is over."""

    def seconds_left(self) -> float:
        """Return the time until the worker may begin, unless the state changes. The caller holds the state's lock.

        Raises:
            InvalidArgumentError: the job cannot use the queue.
        """
        state, worker = self._state, self._worker
        if state.scheduler.use_queue(worker):
            state.serve()  # A take that is not for the queue must fail.
        is_published = state.publication.step == state.step and not state.publication.is_outdated
        if not (is_published and state.has_room_for(worker) and state.scheduler.queue.num_remaining):
            return math.inf
        seconds = state.admit(worker)
        if not seconds:
            self.start = state.begin_batch(worker)
        return seconds


Wait = StepWait | BatchWait


def wait_for(state: AccumulatorState, worker: Worker, step: int | None, deadline: Deadline) -> Wait:
    """Return a worker's wait for a step, or for a batch if `step` is None."""
    return BatchWait(state, worker, deadline) if step is None else StepWait(state, worker, step, deadline)


def wait_after(
    spec: AccumulatorSpec, state: AccumulatorState, worker: Worker, hold: Hold, receipt: ApplyReceipt
) -> Wait:
    """Return the wait for which a target holds the reply to an apply."""
    if hold.quota is None:
        return BatchWait(state, worker, hold.deadline)
    return StepWait(state, worker, step_after(spec, hold.quota, receipt)[0], hold.deadline)
