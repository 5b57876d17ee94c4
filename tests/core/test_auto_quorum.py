"""The quorum "auto" and the queue, on a simulated clock."""

import heapq
import itertools
import math
from collections import Counter
from random import Random
from statistics import fmean

import pytest

from gradquorum.core.inputs.staleness import Window
from gradquorum.core.rounds import scheduler
from gradquorum.core.rounds.batch_set import NO_BATCHES, BatchSet
from gradquorum.core.rounds.pacing import BatchWait
from gradquorum.core.rounds.quorum import LiveQuorum
from gradquorum.core.rounds.records import Contribution
from gradquorum.core.rounds.state import AccumulatorState
from gradquorum.core.rounds.waiters import QueuedTake
from gradquorum.core.system.clock import Deadline

NUM_ROUNDS = 120


class Epoch:
    """Runs a state machine's chief and workers. `seconds_of(worker, batch, draw)` is the time of one try."""

    def __init__(self, monkeypatch, seconds_of, num_workers, *, update_seconds=0.0, max_lag=0, seed=0):
        monkeypatch.setattr(scheduler, "monotonic", lambda: self.now)
        self.now, self.rounds, self.num_stale = 0.0, [], Counter()
        self.num_batches = NUM_ROUNDS * num_workers
        self._seconds_of, self._update_seconds, self._draw = seconds_of, update_seconds, Random(seed)
        self._state = AccumulatorState(0, expected_workers=num_workers, max_per_worker=1, staleness=Window(max_lag))
        self._handle = self._state.open()
        self._idle, self._events, self._order = set(range(num_workers)), [], itertools.count()
        for worker in self._idle:
            self._state.join(self._handle, worker)
        self._take = None
        self._begin_round()
        while self._take is None or self._take.error is None:
            self._advance()
        assert self._take.error.needed == 0
        trained = sorted(batch for one in self.rounds for batch in one.values())
        assert trained == list(range(self.num_batches))

        batches = iter(range(self.num_batches))
        rounds = [[seconds_of(w, next(batches), self._draw) for w in range(num_workers)] for _ in range(NUM_ROUNDS)]
        self.speedup = sum(max(times) + update_seconds for times in rounds) / self.now

    def _after(self, seconds, *call):
        heapq.heappush(self._events, (self.now + seconds, next(self._order), call))

    def _begin_round(self):
        self._state.publish(self._handle, None)
        quorum = LiveQuorum(is_auto=True, batches=self.num_batches)
        self._take = QueuedTake(self._handle, num_required=quorum, exact=False, wake=lambda: None)
        self._state.enqueue(self._take)

    def _arrive(self, worker, step, batch):
        if not self._state.offer(self._handle, Contribution((), (), 0, worker, batch=batch), step):
            self.num_stale[worker] += 1
        self._idle.add(worker)

    def _advance(self):
        wake_at = math.inf
        for worker in sorted(self._idle):
            wait = BatchWait(self._state, worker, Deadline(None))
            if seconds := wait.seconds_left():
                wake_at = min(wake_at, self.now + seconds)
            else:
                self._idle.remove(worker)
                self._after(self._seconds_of(worker, wait.start[1], self._draw), self._arrive, worker, *wait.start)
        if self._take is not None:
            wake_at = min(wake_at, self._take.ends_at)
        wake_at = max(wake_at, self.now + 0.001)
        if self._events and self._events[0][0] <= wake_at:
            self.now, _, (function, *arguments) = heapq.heappop(self._events)
            function(*arguments)
        else:
            assert wake_at < math.inf, "the job is stuck"
            self.now = wake_at
            self._state.serve()
        if self._take is not None and self._take.round is not None:
            self.rounds.append({one.worker: one.batch for one in self._take.round.contributions})
            self._state.deliver(self._take)
            self._take = None
            self._after(self._update_seconds + 1e-6, self._begin_round)


@pytest.fixture
def epoch(monkeypatch):
    return lambda *arguments, **options: Epoch(monkeypatch, *arguments, **options)


def rarely(chance, factor, draw):
    return factor if draw.random() < chance else 1.0


@pytest.mark.parametrize("num_workers", [2, 4, 16])
def test_equal_workers_lose_no_gradient(epoch, num_workers):
    run = epoch(lambda worker, batch, draw: draw.uniform(0.9, 1.1), num_workers)
    assert (len(run.rounds), run.num_stale) == (NUM_ROUNDS, {})


