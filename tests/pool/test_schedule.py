"""The pool's scheduling decisions, tested with a fake clock."""

import math
import random

import pytest
from hypothesis import given
from hypothesis import strategies as st

from gradquorum.pool.schedule import Death, Schedule


def warmed_up(num_workers, max_slots=1, seconds=1):
    """Return a schedule whose workers are prepared, and have each run one batch in `seconds`."""
    schedule = Schedule(num_workers, max_slots)
    schedule.begin(num_workers, 0)
    for now in (0, seconds):
        for worker, _ in schedule.hand_out(0):
            schedule.answered(worker, now)
    assert schedule.is_complete
    return schedule


def test_worker_is_prepared_before_its_first_slot_and_after_each_new_job():
    schedule = Schedule(2)
    schedule.begin(3, 0)
    assert schedule.hand_out(0) == [(0, None), (1, None)]
    assert schedule.answered(1, 1) == []
    assert schedule.hand_out(1) == [(1, 0)]
    schedule.prepare_again()
    assert (schedule.answered(0, 2), schedule.answered(1, 2)) == ([], [0])
    assert schedule.hand_out(2) == [(0, None), (1, None)]


def test_late_batch_is_repeated_after_twice_the_median_and_the_first_result_wins():
    schedule = warmed_up(2)
    schedule.begin(2, 10)
    assert schedule.hand_out(10) == [(0, 0), (1, 1)]
    assert schedule.wake_at() == math.inf  # No worker is idle, so no batch can be repeated.
    assert schedule.answered(1, 11) == [1]
    assert (schedule.hand_out(12), schedule.wake_at()) == ([], pytest.approx(12.002))
    assert schedule.hand_out(12.002) == [(1, 0)]
    assert (schedule.answered(1, 13), schedule.is_complete) == ([0], True)
    schedule.begin(1, 13)
    assert (schedule.is_awaited(0), schedule.answered(0, 14), schedule.is_complete) == (False, [], False)
    assert [(one.batches, one.repeats) for one in schedule.stats().values()] == [(1, 0), (3, 1)]


def test_long_batch_is_repeated_with_exponential_backoff():
    schedule = warmed_up(8)
    schedule.begin(1, 0)
    assert [now for now in range(40) if schedule.hand_out(now)] == [0, 3, 8, 17, 34]


def test_unstarted_batch_has_priority_over_a_repeat():
    schedule = warmed_up(2)
    schedule.begin(3, 0)
    schedule.hand_out(0)
    schedule.answered(1, 100)
    assert schedule.hand_out(100) == [(1, 2)]


def test_worker_counts_as_hung_only_after_another_finishes_its_batch():
    schedule = warmed_up(2)
    schedule.begin(1, 0)
    schedule.hand_out(0)
    assert schedule.hung(1000) == []
    schedule.hand_out(1000)
    schedule.answered(1, 1002)
    assert (schedule.hung(1021), schedule.wake_at(), schedule.hung(1022)) == ([], 1022, [0])
    assert schedule.replaced(0, has_died=False) is None
    assert (schedule.hung(2000), schedule.hand_out(2000), schedule.stats()[0].restarts) == ([], [(0, None)], 1)


def test_time_between_steps_does_not_count_toward_the_hang_timeout():
    schedule = warmed_up(2)
    schedule.begin(1, 0)
    schedule.hand_out(0)
    schedule.hand_out(3)
    schedule.answered(1, 4)
    schedule.excuse(100)
    assert (schedule.hung(113), schedule.hung(114)) == ([], [0])


def run_slot(schedule):
    """Complete preparation requests until a worker gets a slot, and return that worker."""
    while True:
        given = schedule.hand_out(0)
        for worker, slot in given:
            if slot is None:
                schedule.answered(worker, 0)
        if running := [worker for worker, slot in given if slot is not None]:
            return running[0]


def test_batch_fails_after_killing_three_workers():
    schedule = warmed_up(2)
    schedule.begin(1, 0)
    assert not schedule.is_suspect(0)
    assert [schedule.replaced(run_slot(schedule), has_died=True) for _ in range(3)] == [None, None, Death(0)]
    assert schedule.is_suspect(0)


def test_deaths_of_idle_workers_are_not_blamed_on_a_batch():
    schedule = warmed_up(5)
    schedule.begin(1, 0)
    assert schedule.replaced(run_slot(schedule), has_died=True) is None
    given = schedule.hand_out(0)
    assert [slot for _, slot in given] == [None] * 5
    assert [schedule.replaced(worker, has_died=True) for worker in range(1, 5)] == [None] * 4


def test_schedule_gives_up_after_three_deaths_during_preparation():
    schedule = Schedule(1)
    schedule.begin(1, 0)
    assert [schedule.hand_out(0) and schedule.replaced(0, has_died=True) for _ in range(3)] == [None, None, Death(None)]


