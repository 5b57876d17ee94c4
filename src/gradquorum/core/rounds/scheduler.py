"""Resolves the quorums of `SyncReplicas`, and runs the queue of batches and the quorum ``"auto"`` for a state machine.

A job uses either the queue or the workers' positions. A chief or a worker that disagrees gets an error.
"""

from __future__ import annotations

import math
from typing import TYPE_CHECKING

from gradquorum.core.errors import GradQuorumError, InvalidArgumentError, UnavailableError
from gradquorum.core.inputs.staleness import AbstractStaleness
from gradquorum.core.rounds.batch_queue import BatchQueue
from gradquorum.core.rounds.batch_set import NO_BATCHES
from gradquorum.core.rounds.log import Log
from gradquorum.core.rounds.membership import Membership, Sample, Worker, sort_workers
from gradquorum.core.rounds.positions import HOW_TO_FINE_TUNE, Positions, resume_or_fine_tune
from gradquorum.core.rounds.publication import Publication
from gradquorum.core.rounds.quorum import LiveQuorum
from gradquorum.core.rounds.records import Contribution
from gradquorum.core.rounds.tally import batches_of
from gradquorum.core.rounds.waiters import QueuedTake
from gradquorum.core.system.clock import monotonic

if TYPE_CHECKING:
    from gradquorum.core.rounds.auto_quorum import AutoQuorum

_USE_THE_QUEUE = "Loop with `for batch in worker.batches()` in every worker, and call sync.run(batches=...)"
_START_A_NEW_JOB = f"To start a new job from a checkpoint, {HOW_TO_FINE_TUNE}"
HOW_TO_SKIP = "To skip a batch, apply {} to a group, ([], []) to a sparse accumulator, or zeros to a dense one"


