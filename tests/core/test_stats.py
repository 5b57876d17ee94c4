"""The timings in `stats()` and in the report, tested with a fake clock."""

import types

import pytest

import gradquorum as gq
from gradquorum.api.report import timeline
from gradquorum.core.rounds import activity
from gradquorum.core.rounds import state as state_module
from gradquorum.core.rounds.stalls import expire
from gradquorum.core.rounds.waiters import QueuedTake
from tests.support import apply, round_of


@pytest.fixture
def clock(monkeypatch):
    clock = types.SimpleNamespace(now=100.0)
    for module in (activity, state_module):
        monkeypatch.setattr(module, "monotonic", lambda: clock.now)
    return clock


@pytest.fixture
def acc(clock):
    with gq.SparseConditionalAccumulator("float32", (5, 1)) as acc:
        acc.set_global_step(1)
        acc.publish()
        yield acc


def send(acc, worker, step=None):
    return apply(acc, [0], [1.0], worker=worker, local_step=step)


def enqueue(acc, clock, num_required):
    take = QueuedTake(acc._client._handle, num_required=num_required, exact=False, called=clock.now)
    round_of(acc).enqueue(take)
    return take


def test_delay_counts_from_the_publication_of_the_gradients_own_step(acc, clock):
    clock.now += 1
    send(acc, "fast", 1)
    acc.take_grad(1)
    clock.now += 10  # The chief's update takes this long.
    acc.publish()
    clock.now += 1
    acc.publish()  # This publishes the same step again.
    send(acc, "fast", 2)
    send(acc, "slow", 1)
    clock.now += 3
    slow, fast = acc.stats().ranking
    assert (slow.name, slow.median_delay, slow.last_heard) == ("slow", 12, 3)
    assert (fast.median_delay, fast.p95_delay) == (1, 1)


def test_delay_counts_from_the_take_if_nobody_publishes(acc, clock):
    clock.now += 50
    send(acc, None)
    acc.take_grad(1)
    clock.now += 2
    send(acc, "a")
    assert acc.stats().workers["a"].median_delay == 2


def test_delay_begins_no_earlier_than_the_worker_joined(acc, clock):
    clock.now += 50
    acc.worker("a")
    clock.now += 2
    send(acc, "a", 1)
    assert acc.stats().workers["a"].median_delay == 2


def test_straggler_ranks_slowest_without_local_steps(acc, clock):
    for step in range(30):
        clock.now += 0.01
        if step % 10 == 0:
            send(acc, "slow")
        clock.now += 0.01
        send(acc, "fast")
        acc.take_grad(1)
    slow, fast = acc.stats().ranking
    assert (slow.name, slow.median_delay, fast.median_delay) == ("slow", pytest.approx(0.19), pytest.approx(0.02))


def test_departed_worker_ranks_last_and_its_absence_is_not_overdue_time(acc, clock):
    gone = acc.worker("gone")
    clock.now += 0.1
    send(acc, "here", 1)
    clock.now += 0.4
    send(acc, "gone", 1)
    gone.leave()
    assert [(one.name, one.is_live) for one in acc.stats().ranking] == [("here", True), ("gone", False)]
    acc.take_grad(2)
    clock.now += 600
    acc.worker("gone")
    clock.now += 0.25
    enqueue(acc, clock, 2)
    back = acc.stats().workers["gone"]
    assert (back.overdue, back.median_delay) == (0.25, pytest.approx(0.5))


def test_timeline_extends_to_the_present_while_a_worker_hangs(acc, clock):
    acc.worker("hung")
    enqueue(acc, clock, 2)
    clock.now += 1
    send(acc, "fast", 1)
    clock.now += 60
    assert timeline.window_of(acc._recording(), acc.stats()) == (100, 161)


def test_percentiles_cover_the_last_64_gradients(acc, clock):
    for delay in [1000] * 70 + list(range(1, 65)):
        clock.now += delay
        send(acc, "a")
        acc.take_grad(1)
    worker = acc.stats().workers["a"]
    assert (worker.accepted, worker.median_delay, worker.p95_delay) == (134, 32, 61)


def test_full_delay_is_reported_for_a_worker_hundreds_of_steps_late(acc, clock):
    acc.worker("slow")
    for _ in range(3):
        step = acc.global_step
        for _ in range(300):
            clock.now += 1
            send(acc, "fast")
            acc.take_grad(1)
        send(acc, "slow", step)
    slowest = acc.stats().slowest
    assert (slowest.name, slowest.stale, slowest.median_delay) == ("slow", 3, 300)