@given(
    st.integers(1, 4),
    st.integers(1, 3),
    st.lists(st.tuples(st.sampled_from("aaaawdfj"), st.integers(0, 3)), max_size=60),
)
def test_each_slot_gets_exactly_one_result_for_any_event_sequence(num_workers, max_slots, events):
    schedule, busy, now, results = warmed_up(num_workers, max_slots, 0.1), {}, 0, []
    schedule.begin(7, now)
    for event, which in [*events, *[("a", 0)] * 40]:
        for worker, _ in schedule.hand_out(now):
            assert worker not in busy
            busy[worker] = schedule.slots_of(worker)
        assert busy or schedule.is_complete
        now += 10 if event == "w" else 0.1
        worker = list(busy)[which % len(busy)] if busy else None
        if event == "j":
            schedule.prepare_again()
        elif event == "a" and busy:
            run = busy.pop(worker)[: which + 1]
            done = schedule.answered(worker, now, num_results=len(run))
            assert set(done) <= set(run)
            results += done
        elif event == "f" and busy:
            del busy[worker]
            schedule.answered(worker, now, has_failed=True)
        elif event == "d":
            busy.pop(which % num_workers, None)
            schedule.replaced(which % num_workers, has_died=True)
    assert sorted(results) == list(range(7))


def handed_out(schedule, now):
    return {worker: schedule.slots_of(worker) for worker, _ in schedule.hand_out(now)}


@pytest.mark.parametrize(
    ("seconds", "num_slots", "size"), [(0.1, 2, 1), (0.1, 8, 4), (0.1, 40, 8), (0.5, 8, 2), (2, 8, 1)]
)
def test_short_batches_are_assigned_together(seconds, num_slots, size):
    schedule = warmed_up(2, 8, seconds)
    schedule.begin(num_slots, 0)
    assert [len(slots) for slots in handed_out(schedule, 0).values()] == [size, size]


def test_late_worker_has_its_batches_repeated_singly_and_then_gets_fewer():
    schedule = warmed_up(3, 8, 0.1)
    schedule.begin(6, 0)
    assert handed_out(schedule, 0) == {0: (0, 1), 1: (2, 3), 2: (4, 5)}
    assert [schedule.answered(worker, 0.2, num_results=2) for worker in (1, 2)] == [[2, 3], [4, 5]]
    assert (handed_out(schedule, 0.4), handed_out(schedule, 0.41)) == ({}, {1: (0,), 2: (1,)})
    assert (schedule.answered(1, 0.5), schedule.hung(1000)) == ([0], [])
    assert (schedule.answered(0, 0.5, num_results=2), schedule.answered(2, 0.5)) == ([1], [])
    schedule.begin(6, 1)
    assert handed_out(schedule, 1) == {1: (0, 1), 0: (2,), 2: (3, 4)}


def test_crashing_batch_is_isolated_from_batches_assigned_with_it():
    schedule = warmed_up(1, 8, 0.1)
    schedule.begin(3, 0)
    assert schedule.slots_of(run_slot(schedule)) == (0, 1, 2)
    verdicts = [schedule.replaced(0, has_died=True)]
    while verdicts[-1] is None:
        if 1 in schedule.slots_of(run_slot(schedule)):
            verdicts.append(schedule.replaced(0, has_died=True))
        else:
            schedule.answered(0, 0)
    assert verdicts == [None, None, Death(1)]


@pytest.mark.parametrize(("first_seconds", "later_seconds", "restarts"), [(12, 12, 1), (100, 100, 1), (0.25, 30, 3)])
def test_replacement_worker_rejoins_despite_a_slow_first_batch(first_seconds, later_seconds, restarts):
    schedule = Schedule(2)
    warm_up = {0: first_seconds, 1: first_seconds}
    done_at = {}
    for tick in range(2000):
        now = tick / 4
        for worker in [worker for worker, moment in done_at.items() if moment <= now]:
            schedule.answered(worker, done_at.pop(worker))
        for worker in [1] if now == 200 else schedule.hung(now):
            schedule.replaced(worker, has_died=now == 200)
            done_at.pop(worker, None)
            warm_up[worker] = later_seconds
        if schedule.is_complete:
            schedule.begin(2, now)
        for worker, slot in schedule.hand_out(now):
            done_at[worker] = now if slot is None else now + warm_up.pop(worker, 0.25)
    assert schedule.stats()[1].restarts == restarts


