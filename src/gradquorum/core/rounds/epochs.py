"""Decides when an epoch over fixed shards is over: once every worker has finished it.

Each finish counts for one epoch, with one exception. After a death or a timeout, the chief may restart all workers, and
not only the missing ones. One that had finished then finishes again, maybe during a later epoch, which could thus end
without its batches. So from then on, an idle finish of a worker that has finished before does not count.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import NamedTuple

from gradquorum.core.errors import UnavailableError
from gradquorum.core.rounds.log import Log
from gradquorum.core.rounds.membership import Membership, Worker, sort_workers
from gradquorum.core.rounds.positions import Positions
from gradquorum.core.rounds.records import Finish

_UNDONE = "finished before its gradients were dropped"
"""The reason why a worker counts as dead although it has finished."""


class Roster(NamedTuple):
    """The numbered workers that are not live, for the chief's messages."""

    finished: tuple[int, ...]
    dead: tuple[int, ...]
    absent: tuple[int, ...]
    """The workers that have not joined the current epoch."""
    idle: tuple[int, ...]
    """Those of `absent` whose idle finish has not counted."""
    deaths: str
    """The latest few of `dead`, each with what is known of its death."""


class Epochs:
    """Tells `Membership` which departures are finishes, and which are deaths.

    `log` is the open round, and `deferred` holds the gradients for the next one. The lock of `AccumulatorState` guards
    all state.
    """

    def __init__(self, membership: Membership, positions: Positions) -> None:
        self._membership, self._positions = membership, positions
        self._is_interrupted = False
        """Whether there has been a death or a timeout."""
        self._finishers: set[Worker] = set()
        """The workers that have finished before. A death or a rollback means that a worker must finish again."""
        self._idle: set[Worker] = set()
        """The workers that are awaited because their latest finish has not counted."""
        self._finished_at: dict[Worker, int] = {}
        """The position of each worker's latest finish."""
        self._before_death: dict[Worker, tuple[int, int]] = {}
        """The count of `Membership.finishes` that a death has reset, and the position of that death.

        The restarted worker may run those epochs again, without batches. So they count only once it has trained on.
        """

    def leave(self, worker: Worker, finish: Finish | None, why: str | None, log: Log, deferred: Log) -> None:
        """Record that a worker has finished, or has died if `finish` is None."""
        membership, position = self._membership, self._positions.of(worker)
        if finish is not None and position < finish.position:  # The worker has missed a rollback.
            finish, why = None, _UNDONE
        if worker in self._idle:  # Another handle of this name may have been live all along.
            membership.join(worker, log, deferred)
            self._idle.discard(worker)
        if why is not None:
            membership.note_reason(worker, why)
        if not membership.is_live(worker):  # A worker that has finished stays so, however its process ends.
            return
        if finish is None:
            self._die(worker, position, log, deferred)
        elif finish.is_idle and self._is_interrupted and worker in self._finishers:
            self._undo_join(worker, log, deferred)
        else:
            self._finish(worker, position, log, deferred)

    def _die(self, worker: Worker, position: int, log: Log, deferred: Log) -> None:
        if position < self._finished_at.get(worker, 0):  # A rollback has undone a batch of a finished epoch.
            self._before_death.pop(worker, None)
        elif worker in self._finished_at:
            count, _ = self._before_death.get(worker, (0, 0))
            self._before_death[worker] = max(count, self._membership.finishes.get(worker, 0)), position
        self._mark_dead(worker, log, deferred)

    def _mark_dead(self, worker: Worker, log: Log, deferred: Log) -> None:
        self._is_interrupted = True
        self._finishers.discard(worker)
        self._membership.depart(worker, 0, log, deferred)

    def _finish(self, worker: Worker, position: int, log: Log, deferred: Log) -> None:
        self._finishers.add(worker)
        self._finished_at[worker] = position
        count = self._membership.finishes.get(worker, 0)
        earlier, died_at = self._before_death.get(worker, (0, position))
        if position > died_at:
            count = max(count, earlier)
            self._before_death.pop(worker, None)
        self._membership.depart(worker, count + 1, log, deferred)

    def _undo_join(self, worker: Worker, log: Log, deferred: Log) -> None:
        """Make a worker finished or awaited again, as it was before it joined."""
        membership = self._membership
        if worker in membership.finishes:
            membership.depart(worker, membership.finishes[worker], log, deferred)
        else:
            self._idle.add(worker)
            others = {other: is_live for other, is_live in membership.all.items() if other != worker}
            membership.replace(others, membership.finishes, log, deferred)

    def undo_finishes(self, workers: Iterable[Worker], log: Log, deferred: Log) -> None:
        """Count those of `workers` that have finished as dead, because some of their batches must be repeated."""
        membership = self._membership
        for worker in workers:
            self._before_death.pop(worker, None)
            if worker in membership.finishes and not membership.is_live(worker):
                self._mark_dead(worker, log, deferred)
                membership.note_reason(worker, _UNDONE)

    def forget_ended(self) -> None:
        """Forget the finishes of the epochs that have ended, because the chief may run those again."""
        self._finishers &= self._membership.finishes.keys()

    def forget_positions(self) -> None:
        """Forget where the workers have finished and died, because a snapshot has replaced them."""
        self._finished_at, self._before_death = {}, {}

    def end(self, log: Log, deferred: Log) -> bool:
        """End the epoch if every worker has finished and no gradient is left. Return whether it has ended.

        The next epoch waits for the workers to join again.
        """
        membership = self._membership
        if membership.dead or membership.max_gradients(log) != 0 or deferred.contributions:
            return False
        finishes = {worker: count - 1 for worker, count in membership.finishes.copy().items() if count > 1}
        self._before_death = {
            worker: (count - 1, position)
            for worker, (count, position) in self._before_death.copy().items()
            if count > 1
        }
        membership.replace(dict.fromkeys(finishes, False), finishes, log, deferred)
        return True

    def raise_for_deaths(self) -> None:
        """Raise if workers have died that the chief does not know of. From now on, the epoch waits for them."""
        membership = self._membership
        if dead := membership.newly_dead:
            membership.expect_restarts(dead)
            raise UnavailableError(
                f"epoch: expected every worker to finish, but these have died: {membership.sample(dead).describe()}. "
                "No batch is lost. Restart the workers in this error's `left`, and loop again to go on with the same "
                "epoch. To give up a worker's remaining batches instead, first call sync.worker(number).leave() in "
                "each epoch",
                live=membership.num_live,
                left=sort_workers(dead),
            )

    def note_new_chief(self) -> None:
        """Let the epoch wait for all dead workers, because a chief that replaces a dead one starts all workers."""
        membership = self._membership
        membership.expect_restarts(membership.newly_dead)
        self.forget_ended()
        if membership.finishes:
            self._is_interrupted = True

    def roster(self, *, has_timed_out: bool) -> Roster:
        """Return the workers that are not live. If the chief must start some after a timeout, it may restart all."""
        membership = self._membership
        is_live, numbers = membership.all, range(membership.expected or 0)
        finished = tuple(one for one in numbers if one in membership.finishes and not is_live.get(one))
        dead = tuple(one for one in numbers if one in membership.dead)
        absent = tuple(one for one in numbers if one not in is_live)
        if has_timed_out and (dead or absent):
            self._is_interrupted = True
        idle = tuple(one for one in absent if one in self._idle)
        return Roster(finished, dead, absent, idle, membership.sample(list(membership.dead)[::-1]).describe())
