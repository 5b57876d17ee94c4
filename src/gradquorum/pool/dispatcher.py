"""Sends a step's batches to a pool's workers, and collects their results. `Schedule` decides who gets which batch."""

from __future__ import annotations

import logging
import math
from collections.abc import Callable, Hashable, Mapping, Sequence
from typing import NamedTuple

from gradquorum.core.errors import DeadlineExceededError, UnavailableError
from gradquorum.core.system.clock import RunningClock, monotonic
from gradquorum.pool.backend import AbstractBackend
from gradquorum.pool.program import ChiefProgram
from gradquorum.pool.schedule import MAX_DEATHS, Death, PoolWorkerStats, Schedule
from gradquorum.pool.sources import Source
from gradquorum.pool.worker import Answer, Parcel, Request, Task
from gradquorum.targets.futures import LongWait

_START_SECONDS = 60.0
"""The extra time that a step with a timeout allows for the first worker to become ready."""
_POLL_SECONDS = 1.0

_logger = logging.getLogger("gradquorum")


class Plan(NamedTuple):
    """The inputs of one step."""

    job: Parcel
    parcels: Callable[[set[Hashable]], Mapping[Hashable, Parcel]]
    """Returns the parcels that have changed since the job was pickled, plus those with the given keys."""
    tasks: Sequence[Task]
    describe: Callable[[int], str]
    """Describes the batch in a slot, for messages."""


class _WorkerState:
    """The chief's record of what one worker has been sent."""

    def __init__(self) -> None:
        self.job: Parcel | None = None
        self.parcels: dict[Hashable, Parcel] = {}
        self.sources: dict[str, Source] = {}
        """The source code of the user's modules, by module name."""
        self.dirty: set[Hashable] = set()
        """The keys of the parcels to send again, because a task has modified the worker's copy of that data."""
        self.task: Task | None = None
        """The task that the worker has not answered yet, or the first task if several were sent together."""


class _StepFailed(Exception):
    """Ends a step at a point where the bookkeeping is consistent. Its argument is the error to raise to the caller."""