class Scheduler:
    """Decides which batch a worker computes, when it may begin, and how many gradients a round needs.

    `log` is always the open round. The lock of `AccumulatorState` guards all state.
    """

    def __init__(
        self, membership: Membership, positions: Positions, publication: Publication, staleness: AbstractStaleness
    ) -> None:
        self._membership, self._positions, self._publication = membership, positions, publication
        self._staleness = staleness
        self.is_active = False
        """Whether the queue or ``"auto"`` has been used. Until then, a gradient need not pass through here."""
        self.queue = BatchQueue(staleness.max_lag)
        self._auto: AutoQuorum | None = None
        """The policy, if the latest take has asked for it."""
        self._users: set[Worker] = set()
        """The live workers that have asked the queue for a batch."""
        self._dissenter: Worker | None = None
        """A worker that was refused because it does not use the queue, until the chief is told."""
        self._departures: set[Worker] = set()
        """The workers that have left since the chief last learned that none was live."""

    # The chief

    def resolve(self, take: QueuedTake, log: Log) -> GradQuorumError | None:
        """Set the number of gradients that the oldest take needs now, or return the error that ends it."""
        quorum = take.num_required
        if not (self.is_active or isinstance(quorum, int) or quorum.is_auto or quorum.batches is not None):
            take.needed = self._membership.resolve(quorum, log)
            return None
        self.is_active = True
        if isinstance(quorum, LiveQuorum) and quorum.batches is not None:
            if refusal := self._why_no_queue("batches") or self._dissent():
                return refusal
            self._set_limit(quorum.batches)
            if error := self._why_over(log):
                return error
            most = log.num_gradients + self.queue.num_remaining
        elif self._users or self.queue.counted:
            return InvalidArgumentError(
                "expected a chief that calls sync.run(batches=...), because this job takes its batches from the queue, "
                f"got one that waits for rounds or an epoch. Pass the number of batches to train. {_START_A_NEW_JOB}"
            )
        else:
            most = None
        needed = self._membership.resolve(quorum, log)
        if isinstance(quorum, LiveQuorum) and quorum.is_auto:
            needed = min(needed, self._resolve_auto(take, log))
            if most is None and not log.num_bytes and self._membership.missing(log).total:
                needed = log.num_gradients + 1  # Empty gradients must not starve a worker; see `LiveQuorum`.
        elif self._auto is not None:
            self._auto = None
            self._publication.notify_waiters()
        take.needed = max(needed if most is None else min(needed, most), 1)
        return None

    def _set_limit(self, limit: int) -> None:
        if limit != self.queue.limit:
            self._publication.notify_waiters()
            self.queue.limit = limit

    def _resolve_auto(self, take: QueuedTake, log: Log) -> int:
        if self._auto is None:
            from gradquorum.core.rounds.auto_quorum import AutoQuorum  # It imports `statistics`, which is slow.

            self._auto = AutoQuorum(keeps_late=self._staleness.max_lag > 0 or self._staleness.defers)
        auto, now = self._auto, monotonic()
        self._open_round(auto, log, now)
        ends_at = auto.ends_at(now, has_gradient=log.num_gradients > 0)
        if log.num_gradients and now >= ends_at:
            take.ends_at = math.inf
            return log.num_gradients
        take.ends_at = ends_at
        return log.num_gradients + len(auto.due)

    def _open_round(self, auto: AutoQuorum, log: Log, now: float) -> None:
        """Open the policy's round at the first sign of work, so that a pause of the chief is not counted."""
        if not auto.is_open:
            auto.open([worker for worker in list(self._membership.present) if worker not in log.by_worker], now)

    def _why_over(self, log: Log) -> UnavailableError | None:
        """Return the error that ends the chief's loop, if no round can follow. Its `needed` is 0 after success."""
        queue, membership = self.queue, self._membership
        num_remaining = queue.num_remaining
        if not num_remaining and all(batch >= queue.limit for batch in batches_of(log.contributions)):
            return UnavailableError(f"all {queue.limit} batches have counted", live=membership.num_live, needed=0)
        if log.num_gradients or membership.num_live or membership.num_awaited or not self._departures:
            return None
        left, self._departures = sort_workers(self._departures), set()
        return UnavailableError(
            f"batches: {num_remaining} of {queue.limit} remain, but all workers have died or left: "
            f"{membership.sample(left).describe()}. No batch is lost. Look for the workers' errors, start them again, "
            f"and repeat this call. {HOW_TO_SKIP}",
            live=0,
            needed=1,
            left=left,
        )

    def _why_no_queue(self, what: str) -> InvalidArgumentError | None:
        if self._membership.max_quorum is None:
            return InvalidArgumentError(
                f"{what}: expected a worker of SyncReplicas, whose chief calls run(batches=...), got one of a group "
                "without expected_workers and max_per_worker. Without SyncReplicas, loop with `for step in worker`"
            )
        if self._staleness.defers:
            return InvalidArgumentError(
                f"{what}: expected a staleness policy that counts a gradient at once or never, got Defer. To keep late "
                "gradients, create the group with staleness=gq.Window(1)"
            )
        if self._positions.other_job is not None:
            return InvalidArgumentError(resume_or_fine_tune(what, self._positions.other_job))
        if any(self._positions.by_worker.values()):
            return InvalidArgumentError(
                f"{what}: expected a job that has only trained batches of the queue, but this one, or its checkpoint, "
                f"has gradients from `for step in worker` or begin(). {_USE_THE_QUEUE}. {_START_A_NEW_JOB}"
            )
        return None

    def _dissent(self) -> InvalidArgumentError | None:
        worker, self._dissenter = self._dissenter, None
        return None if worker is None else _not_in_queue(worker)

    def end_round(self) -> None:
        """Record that a take has detached the open round."""
        if self._auto is not None:
            self.queue.note_late(self._auto.close(monotonic()))

    def restart_round(self) -> None:
        """Record that the open round was dropped or replaced."""
        self.queue.pause()
        if self._auto is not None:
            self._auto.close(monotonic())

    def note_load(self) -> None:
        """Record that a checkpoint has replaced the batches that have counted."""
        if self._membership.max_quorum is None:  # Such a group has no queue, and may train the tables in any way.
            self.queue.counted = NO_BATCHES
        self.is_active = self.is_active or bool(self.queue.counted)
        self.restart_round()

    def note_new_chief(self) -> None:
        """Wait for new workers, even if those of an earlier chief have all died."""
        self._departures.clear()

    # The workers

    def join(self, worker: Worker) -> None:
        """Record that a worker has a new handle, which has not asked for a batch."""
        self._users.discard(worker)
        self._departures.discard(worker)
        self.queue.end_deal(worker)

    def leave(self, worker: Worker, why: str | None) -> str | None:
        """Free the batch of a live worker that is leaving. Return the reason `why`, with that batch added."""
        if (batch := self.queue.batch_of(worker)) is not None:
            why = f"(on batch {batch}) {why or ''}".rstrip()
        if self._membership.max_quorum is not None:
            self._departures.add(worker)
        self._users.discard(worker)
        self.queue.end_deal(worker)
        if self._auto is not None:
            self._auto.forget(worker)
        return why

    def use_queue(self, worker: Worker) -> bool:
        """Record that a worker asks for a batch. Return whether that is new.

        Raises:
            InvalidArgumentError: the job cannot use the queue.
        """
        if error := self._why_no_queue("worker.batches"):
            raise error
        is_new, self.is_active = worker not in self._users, True
        self._users.add(worker)
        return is_new

    def check_no_queue(self, worker: Worker) -> None:
        """Raise if a worker goes on without a batch, although the job uses the queue. The chief raises that too."""
        if self.queue.is_used and worker not in self._users:
            self._dissenter = worker
            raise _not_in_queue(worker)

    def admit(self, worker: Worker, log: Log) -> float:
        """Return 0 if a worker may begin the published step, and otherwise the time until it should ask again."""
        if self._auto is None:
            return 0.0
        now = monotonic()
        self._open_round(self._auto, log, now)
        return self._auto.admit(worker, now, has_gradient=log.num_gradients > 0)

    def begin_step(self, worker: Worker) -> None:
        """Record that a worker begins a gradient without a batch. Raise as `check_no_queue` does."""
        self.check_no_queue(worker)
        if self._auto is not None:
            self._auto.begin(worker, monotonic())

    def deal(self, worker: Worker, step: int) -> int:
        """Return the batch that an admitted worker computes for `step`."""
        auto = self._auto
        if auto is None:
            return self.queue.deal(worker, step)
        batch = self.queue.deal(worker, step, num_reserved=None if worker in auto.due else len(auto.due))
        auto.begin(worker, monotonic(), self.queue.num_late(batch))
        return batch

    def find_batch(self, gradient: Contribution) -> int | None:
        """Return a gradient's batch, or None without the queue. Raise as `check_no_queue` does."""
        if gradient.batch is not None or gradient.worker is None or not self.queue.is_used:
            return gradient.batch
        batch = self.queue.batch_of(gradient.worker)  # The body may apply through another process's handle.
        if batch is None:
            self._dissenter = gradient.worker
            raise _not_in_queue(gradient.worker)
        return batch

    def arrive(self, worker: Worker, batch: int | None) -> None:
        """Record that a gradient has arrived, whether or not it has counted."""
        if batch == self.queue.batch_of(worker):  # Otherwise the worker may have its next batch already.
            self.queue.end_deal(worker)
            if self._auto is not None:
                self._auto.arrive(worker, monotonic())


def _not_in_queue(worker: Worker) -> InvalidArgumentError:
    return InvalidArgumentError(
        f"worker {Sample({worker: None}, 1).describe()}: expected one gradient for each batch of the queue, which this "
        f"job uses, got a step, a position or a gradient without a batch. {_USE_THE_QUEUE}"
    )
