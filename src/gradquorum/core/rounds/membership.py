"""The accumulator's workers, and how many more gradients they can add.

`AccumulatorState` uses this module to resolve a take's quorum, and to fail a take that cannot reach it.
"""

from __future__ import annotations

import itertools
from collections import OrderedDict
from collections.abc import Collection, Iterable, Mapping, Sequence
from typing import NamedTuple

from gradquorum.core.errors import InvalidArgumentError, UnavailableError, one_line
from gradquorum.core.rounds.log import Log
from gradquorum.core.rounds.quorum import LiveQuorum, Quorum
from gradquorum.core.rounds.repeats import Repeats
from gradquorum.core.values.text import in_digits

Worker = int | str

NUM_NAMED = 5
"""The most workers that a message names."""
UNDONE = "finished before its gradients were dropped"
"""The reason why a worker counts as dead although it has finished."""
_MAX_NAME_CHARACTERS = 80
_MAX_REASON_CHARACTERS = 160


class Sample(NamedTuple):
    """A few workers of a set, for a message."""

    workers: Mapping[Worker, str | None]
    """Up to `NUM_NAMED` workers, each with its reason for leaving if that is known."""
    total: int
    """The size of the set."""

    def describe(self) -> str:
        """Return the names and reasons as one printable line, and count the other workers."""
        words = []
        for worker in sort_workers(self.workers):
            label = one_line(repr(worker) if isinstance(worker, str) else in_digits(worker), _MAX_NAME_CHARACTERS)
            reason = self.workers[worker]
            words.append(label if reason is None else f"{label} {reason}")
        num_others = self.total - len(words)
        return ", ".join(words) + (f" and {num_others} more" if num_others > 0 else "")