class SimulatedPool:
    """Runs the steps of a warmed-up schedule on a simulated clock."""

    def __init__(self, num_workers, num_slots, max_slots=1, warm_up_seconds=1):
        self.schedule, self.num_slots = warmed_up(num_workers, max_slots, warm_up_seconds), num_slots
        self.now, self.done_at = warm_up_seconds, {}

    def run(self, num_steps, seconds_of):
        """Return the time of each step. `seconds_of(worker, slot)` is the time of a batch."""
        return [self.step(seconds_of) for _ in range(num_steps)]

    def step(self, seconds_of):
        schedule, began, results = self.schedule, self.now, []
        schedule.begin(self.num_slots, began)
        while not schedule.is_complete:
            for worker, slots in handed_out(schedule, self.now).items():
                assert worker not in self.done_at
                self.done_at[worker] = self.now + sum(seconds_of(worker, slot) for slot in slots)
            self.now = min(schedule.wake_at(), *self.done_at.values())
            for worker in [worker for worker, moment in self.done_at.items() if moment <= self.now]:
                del self.done_at[worker]
                results += schedule.answered(worker, self.now, num_results=len(schedule.slots_of(worker)))
            assert schedule.hung(self.now) == []
        assert sorted(results) == list(range(self.num_slots))
        return self.now - began

    def counts(self, name):
        return [getattr(one, name) for one in self.schedule.stats().values()]


def taking(*seconds):
    return lambda worker, slot: seconds[worker]


@pytest.mark.parametrize(
    ("seconds", "num_slots", "best"),
    [
        ((3, 1, 1, 1), 3, 1),
        ((1.5, 1, 1, 1), 3, 1),
        ((10, 1, 1, 1), 3, 1),
        ((3, 1, 10, 1), 2, 1),
        ((3, 3, 3, 1), 1, 1),
        ((3, 1, 3, 1), 3, 2),
        ((3, 1, 1, 1), 4, 2),
        ((10, 1, 1, 1), 4, 2),
        ((10, 1, 1, 1), 8, 3),
        ((3, *[1] * 15), 15, 1),
    ],
)
def test_steps_take_the_least_possible_time_once_the_slow_workers_are_known(seconds, num_slots, best):
    pool = SimulatedPool(len(seconds), num_slots)
    pool.run(40, taking(*seconds))
    assert pool.run(60, taking(*seconds)) == pytest.approx([best] * 60)


@pytest.mark.parametrize("warm_up_seconds", [0.2, 1, 6])
def test_slow_worker_delays_only_one_step_if_another_worker_is_spare(warm_up_seconds):
    pool = SimulatedPool(4, 3, warm_up_seconds=warm_up_seconds)
    times = pool.run(10, taking(3, 1, 1, 1))
    repeats = sum(pool.counts("repeats"))
    times += pool.run(90, taking(3, 1, 1, 1))
    assert sum(times) < 102.1  # One step may take 3 seconds, and all others take 1.
    assert sum(pool.counts("repeats")) - repeats == 5  # The slow worker is tried, and overtaken, after each rest.


def test_batches_sent_together_to_a_slow_worker_are_overtaken():
    pool, seconds_of = SimulatedPool(4, 10, max_slots=8, warm_up_seconds=0.1), taking(1, 0.1, 0.1, 0.1)
    pool.run(40, seconds_of)
    assert max(pool.run(60, seconds_of)) == pytest.approx(0.4)


@pytest.mark.parametrize(("num_slots", "num_slow_steps"), [(1, 50), (3, 1), (3, 50), (4, 1), (4, 50), (8, 50)])
def test_worker_that_was_slow_gets_its_share_again(num_slots, num_slow_steps):
    pool = SimulatedPool(4, num_slots)
    pool.run(num_slow_steps, taking(10, 1, 1, 1))
    pool.run(30, taking(1, 1, 1, 1))
    batches, repeats = pool.counts("batches"), pool.counts("repeats")
    assert pool.run(40, taking(1, 1, 1, 1)) == [math.ceil(num_slots / 4)] * 40
    assert pool.counts("batches") == [count + 10 * num_slots for count in batches]
    assert pool.counts("repeats") == repeats


def test_resting_worker_takes_over_from_one_that_becomes_slow():
    pool = SimulatedPool(4, 3)
    pool.run(50, taking(10, 1, 1, 1))
    pool.run(30, taking(1, 1.5, 1, 1))
    assert pool.run(40, taking(1, 1.5, 1, 1)) == [1] * 40


@pytest.mark.parametrize("num_slots", [3, 4, 8])
def test_long_batches_are_not_mistaken_for_slow_workers(num_slots):
    pool, generator = SimulatedPool(4, num_slots), random.Random(0)
    for _ in range(300):
        lengths = [generator.uniform(0.7, 1.3) for _ in range(num_slots)]
        seconds = pool.step(lambda worker, slot, lengths=lengths: lengths[slot])
        # Any schedule that leaves no worker idle while a batch is queued meets the second bound.
        assert seconds <= (max(lengths) if num_slots <= 4 else sum(lengths) / 4 + 0.75 * max(lengths)) + 1e-9
    assert sum(pool.counts("repeats")) <= 0.02 * 300 * num_slots
