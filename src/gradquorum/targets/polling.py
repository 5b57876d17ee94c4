"""A worker's wait for its next step, if the server or the coordinator is from release 0.10 or earlier.

Those releases cannot run the wait of `core/rounds/pacing.py`, and may outlive an upgrade of their clients.
"""

from __future__ import annotations

from gradquorum.core.errors import DeadlineExceededError
from gradquorum.core.host.control import GlobalStep, NumAccepted, PublishedStep
from gradquorum.core.inputs.specs import RoundSpec
from gradquorum.core.rounds.pacing import REPEAT_SECONDS
from gradquorum.core.rounds.state import MAX_STEP
from gradquorum.core.system.clock import Deadline
from gradquorum.targets.interface import AbstractTarget


def poll_for_step(target: AbstractTarget, spec: RoundSpec, worker: int | str, step: int, timeout: float | None) -> int:
    """Implement `AbstractTarget.wait_for_step` with the calls that every release has."""
    deadline, awaited = Deadline(timeout), step
    while True:
        try:
            published = target.wait_published(awaited, deadline.left(REPEAT_SECONDS))
        except DeadlineExceededError:
            # Read the count first. If a new round has just reset the count, we then see that round's step.
            if target.control(NumAccepted(worker)) < (spec.options.max_per_worker or 1):
                current, published = target.control(GlobalStep()), target.control(PublishedStep())
                if published >= current:
                    return published
            if deadline.passed:
                raise
        else:
            if target.control(GlobalStep()) >= step:
                return published
            awaited = min(published + 1, MAX_STEP)  # The global step was lowered, and the worker's round is still open.