class Membership:
    """The workers that have joined, and which of them are still live. A worker that leaves has finished or has died.

    Several methods take `log`, the open round, and `deferred`, the gradients kept for the next round. Each join or
    leave updates `num_from_departed` in `log` and `deferred`, so that `max_gradients` need not recount. All state is
    guarded by the `AccumulatorState`'s lock.
    """

    def __init__(self, expected_workers: int | None, max_per_worker: int | None) -> None:
        self._live: dict[Worker, bool] = {}
        """Every worker that ever joined, and whether it is live."""
        # Unlike a dict, an `OrderedDict` finds its first keys at once, however many keys were deleted.
        self._present: OrderedDict[Worker, None] = OrderedDict()
        self._departed: OrderedDict[Worker, None] = OrderedDict()
        self._dead: dict[Worker, None] = {}
        self.finishes: dict[Worker, int] = {}
        """How often each worker has finished. The end of an epoch subtracts one, and a death resets the count.

        Workers may run several epochs without waiting for the chief, who must then not wait for them to come back.
        """
        self._finished_at: dict[Worker, int] = {}
        """The position of each worker's latest finish."""
        self._before_death: dict[Worker, tuple[int, int]] = {}
        """The count of `finishes` that a death has reset, and the position of that death.

        The restarted worker may run those epochs again, without batches. So they count only once it has trained on.
        """
        self._restarting: dict[Worker, None] = {}
        """The workers whose death the chief knows. An epoch waits for them to join again, instead of raising again."""
        self._repeats = Repeats()
        self.num_live = 0
        self.num_left = 0
        """The number of workers that have left. While it is 0, every valid quorum can be reached."""
        self._version = 0
        """A counter that increases with every change."""
        self._reasons: OrderedDict[Worker, str] = OrderedDict()
        """The reason why each worker left, if a reason was given, as one short line."""
        self.expected = expected_workers
        self._max_per_worker = max_per_worker
        self._max_quorum = (
            None if expected_workers is None or max_per_worker is None else expected_workers * max_per_worker
        )
        """The most gradients that one step can collect, or None if there is no bound. It is constant."""

    def join(self, worker: Worker, log: Log, deferred: Log) -> None:
        if worker not in self._live or not self._live[worker]:
            self._set(worker, True, log, deferred)
        if self._reasons:
            self._reasons.pop(worker, None)

    def leave(
        self,
        worker: Worker,
        finished_at: int | None,
        why: str | None,
        positions: Mapping[Worker, int],
        log: Log,
        deferred: Log,
    ) -> None:
        """Record that a worker has finished at the position that it has last seen, or has died if that is None."""
        if worker in self._live:
            position = positions.get(worker, 0)
            if why is not None:
                self._reasons[worker] = one_line(why, _MAX_REASON_CHARACTERS)
            if not self._live[worker]:  # A worker that has finished stays so, however its process ends.
                return
            if finished_at is None:
                self._die(worker, position, log, deferred)
                self.allow_repeats(list(self.finishes), positions)  # The chief may restart workers before any error.
            else:
                self._finish(worker, finished_at, position, log, deferred)

    def _die(self, worker: Worker, position: int, log: Log, deferred: Log) -> None:
        if position < self._finished_at.get(worker, 0):  # A rollback has undone a batch of a finished epoch.
            self._before_death.pop(worker, None)
        elif worker in self._finished_at:
            count, _ = self._before_death.get(worker, (0, 0))
            self._before_death[worker] = max(count, self.finishes.get(worker, 0)), position
        self._set(worker, False, log, deferred)

    def _finish(self, worker: Worker, seen: int, position: int, log: Log, deferred: Log) -> None:
        is_repeat = self._repeats.note_finish(worker, seen)
        self._finished_at[worker] = position
        if not is_repeat:
            if self._dead:  # The chief may restart this worker together with the dead ones.
                self._repeats.positions[worker] = position
            count = self.finishes.get(worker, 0)
            earlier, died_at = self._before_death.get(worker, (0, position))
            if position > died_at:
                count = max(count, earlier)
                self._before_death.pop(worker, None)
            self._set(worker, False, log, deferred, count + 1)
        elif worker in self.finishes:
            self._set(worker, False, log, deferred, self.finishes[worker])
        else:  # The repeated epoch has ended meanwhile, so the worker has yet to join the current one.
            others = {other: is_live for other, is_live in self.all.items() if other != worker}
            self.replace(others, self.finishes, log, deferred)

    def note_start(self, worker: Worker, epoch: int) -> None:
        """Record that a worker's thread or process was started during the chief's epoch with this number."""
        if worker not in self.finishes:
            self._repeats.note_start(worker, epoch)

    def _set(self, worker: Worker, is_live: bool, log: Log, deferred: Log, num_finishes: int = 0) -> None:
        # Commit.
        change = is_live - (worker in self._live and self._live[worker])
        self._version += 1
        if worker in self._live:
            self.num_left -= change
        self._live[worker] = is_live
        self.num_live += change
        source = self._departed if is_live else self._present
        destination = self._present if is_live else self._departed
        if worker in source:
            del source[worker]
        destination[worker] = None
        if (is_live or num_finishes) and worker in self._restarting:
            del self._restarting[worker]
        if is_live:
            if worker in self._dead:
                del self._dead[worker]
        elif num_finishes:
            self.finishes[worker] = num_finishes
        else:
            self._dead[worker] = None
            if worker in self.finishes:
                del self.finishes[worker]
            if worker in self._repeats.positions:
                self._repeats.positions[worker] = None
        if log.num_from_departed is not None and worker in log.by_worker:
            log.num_from_departed -= change * log.by_worker[worker]
        if deferred.num_from_departed is not None and worker in deferred.by_worker:
            deferred.num_from_departed -= change * deferred.by_worker[worker]

    def undo_finishes(self, workers: Iterable[Worker], log: Log, deferred: Log) -> None:
        """Count those of `workers` that have finished as dead, because some of their batches must be repeated."""
        for worker in workers:
            self._before_death.pop(worker, None)
            self.note_rollback([worker])
            if worker in self.finishes and not self._live[worker]:
                self._set(worker, False, log, deferred)
                self._reasons[worker] = UNDONE

    def end_epoch(self, next_epoch: int, log: Log, deferred: Log) -> bool:
        """End the epoch if every worker has finished and no gradient is left. Return whether it has ended.

        The next epoch waits for the workers to join again.
        """
        if self._dead or self.max_gradients(log) != 0 or deferred.contributions:
            return False
        finishes = {worker: count - 1 for worker, count in self.finishes.copy().items() if count > 1}
        earlier = {worker: (count - 1, at) for worker, (count, at) in self._before_death.copy().items() if count > 1}
        self._before_death, self._repeats.epoch = earlier, next_epoch
        self.replace(dict.fromkeys(finishes, False), finishes, log, deferred)
        return True

    @property
    def newly_dead(self) -> list[Worker]:
        """The workers that have died, except for those that `expect_restarts` was given."""
        return [worker for worker in self._dead.copy() if worker not in self._restarting]

    def death_error(self, dead: Sequence[Worker]) -> UnavailableError:
        """Return the error of an epoch that cannot end without the batches of these workers."""
        sample = Sample({worker: self._reasons.get(worker) for worker in dead[:NUM_NAMED]}, len(dead))
        return UnavailableError(
            f"epoch: expected every worker to finish, but these have died: {sample.describe()}. No batch is lost. "
            "Restart the workers in this error's `left`, and loop again to go on with the same epoch. To give up a "
            "worker's remaining batches instead, first call sync.worker(number).leave() in each epoch",
            live=self.num_live,
            left=sort_workers(dead),
        )

    def expect_restarts(
        self, dead: Iterable[Worker], repeating: Collection[Worker], positions: Mapping[Worker, int]
    ) -> None:
        """Let the epoch wait for the `dead` workers, and allow each worker in `repeating` to run it once more."""
        self.allow_repeats(repeating, positions)
        self._repeats.note_restarts(worker for worker in repeating if worker in self.finishes)
        self._restarting |= dict.fromkeys(dead)

    def allow_repeats(self, workers: Iterable[Worker], positions: Mapping[Worker, int]) -> None:
        """Allow each of these workers to run the epoch once more, without counting for the next one."""
        for worker in workers:
            if worker not in self.finishes:
                self._repeats.positions[worker] = None
            elif self._live[worker] and worker in self._finished_at:  # Its position may be in a later epoch.
                self._repeats.positions[worker] = self._finished_at[worker]
            else:
                self._repeats.positions[worker] = positions.get(worker)

    @property
    def lacks_workers(self) -> bool:
        """Whether the epoch cannot end until a worker is started."""
        return bool(self._dead or self._num_awaited)

    def awaits_restarts(self, quorum: Quorum) -> bool:
        """Return whether a quorum is part of an epoch that waits for its dead workers, and so must not fail."""
        return isinstance(quorum, LiveQuorum) and quorum.drains and bool(self._dead) and not self.newly_dead

    def restore(self, workers: dict[Worker, bool], finishes: Mapping[Worker, int], log: Log, deferred: Log) -> None:
        """Like `replace`, for a snapshot. Its positions replace those that the earlier finishes refer to."""
        self.replace(workers, finishes, log, deferred)
        self._finished_at, self._before_death = {}, {}

    def note_rollback(self, workers: Iterable[Worker]) -> None:
        """Record that the positions of these workers have gone back."""
        for worker in workers:
            if worker not in self.finishes:
                self._repeats.note_rollback(worker)

    def replace(self, workers: dict[Worker, bool], finishes: Mapping[Worker, int], log: Log, deferred: Log) -> None:
        """Replace all workers. `workers` maps each new worker to whether it is live."""
        live, num_live = dict(workers), sum(workers.values())
        num_left = len(live) - num_live
        present = OrderedDict.fromkeys(filter(live.__getitem__, live))
        departed = OrderedDict.fromkeys(itertools.filterfalse(live.__getitem__, live))
        reasons = OrderedDict((worker, why) for worker, why in self._reasons.copy().items() if worker in departed)
        kept = {worker: count for worker, count in finishes.items() if worker in live}
        dead = dict.fromkeys(itertools.filterfalse(kept.__contains__, departed))
        # Commit.
        self._version += 1
        self._live, self.num_live, self.num_left = live, num_live, num_left
        self._present, self._departed, self._reasons = present, departed, reasons
        self.finishes, self._dead = kept, dead
        log.num_from_departed = deferred.num_from_departed = None

    @property
    def all(self) -> dict[Worker, bool]:
        """A new dict of every worker that ever joined, and whether it is live."""
        return dict(self._live)

    def missing(self, log: Log) -> Sample:
        """Return the live workers that have no gradient in `log`. The cost does not grow with the number of names."""
        num_contributors = len(log.by_worker)
        if self._departed:
            num_contributors -= len(self._departed.keys() & log.by_worker.keys())
        total = max(self.num_live - num_contributors, 0)
        workers = _first(min(total, NUM_NAMED), self._present, without=log.by_worker)
        return Sample(dict.fromkeys(workers), total)

    def left(self) -> Sample:
        """Return the workers that have left. Those with a reason come first, because they may explain the others."""
        workers = _first(NUM_NAMED, self._reasons, without=())
        workers += _first(NUM_NAMED - len(workers), self._departed, without=workers)
        return Sample({worker: self._reasons.get(worker) for worker in workers}, self.num_left)

    def smallest_size(self, quorum: Quorum) -> int:
        """Return the fewest gradients that can ever satisfy a quorum. Raise if no round can be that large."""
        most = self._max_quorum
        if isinstance(quorum, int):
            if most is not None and quorum > most:
                raise InvalidArgumentError(
                    f"num_required: expected at most expected_workers x max_per_worker = {most}, got {quorum}"
                )
            return quorum
        if most is None:
            raise InvalidArgumentError(f"num_required: {str(quorum)!r} needs expected_workers and max_per_worker")
        return 1 if quorum.fixed is None or self._can_drain(quorum) else quorum.fixed

    def resolve(self, quorum: Quorum, log: Log) -> int:
        """Return how many gradients in `log` satisfy a quorum with the current workers."""
        if isinstance(quorum, int):
            return quorum
        needed = quorum.fixed
        if needed is None or (self.num_left and self._can_drain(quorum)):
            assert self._max_per_worker is not None and self._max_quorum is not None
            needed = needed or self._max_quorum
            if self.num_left:
                possible = self._max_per_worker * (self.num_live + self._num_awaited) + self._num_from_departed(log)
                needed = min(needed, possible)
            needed = max(needed - quorum.spare, 1)
        if log.num_gradients >= needed and not log.num_bytes and self.missing(log).total:
            return log.num_gradients + 1
        return needed

    @property
    def _num_awaited(self) -> int:
        """The number of expected workers that have not joined yet."""
        return max((self.expected or 0) - len(self._live), 0)

    def _can_drain(self, quorum: LiveQuorum) -> bool:
        """Return whether a quorum is part of an epoch, and the workers that have not died would be enough for it."""
        if not quorum.drains:
            return False
        num_workers = len(self._live) - len(self._dead) + self._num_awaited
        return num_workers * (self._max_per_worker or 1) >= (quorum.fixed or 1)

    def unreachable_error(self, quorum: Quorum, num_possible: int, num_arrived: int) -> UnavailableError:
        """Return the error of a take whose quorum the live workers cannot reach."""
        num_required = self.smallest_size(quorum)
        return UnavailableError(
            f"take: {self.num_live} workers live, {num_required} gradients needed, but at most {num_possible} are "
            f"possible ({num_arrived} have arrived); left: {self.left().describe()}",
            live=self.num_live,
            needed=num_required,
            left=sort_workers(self._departed),
        )

    def max_gradients(self, log: Log) -> int | None:
        """Return the most gradients that `log` can end up with, unless another worker joins.

        This is `max_per_worker` for each live worker, plus the log's gradients from workers that have left.

        Returns:
            None if there is no bound: an expected worker has not joined yet, or `expected_workers` or `max_per_worker`
                is not set.
        """
        if self._max_per_worker is None or self.expected is None or len(self._live) < self.expected:
            return None
        return self._max_per_worker * self.num_live + self._num_from_departed(log)

    def _num_from_departed(self, log: Log) -> int:
        """Return how many gradients in `log` are from workers that have left."""
        while log.num_from_departed is None:
            version, accepted = self._version, log.by_worker.copy()
            count = sum(number for worker, number in accepted.items() if not self._live.get(worker))
            if version == self._version:  # A signal handler or finalizer may have changed the workers meanwhile.
                log.num_from_departed = count
        return log.num_from_departed


def _first(number: int, workers: Iterable[Worker], *, without: Collection[Worker]) -> list[Worker]:
    """Return the first workers that are not in `without`."""
    # `chain` begins to iterate only within `list`, where no signal handler can change `workers`.
    others = itertools.filterfalse(without.__contains__, itertools.chain(workers))
    return list(itertools.islice(others, number))


def sort_workers(workers: Collection[Worker]) -> tuple[Worker, ...]:
    """Sort workers, with integers before strings."""
    return tuple(sorted(workers, key=worker_key)) if workers else ()


def worker_key(worker: Worker) -> tuple[bool, int, str]:
    """Return the sort key of a worker. Integers sort before strings."""
    return (True, 0, worker) if isinstance(worker, str) else (False, worker, "")