class Dispatcher:
    """Runs one step at a time in the caller's thread. The workers are not monitored between steps."""

    def __init__(self, backend: AbstractBackend, num_workers: int) -> None:
        self.backend = backend
        self._clock = RunningClock(2 * _POLL_SECONDS)
        """It stops while the chief is suspended, as by Ctrl-Z, so that the pause causes no timeout."""
        self._schedule = Schedule(num_workers, backend.max_tasks)
        self._workers = [_WorkerState() for _ in range(num_workers)]
        self._job: Parcel | None = None
        self._program = ChiefProgram()
        """Sends the source code and the global variables of the user's modules to the workers."""
        self._is_consistent = True
        """False after an interruption such as Ctrl-C, which may have left a message partly sent or received."""
        self._listened_at = self._clock()
        for worker in range(num_workers):
            backend.start(worker)

    def stats(self) -> dict[int, PoolWorkerStats]:
        """Return each worker's statistics."""
        return self._schedule.stats()

    def run(self, plan: Plan, timeout: float | None, meanwhile: Callable[[], None] | None) -> list[bytes]:
        """Run a step, and return the result of each task.

        The callback `meanwhile` runs once all tasks have been sent, and must not raise.

        Raises:
            DeadlineExceededError: the timeout expired.
            UnavailableError: too many workers died.
            BaseException: any exception that a task raised.
        """
        self._recover()
        if plan.job is not self._job:
            self._program.begin(plan.job.rules)
            self._job = plan.job
            self._schedule.prepare_again()
        try:
            results = self._run(plan, math.inf if timeout is None else timeout, meanwhile)
        except _StepFailed as failed:
            error = failed.args[0]
        else:
            self._is_consistent = True
            return results
        self._schedule.begin(0, self._clock())
        self._is_consistent = True
        raise error

    def wait_for_tasks(self, from_step: int) -> None:
        """Wait until no worker can still submit a gradient for step `from_step` or later."""
        self._recover()
        while any(one.task is not None and one.task.local_step >= from_step for one in self._workers):
            self._listen(_POLL_SECONDS, None, {})
        self._is_consistent = True

    def _recover(self) -> None:
        """Replace all workers if the last call was interrupted.

        This clears `_is_consistent`. The caller must set it to True when the caller's own work is done.
        """
        was_consistent, self._is_consistent = self._is_consistent, False
        if not was_consistent:
            for worker in range(len(self._workers)):
                self._replace(worker)
            self._schedule.start_over()

    def _run(self, plan: Plan, timeout: float, meanwhile: Callable[[], None] | None) -> list[bytes]:
        schedule, results, wait = self._schedule, dict[int, bytes](), LongWait()
        self._listen(0, None, {})  # Handle late answers and worker deaths since the last step.
        schedule.begin(len(plan.tasks), now := self._clock())
        deadline, began = now + timeout + _START_SECONDS, math.inf  # `began` is when the first task is sent.
        while not schedule.is_complete:
            if now >= deadline:
                self._time_out(plan, timeout)
            if wait.is_due():
                _logger.warning("the pool has waited %.0f s for %s", wait.seconds, self._describe_wait(plan))
            for worker, slot in schedule.hand_out(now):
                self._send(worker, slot, plan)
            if began > now and schedule.is_in_progress:
                began, deadline = now, now + timeout
            if meanwhile is not None and schedule.is_handed_out and not self.backend.is_sending:
                meanwhile()
                meanwhile, deadline = None, deadline + self._clock() - now
            self._listen(min(schedule.wake_at(), deadline, now + _POLL_SECONDS) - self._clock(), plan, results)
            now = self._clock()
        return [results[slot] for slot in range(len(plan.tasks))]

    def _send(self, worker: int, slot: int | None, plan: Plan) -> None:
        """Send a worker the batch in `slot`, if any, with the job and the parcels that the worker lacks."""
        has = self._workers[worker]
        job = outline = None
        if has.job is not plan.job:
            job, outline = plan.job, self._program.outline(has.sources)
            has.job, has.parcels, has.dirty = job, {}, set()
            has.sources |= outline.sources
        parcels = {}
        if slot is not None:
            wanted = plan.parcels(has.dirty)
            parcels = {key: one for key, one in wanted.items() if has.parcels.get(key) is not one or key in has.dirty}
            has.parcels |= parcels
            has.dirty, has.task = set(), plan.tasks[slot]._replace(is_suspect=self._schedule.is_suspect(slot))
        further = [plan.tasks[one] for one in self._schedule.slots_of(worker)[1:]]
        self.backend.send(worker, Request(job, parcels, has.task, outline, further))

    def _listen(self, seconds: float, plan: Plan | None, results: dict[int, bytes]) -> None:
        """Wait up to `seconds` for answers and worker deaths, and handle them.

        `plan` is the current step, or None between steps. Without a `plan`, failed tasks and deaths raise no error.
        """
        # Long messages are transferred only while the chief is in `receive`. Between two such calls, a worker may be
        # waiting for the chief, so do not count that time when deciding whether the worker hangs.
        self._schedule.excuse(self._clock() - self._listened_at)
        errors, events = [], self.backend.receive(max(seconds, 0.0))
        self._listened_at = self._clock()
        for worker, answer in events:
            error = (
                self._handle_death(worker, plan)
                if answer is None
                else self._handle_answer(worker, answer, plan, results)
            )
            errors += [] if error is None else [error]
        if errors:
            raise _StepFailed(errors[0])
        # If events arrived, a slow worker's answer may be queued behind them, so do not check for hangs yet.
        for worker in () if events else self._schedule.hung(self._clock()):
            _logger.warning("worker %d of the pool hangs, and is replaced", worker)
            self._replace(worker)
            self._schedule.replaced(worker, has_died=False)

    def _handle_answer(
        self, worker: int, answer: Answer, plan: Plan | None, results: dict[int, bytes]
    ) -> BaseException | None:
        """Store an answer's results in `results`. Return the exception that should end the step, if any."""
        has, is_awaited, failure = self._workers[worker], self._schedule.is_awaited(worker), answer.failure
        if answer.sources:
            self._program.learn(answer.sources)
        if answer.survey is not None or answer.starts_over:
            self._continue(worker, answer, plan)
            return None
        has.task = None
        has.dirty.update(answer.dirty)
        answers = dict(zip(self._schedule.slots_of(worker), [*answer.earlier, answer], strict=False))
        last = next(reversed(answers), None)
        if last is not None:  # If a batch failed, it is the last one that the worker ran.
            is_awaited = last in self._schedule.awaited_slots(worker)
        done = self._schedule.answered(worker, self._clock(), num_results=len(answers), has_failed=failure is not None)
        for slot in done:
            if (result := answers[slot].result) is not None:
                results[slot] = result
        if failure is None:
            return None
        has.job = None
        if plan is None or not is_awaited:
            return None
        error = failure.rebuild()
        note = f"raised by worker {worker} of the pool"
        if last is not None:
            note += f", for {plan.describe(last)}"
        error.add_note(note)
        return error

    def _continue(self, worker: int, answer: Answer, plan: Plan | None) -> None:
        """Reply to a worker that needs the chief's global variables before it can finish its request.

        `answer.survey` holds the checksums of the worker's variables. The chief replies with the values that differ.
        A survey for an old job is handled like `answer.starts_over`.

        `answer.starts_over` means that the task imported one of the user's modules that no survey has covered. The
        chief sends the job and the task again, unless it no longer needs the result.
        """
        has = self._workers[worker]
        if answer.survey is not None and has.job is self._job:
            self.backend.send(worker, Request(None, {}, None, self._program.update(answer.survey)))
            return
        has.job = None
        if plan is not None and has.task is not None and self._schedule.is_awaited(worker):
            self._send(worker, has.task.slot, plan)
        else:
            has.task = None
            self._schedule.answered(worker, monotonic(), has_failed=True)

    def _handle_death(self, worker: int, plan: Plan | None) -> UnavailableError | None:
        """Replace a dead worker. Return an error if too many workers have died."""
        ending = self._replace(worker)
        _logger.warning("worker %d of the pool has died (%s), and is replaced", worker, ending)
        match self._schedule.replaced(worker, has_died=True):
            case Death(slot) if plan is not None:
                what = "during startup" if slot is None else f"on {plan.describe(slot)}"
                return UnavailableError(
                    f"{MAX_DEATHS} workers of the pool have died {what}; the last one ended with: {ending}. If they "
                    "ran out of memory, use fewer workers or smaller batches. To debug, use num_workers=0"
                )
        return None

    def _replace(self, worker: int) -> str:
        """Restart a worker, and return a description of how the old one ended."""
        ending = self.backend.stop(worker)
        self._workers[worker] = _WorkerState()
        self.backend.start(worker)
        return ending

    def _describe_wait(self, plan: Plan) -> str:
        """Return a description of what the step is waiting for."""
        if not self._schedule.is_in_progress:
            return "a worker to be ready; on Ray, check that the cluster has the resources in worker_options"
        # If a worker received several batches together, any of them may be the slow one.
        slots = self._schedule.open_slots
        held = map(self._schedule.awaited_slots, range(len(self._workers)))
        named = min((some for some in held if slots[0] in some), key=len, default=slots[:1])
        words = ", ".join(map(plan.describe, named))
        if len(slots) > len(named):
            words += f" and {len(slots) - len(named)} more"
        return words

    def _time_out(self, plan: Plan, timeout: float) -> None:
        """Replace the workers that are still computing, and end the step with a timeout error."""
        need = len(plan.tasks)
        error = DeadlineExceededError(
            f"a step of the pool timed out after {timeout} s while waiting for {self._describe_wait(plan)}",
            have=need - len(self._schedule.open_slots),
            need=need,
        )
        for worker, has in enumerate(self._workers):
            if has.task is not None:
                self._replace(worker)
                self._schedule.replaced(worker, has_died=False)
        raise _StepFailed(error)
