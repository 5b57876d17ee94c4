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
from gradquorum.core.values.text import in_digits

Worker = int | str

NUM_NAMED = 5
"""The most workers that a message names."""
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
        self.present: OrderedDict[Worker, None] = OrderedDict()
        """The live workers."""
        self._departed: OrderedDict[Worker, None] = OrderedDict()
        self.dead: dict[Worker, None] = {}
        self.finishes: dict[Worker, int] = {}
        """How often each worker has finished. The end of an epoch subtracts one, and a death resets the count.

        Workers may run several epochs without waiting for the chief, who must then not wait for them to come back.
        """
        self._restarting: dict[Worker, None] = {}
        """The workers whose death the chief knows. An epoch waits for them to join again, instead of raising again."""
        self.num_live = 0
        self.num_left = 0
        """The number of workers that have left. While it is 0, every valid quorum can be reached."""
        self._version = 0
        """A counter that increases with every change."""
        self._reasons: OrderedDict[Worker, str] = OrderedDict()
        """The reason why each worker left, if a reason was given, as one short line."""
        self.expected = expected_workers
        self._max_per_worker = max_per_worker
        self.max_quorum = (
            None if expected_workers is None or max_per_worker is None else expected_workers * max_per_worker
        )
        """The most gradients that one step can collect, or None if there is no bound. It is constant."""

    def join(self, worker: Worker, log: Log, deferred: Log) -> None:
        if worker not in self._live or not self._live[worker]:
            self._set(worker, True, log, deferred)
        if self._reasons:
            self._reasons.pop(worker, None)

    def depart(self, worker: Worker, num_finishes: int, log: Log, deferred: Log) -> None:
        """Record that a worker has left, and has finished this many epochs. With 0, it has died."""
        self._set(worker, False, log, deferred, num_finishes)

    def note_reason(self, worker: Worker, why: str) -> None:
        """Record why a worker leaves, unless it has never joined."""
        if worker in self._live:
            self._reasons[worker] = one_line(why, _MAX_REASON_CHARACTERS)

    def is_live(self, worker: Worker) -> bool:
        return self._live.get(worker, False)

    def _set(self, worker: Worker, is_live: bool, log: Log, deferred: Log, num_finishes: int = 0) -> None:
        # Commit.
        change = is_live - (worker in self._live and self._live[worker])
        self._version += 1
        if worker in self._live:
            self.num_left -= change
        self._live[worker] = is_live
        self.num_live += change
        source = self._departed if is_live else self.present
        destination = self.present if is_live else self._departed
        if worker in source:
            del source[worker]
        destination[worker] = None
        if (is_live or num_finishes) and worker in self._restarting:
            del self._restarting[worker]
        if is_live:
            if worker in self.dead:
                del self.dead[worker]
        elif num_finishes:
            self.finishes[worker] = num_finishes
        else:
            self.dead[worker] = None
            if worker in self.finishes:
                del self.finishes[worker]
        if log.num_from_departed is not None and worker in log.by_worker:
            log.num_from_departed -= change * log.by_worker[worker]
        if deferred.num_from_departed is not None and worker in deferred.by_worker:
            deferred.num_from_departed -= change * deferred.by_worker[worker]

    @property
    def newly_dead(self) -> list[Worker]:
        """The workers that have died, except for those that `expect_restarts` was given."""
        return [worker for worker in self.dead.copy() if worker not in self._restarting]

    def expect_restarts(self, dead: Iterable[Worker]) -> None:
        """Let the epoch wait for workers that are dead or dying."""
        self._restarting |= dict.fromkeys(dead)

    def is_unreachable(self, quorum: Quorum, num_possible: int) -> bool:
        """Return whether a take must fail, because its round can get no more than `num_possible` gradients."""
        if self.smallest_size(quorum) <= num_possible:
            return False
        if isinstance(quorum, int):
            return True
        awaits_restarts = quorum.drains and self.dead and not self.newly_dead
        return not awaits_restarts and quorum.batches is None  # `Scheduler` ends a take of the queue.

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
        self.present, self._departed, self._reasons = present, departed, reasons
        self.finishes, self.dead = kept, dead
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
        workers = _first(min(total, NUM_NAMED), self.present, without=log.by_worker)
        return Sample(dict.fromkeys(workers), total)

    def left(self) -> Sample:
        """Return the workers that have left. Those with a reason come first, because they may explain the others."""
        workers = _first(NUM_NAMED, self._reasons, without=())
        workers += _first(NUM_NAMED - len(workers), self._departed, without=workers)
        return self.sample(workers)._replace(total=self.num_left)

    def sample(self, workers: Sequence[Worker]) -> Sample:
        """Return the first of these workers, with their reasons for leaving."""
        return Sample({worker: self._reasons.get(worker) for worker in workers[:NUM_NAMED]}, len(workers))

    def smallest_size(self, quorum: Quorum) -> int:
        """Return the fewest gradients that can ever satisfy a quorum. Raise if no round can be that large."""
        most = self.max_quorum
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
            assert self._max_per_worker is not None and self.max_quorum is not None
            needed = needed or self.max_quorum
            if self.num_left:
                possible = self._max_per_worker * (self.num_live + self.num_awaited) + self._num_from_departed(log)
                needed = min(needed, possible)
            needed = max(needed - quorum.spare, 1)
        if log.num_gradients >= needed and not log.num_bytes and quorum.batches is None and self.missing(log).total:
            return log.num_gradients + 1
        return needed

    @property
    def num_awaited(self) -> int:
        """The number of expected workers that have not joined yet."""
        return max((self.expected or 0) - len(self._live), 0)

    def _can_drain(self, quorum: LiveQuorum) -> bool:
        """Return whether a fixed quorum shrinks. In an epoch, the workers that have not died must be enough for it."""
        if not quorum.drains:
            return quorum.batches is not None
        num_workers = len(self._live) - len(self.dead) + self.num_awaited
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