def test_step_phases_include_earlier_takes_that_timed_out(acc, clock):
    round_ = round_of(acc)
    take = enqueue(acc, clock, 1)
    clock.now += 1
    expire(round_, take)
    take = enqueue(acc, clock, 1)
    clock.now += 2
    send(acc, "a")
    clock.now += 4
    round_.deliver(take)
    clock.now += 8
    acc.publish()
    stats = acc.stats()
    assert (stats.num_takes, stats.wait_seconds, stats.merge_seconds, stats.update_seconds) == (1, 3, 4, 8)


def test_update_time_includes_work_after_the_publication(acc, clock):
    send(acc, None)
    acc.take_grad(1)
    acc.publish()
    clock.now += 4
    round_of(acc).activity.updated(2)
    clock.now += 1
    send(acc, "a", 2)
    assert (acc.stats().update_seconds, acc.stats().slowest.median_delay) == (4, 1)


def test_totals_include_takes_evicted_from_the_history(acc, clock):
    for _ in range(600):
        take = enqueue(acc, clock, 1)
        clock.now += 1
        send(acc, "a")
        clock.now += 2
        round_of(acc).deliver(take)
        clock.now += 4
        acc.publish()
    stats = acc.stats()
    assert (stats.num_takes, stats.wait_seconds, stats.merge_seconds, stats.update_seconds) == (600, 600, 1200, 2400)
    assert len(round_of(acc).activity._takes) <= 256


def test_steps_per_second_fall_when_the_steps_stop(acc, clock):
    for _ in range(5):
        clock.now += 0.25
        send(acc, "a")
        acc.take_grad(1)
    assert acc.stats().steps_per_second == 4
    clock.now += 99
    assert acc.stats().steps_per_second == 0.05


@pytest.mark.parametrize("has_sent", [True, False])
def test_worker_that_hangs_is_the_slowest_until_it_leaves(acc, clock, has_sent):
    hung = acc.worker("hung")
    if has_sent:
        send(acc, "hung")
        acc.take_grad(1)
    for _ in range(10):
        clock.now += 0.5
        send(acc, "busy")
        acc.take_grad(1)
    assert "slowest worker: hung (silent for " in str(acc.stats())
    hung.leave()
    assert acc.stats().slowest.name == "busy"


def test_worker_is_overdue_only_while_a_take_waits_for_it(acc, clock):
    send(acc, "hung")
    clock.now += 0.5
    send(acc, "done")
    acc.take_grad(2)
    clock.now += 60
    assert [(worker.name, worker.overdue) for worker in acc.stats().ranking] == [("done", 0), ("hung", 0)]
    enqueue(acc, clock, 2)
    send(acc, "done")
    clock.now += 60
    assert [(worker.name, worker.overdue) for worker in acc.stats().ranking] == [("hung", 120), ("done", 0)]


def test_timeline_shows_the_phases_of_each_worker_and_the_chief(acc, clock):
    acc.worker("slow")
    for step in (1, 2):
        clock.now += 1
        take = enqueue(acc, clock, 1)
        clock.now += 2
        send(acc, "fast", step)
        clock.now += 3
        round_of(acc).deliver(take)
        clock.now += 4
        acc.publish()
    clock.now += 1
    send(acc, "slow", 1)
    clock.now += 1
    send(acc, "slow", 3)
    recording = acc._recording()
    slow, fast = (list(timeline.work_of(worker, sorted(recording.starts), 122)) for worker in recording.workers)
    assert slow == [(100, 121, "stale"), (121, 122, "accepted")]
    assert fast == [(100, 103, "accepted"), (110, 113, "accepted"), (120, 122, "computing")]
    _, second = timeline.steps_of(recording.takes)
    assert second == [(110, 111, "other"), (111, 113, "wait"), (113, 116, "merge"), (116, 120, "update")]
    assert timeline.window_of(recording, acc.stats()) == (100, 122)


def test_timeline_starts_where_every_lane_has_history(acc, clock):
    acc.worker("slow")
    for _ in range(100):
        clock.now += 1
        send(acc, "fast")
        acc.take_grad(1)
    send(acc, "slow", 1)
    assert timeline.window_of(acc._recording(), acc.stats()) == (137, 200)


def test_old_worker_names_are_evicted_but_totals_and_active_workers_are_kept(acc, clock, monkeypatch):
    monkeypatch.setattr(activity, "MAX_WORKERS", 16)
    for name in range(200):
        clock.now += 1
        send(acc, "steady")
        send(acc, name)
    stats = acc.stats()
    assert 8 <= len(stats.workers) <= 16
    assert (stats.accepted, stats.workers["steady"].accepted, stats.workers[199].accepted) == (400, 200, 1)