@pytest.mark.parametrize(
    ("seconds_of", "least"),
    [
        pytest.param(lambda worker, batch, draw: 3 if worker == 0 else 1, (2.2, 2.7), id="slow"),
        pytest.param(lambda worker, batch, draw: 10 if worker == 0 else 1, (7.3, 9.1), id="very slow"),
        pytest.param(lambda worker, batch, draw: 4 if worker % 2 else 1, (1.9, 1.9), id="half are slow"),
        pytest.param(lambda worker, batch, draw: rarely(0.1, 5, draw), (1.3, 2.0), id="short stalls"),
        pytest.param(lambda worker, batch, draw: rarely(0.02, 40, draw), (1.8, 4.0), id="long stalls"),
        pytest.param(lambda worker, batch, draw: Random(batch).lognormvariate(0, 0.3), (0.93, 0.93), id="lengths"),
        pytest.param(lambda worker, batch, draw: rarely(0.1, 5, Random(batch)), (0.93, 0.93), id="long batches"),
    ],
)
def test_epoch_is_as_fast_as_the_lag_allows(epoch, seconds_of, least):
    speedups = [
        fmean(epoch(seconds_of, num_workers, seed=seed).speedup for seed in range(num_seeds))
        for num_workers, num_seeds in [(4, 6), (16, 1)]
    ]
    assert speedups[0] >= least[0] and speedups[1] >= least[1], speedups


def test_slow_worker_comes_back(epoch):
    run = epoch(lambda worker, batch, draw: 5 if worker == 0 and batch < 100 else 1, 4)
    assert not any(0 in one for one in run.rounds[:25])
    assert all(0 in one for one in run.rounds[50:-1])


def test_stalled_worker_is_in_time_again_after_one_late_gradient(epoch):
    stalls = [2.5]
    run = epoch(lambda worker, batch, draw: stalls.pop() if batch == 40 and stalls else 1, 4)
    assert run.num_stale.total() - run.num_stale[0] <= 3  # The last round has idle workers, which repeat its batches.
    assert sum(len(one) < 4 for one in run.rounds[:-1]) <= 3


def test_long_batch_is_late_only_once(epoch):
    run = epoch(lambda worker, batch, draw: 6 if batch == 40 else 1, 4)
    assert [40 in one.values() for one in run.rounds[10:12]] == [False, True]


def test_round_does_not_wait_for_a_worker_that_hangs_on_a_late_batch(epoch):
    hangs = [1e9, 1e9]
    assert epoch(lambda worker, batch, draw: hangs.pop() if batch == 40 and hangs else 1, 4).now < 3 * NUM_ROUNDS


def test_no_gradient_is_lost_when_all_batches_get_longer(epoch):
    assert not epoch(lambda worker, batch, draw: (1 if batch < 40 else 5) * draw.uniform(0.9, 1.1), 4).num_stale


def test_workers_that_take_turns_on_one_core_all_count(epoch):
    run = epoch(lambda worker, batch, draw: worker + 1, 4)
    assert all(len(one) >= 3 for one in run.rounds[:2])
    assert all(len(one) == 4 for one in run.rounds[2:-1])


def test_slow_worker_is_awaited_if_the_update_takes_much_longer(epoch):
    run = epoch(lambda worker, batch, draw: 3 if worker == 0 else 1, 4, update_seconds=20)
    assert all(len(one) == 4 for one in run.rounds[2:-1])


def test_slow_workers_gradients_count_in_a_window(epoch):
    run = epoch(lambda worker, batch, draw: 3 if worker == 0 else 1, 4, max_lag=4)
    assert run.num_stale[0] <= 1
    assert run.speedup > 2.35


@pytest.mark.parametrize("seed", range(5))
def test_batch_set_agrees_with_a_set(seed):
    draw, batches, expected = Random(seed), NO_BATCHES, set()
    for _ in range(200):
        some = draw.sample(range(20), 3)
        if draw.random() < 0.8:
            batches, expected = batches.plus(some[0]), expected | {some[0]}
        else:
            batches, expected = batches.minus(some), expected - set(some)
        absent = [batch for batch in range(some[1]) if batch not in expected]
        assert ({batch for batch in range(25) if batch in batches}, len(batches)) == (expected, len(expected))
        assert (list(batches.absent_below(some[1])), batches.num_absent_below(some[1])) == (absent, len(absent))
    assert batches.minus(expected) == BatchSet()
