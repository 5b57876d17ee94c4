"""`SyncReplicas.rounds`, and how an epoch begins and ends."""

import time
from collections import Counter

import pytest

import gradquorum as gq
from tests.replicas import apply_and_leave, begin_and_apply, ignore, make_acc, one
from tests.support import TIMEOUT, wait_for_waiters

SIZES = (5, 0, 9, 2)


def work(sync, index, end):
    with sync.worker(index) as worker:
        for _ in worker:
            if worker.position == end:
                break
            if index == 3:
                time.sleep(0.005)
            worker.apply(one(index), metrics={f"{index} {worker.position}": 1}, wait=True)


def die(sync, index):
    """Make a worker leave as one in another process does when it fails."""
    other = gq.SyncReplicas(sync.group, 1, num_workers=sync._num_workers, update=None)
    with pytest.raises(ZeroDivisionError), other.worker(index):
        raise ZeroDivisionError


@pytest.mark.parametrize("staleness", ["strict", gq.Window(1), gq.Defer()])
@pytest.mark.parametrize("num_required", [4, 3, "all", "all-1"])
def test_each_epoch_uses_every_batch_once(make, run_thread, num_required, staleness):
    def start_late(index, end):
        time.sleep(0.02)
        work(sync, index, end)

    acc = make_acc(make, 4, staleness=staleness)
    with gq.SyncReplicas(acc, num_required, num_workers=4, update=ignore) as sync:
        for epoch in range(2):
            calls = [run_thread(start_late, index, (epoch + 1) * size) for index, size in enumerate(SIZES)]
            seen = Counter(name for update in sync.rounds(timeout=TIMEOUT) for name in update.metrics)
            expected = [f"{i} {epoch * size + batch}" for i, size in enumerate(SIZES) for batch in range(size)]
            assert seen == Counter(expected)
            for call in calls:
                call.result()


def test_second_epoch_waits_for_the_workers(make):
    with gq.SyncReplicas(make_acc(make, 2), 1, num_workers=2, update=ignore) as sync:
        for index in range(2):
            apply_and_leave(sync, index)
        assert sync.run(None, timeout=TIMEOUT) == 1
        sync.worker(0).leave()
        with pytest.raises(gq.DeadlineExceededError, match="each call waits for all workers to join"):
            sync.run(None, timeout=0.05)
        apply_and_leave(sync, 1)
        assert sync.run(None, timeout=TIMEOUT) == 1


def test_chief_does_not_wait_for_an_epoch_that_the_workers_have_already_run(make):
    with gq.SyncReplicas(make_acc(make, 1), 1, num_workers=1, update=ignore) as sync:
        apply_and_leave(sync, 0)
        assert sync.run(1, timeout=TIMEOUT) == 1
        apply_and_leave(sync, 0)
        assert [sync.run(None, timeout=TIMEOUT) for _ in range(2)] == [1, 0]


def test_deferred_gradient_is_used_before_the_epoch_ends(make):
    acc = make_acc(make, 2, staleness=gq.Defer())
    with gq.SyncReplicas(acc, 1, num_workers=2, update=ignore) as sync:
        with sync.worker(1) as late:
            late.begin()
            apply_and_leave(sync, 0)
            sync.run(1, timeout=TIMEOUT)
            assert late.apply(one(1)).status is gq.ApplyStatus.DEFERRED
        assert [update.workers for update in sync.rounds(timeout=TIMEOUT)] == [(1,)]


def test_fixed_quorum_does_not_shrink_with_a_count(make):
    with gq.SyncReplicas(make_acc(make, 2), 2, num_workers=2, update=ignore) as sync:
        apply_and_leave(sync, 0)
        sync.worker(1).leave()
        with pytest.raises(gq.UnavailableError, match="2 gradients needed"):
            sync.run(1, timeout=TIMEOUT)


def test_death_without_a_backup_raises_and_a_replacement_completes_the_epoch(make):
    with gq.SyncReplicas(make_acc(make, 2), 2, num_workers=2, update=ignore) as sync:
        apply_and_leave(sync, 0)
        die(sync, 1)
        with pytest.raises(gq.UnavailableError, match="2 gradients needed"):
            sync.run(None, timeout=TIMEOUT)
        apply_and_leave(sync, 1)
        assert [update.workers for update in sync.rounds(timeout=TIMEOUT)] == [(0, 1)]


def test_error_of_an_epoch_lists_only_the_dead_workers(make):
    with gq.SyncReplicas(make_acc(make, 3), 3, num_workers=3, update=ignore) as sync:
        sync.worker(0).leave()
        die(sync, 1)
        die(sync, 2)
        with pytest.raises(gq.UnavailableError) as caught:
            sync.run(None, timeout=TIMEOUT)
        assert caught.value.left == (1, 2)


@pytest.mark.parametrize(
    "ending", [SystemExit(1), SystemExit("preempted"), KeyboardInterrupt(), SystemExit(0)], ids=repr
)
def test_only_a_successful_exit_finishes_a_worker(make, ending):
    with gq.SyncReplicas(make_acc(make, 1), 1, num_workers=1, update=ignore) as sync:
        with pytest.raises(type(ending)), sync.worker(0):
            raise ending
        if ending.args == (0,):
            assert sync.run(None, timeout=TIMEOUT) == 0
        else:
            with pytest.raises(gq.UnavailableError):
                sync.run(None, timeout=TIMEOUT)


def test_discarded_batch_of_a_finished_worker_is_not_lost_silently(make):
    with gq.SyncReplicas(make_acc(make, 2), 2, num_workers=2, update=ignore) as sync:
        apply_and_leave(sync, 0)
        sync.group.discard()
        apply_and_leave(sync, 1)
        with pytest.raises(gq.UnavailableError, match="finished before its gradients were dropped") as caught:
            sync.run(None, timeout=TIMEOUT)
        assert caught.value.left == (0,)
        apply_and_leave(sync, 0)
        assert [update.workers for update in sync.rounds(timeout=TIMEOUT)] == [(0, 1)]


def test_state_of_an_earlier_body_rolls_the_loop_back(make, run_thread):
    steps = []
    with gq.SyncReplicas(make_acc(make, 1), 1, num_workers=1, update=ignore) as sync:
        run_thread(work, sync, 0, None)
        for update in sync.rounds(6, timeout=TIMEOUT):
            steps.append(update.step)
            if len(steps) == 2:
                state = sync.group.state_dict()
            if len(steps) == 4:
                sync.group.load_state_dict(state)
    assert steps == [0, 1, 2, 3, 2, 3]


def test_death_of_all_workers_raises(make):
    with gq.SyncReplicas(make_acc(make, 1), "all", num_workers=1, update=ignore) as sync:
        die(sync, 0)
        with pytest.raises(gq.UnavailableError, match="0 workers live"):
            sync.run(None, timeout=TIMEOUT)


@pytest.mark.parametrize("num_required", [2, "all"])
def test_epoch_outlasts_a_death_that_a_backup_covers_and_names_it(make, caplog, num_required):
    with gq.SyncReplicas(make_acc(make, 3), num_required, num_workers=3, update=ignore) as sync:
        die(sync, 2)
        for _ in range(2):
            apply_and_leave(sync, 0)
            sync.worker(1).leave()
            assert sync.run(None, timeout=TIMEOUT) == 1
    assert caplog.text.count("without the remaining batches of the workers that died: 2") == 2


@pytest.mark.parametrize("num_rounds", [None, 1])
@pytest.mark.parametrize("num_required", [3, "all-1"])
def test_empty_round_waits_for_the_worker_that_has_data(make, run_thread, num_required, num_rounds):
    acc = make_acc(make, 4)
    with gq.SyncReplicas(acc, num_required, num_workers=4, update=ignore) as sync:
        *idle, busy = map(sync.worker, range(4))
        for worker in idle:
            worker.apply(([], []))
        first = run_thread(next, sync.rounds(num_rounds, TIMEOUT))
        wait_for_waiters(acc, 1)
        begin_and_apply(busy)
        assert first.result()[:2] == (0, 4)


@pytest.mark.parametrize("leaves", [False, True])
def test_empty_round_ends_once_no_live_worker_is_missing(make, run_thread, leaves):
    group = make.group({"bias": gq.DenseSpec("float32", (1,))}, expected_workers=2, max_per_worker=1)
    with gq.SyncReplicas(group, 1, num_workers=2, update=ignore) as sync:
        first, second = map(sync.worker, range(2))
        first.apply({})
        running = run_thread(sync.run, 1, timeout=TIMEOUT)
        wait_for_waiters(group, 1)
        second.leave() if leaves else second.apply({})
        assert running.result() == 1


def test_rounds_checks_its_arguments_at_once(make):
    sync = gq.SyncReplicas(make_acc(make, 1), 1, num_workers=1, update=ignore)
    with sync, pytest.raises(gq.InvalidArgumentError, match="num_rounds: expected 0 or more"):
        sync.rounds(-1)
    with pytest.raises(gq.ClosedError):
        sync.rounds()


def test_another_loop_continues_after_a_break(make, run_thread):
    steps = []
    with gq.SyncReplicas(make_acc(make, 1), 1, num_workers=1, update=lambda _, step: steps.append(step)) as sync:
        working = run_thread(work, sync, 0, 3)
        unfinished = sync.rounds(timeout=TIMEOUT)
        assert (next(unfinished).step, steps) == (0, [0])
        assert sync.run(None, timeout=TIMEOUT) == 2
        working.result()
    assert steps == [0, 1, 2]


def test_close_in_the_body_ends_the_loop(make, run_thread):
    group = make.group({"emb": gq.SparseSpec("float32", (10, 1))}, expected_workers=1, max_per_worker=1)
    with gq.Parameters(group, gq.optim.SGD(1.0)) as params:
        sync = gq.SyncReplicas(group, 1, num_workers=1, update=params)
        sync.worker(0).apply({"emb": one(0)})
        assert [(update.step, sync.close()) for update in sync.rounds(timeout=TIMEOUT)] == [(0, 0)]
