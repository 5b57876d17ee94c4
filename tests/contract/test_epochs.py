"""`SyncReplicas.rounds`, and how an epoch begins and ends."""

import copy
import time
from collections import Counter

import pytest

import gradquorum as gq
from tests.interpreters import run_python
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


@pytest.mark.parametrize("staleness", ["strict", gq.Window(1)])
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
        with pytest.raises(
            gq.DeadlineExceededError, match=r"waits for every worker to join and finish: start 1$"
        ) as caught:
            sync.run(None, timeout=0.05)
        assert caught.value.missing == (1,)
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
        with pytest.raises(gq.UnavailableError, match="these have died: 1"):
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
        with pytest.raises(gq.UnavailableError, match="these have died: 0"):
            sync.run(None, timeout=TIMEOUT)


def dead_in(sync):
    """Run an epoch that must raise, and return the workers that it names."""
    with pytest.raises(gq.UnavailableError, match=r"these have died.*Restart the workers") as caught:
        sync.run(None, timeout=TIMEOUT)
    return caught.value.left


def awaited_in(sync):
    """Run an epoch that must not end, and return the workers that it waits for."""
    with pytest.raises(gq.DeadlineExceededError) as caught:
        sync.run(None, timeout=0.05)
    return caught.value.missing


@pytest.fixture
def interrupted(make):
    """A job of three workers. Workers 0 and 1 have trained a batch and finished, and the epoch has raised for 2."""
    with gq.SyncReplicas(make_acc(make, 3), 2, num_workers=3, update=ignore) as sync:
        die(sync, 2)
        apply_and_leave(sync, 0)
        apply_and_leave(sync, 1)
        assert dead_in(sync) == (2,)
        yield sync


@pytest.mark.parametrize("num_required", [2, "all"])
def test_others_train_on_after_a_death_that_a_backup_covers_and_then_the_epoch_raises(make, run_thread, num_required):
    with gq.SyncReplicas(make_acc(make, 3), num_required, num_workers=3, update=ignore) as sync:
        die(sync, 2)
        calls, seen = [run_thread(work, sync, index, 5) for index in range(2)], []
        with pytest.raises(gq.UnavailableError) as caught:
            for update in sync.rounds(timeout=TIMEOUT):
                seen += update.metrics
        assert (len(seen), caught.value.left, caught.value.live) == (10, (2,), 0)
        assert [call.result() for call in calls] == [None, None]


def test_next_loop_waits_only_for_the_dead_worker(interrupted, run_thread):
    assert awaited_in(interrupted) == (2,)
    run_thread(work, interrupted, 2, 3)
    assert interrupted.run(None, timeout=TIMEOUT) == 3
    assert awaited_in(interrupted) == (0, 1, 2)


def test_epoch_raises_again_if_the_restarted_worker_dies(interrupted):
    die(interrupted, 2)
    assert dead_in(interrupted) == (2,)


def test_chief_can_give_up_a_dead_workers_batches_in_each_epoch(interrupted):
    begin_and_apply(worker := interrupted.worker(2))
    with pytest.raises(KeyboardInterrupt), worker:
        raise KeyboardInterrupt
    assert dead_in(interrupted) == (2,)
    interrupted.worker(2).leave()
    assert interrupted.run(None, timeout=TIMEOUT) == 0
    for _ in range(2):
        interrupted.worker(2).leave()
        apply_and_leave(interrupted, 0)
        apply_and_leave(interrupted, 1)
        assert interrupted.run(None, timeout=TIMEOUT) == 1


def test_loop_with_a_count_does_not_wait_for_a_dead_worker(interrupted):
    with pytest.raises(gq.UnavailableError, match="0 workers live"):
        interrupted.run(1, timeout=TIMEOUT)


@pytest.mark.parametrize("is_late", [False, True])
def test_finished_worker_that_is_restarted_too_does_not_count_for_the_next_epoch(interrupted, is_late):
    sync = interrupted
    started = copy.copy(sync)  # Another process gets such a copy when it starts.
    work(sync, 1, 1)
    if not is_late:
        work(started, 0, 1)
    apply_and_leave(sync, 2)
    assert sync.run(None, timeout=TIMEOUT) == 1
    if is_late:
        work(started, 0, 1)
    assert awaited_in(sync) == (0, 1, 2)
    sync.worker(0).leave()  # Its data may also have run out.
    apply_and_leave(sync, 1)
    apply_and_leave(sync, 2)
    assert sync.run(None, timeout=TIMEOUT) == 1


def train(sync, index, end):
    """Train a worker's batches up to a position, one in each round. Return its handle, which has not left."""
    worker = sync.worker(index)
    while worker.position < end:
        begin_and_apply(worker)
        assert sync.run(1, timeout=TIMEOUT) == 1
    return worker


def test_restart_of_all_workers_after_a_timeout_does_not_count_for_the_next_epoch(make):
    with gq.SyncReplicas(make_acc(make, 2), 1, num_workers=2, update=ignore) as sync:
        train(sync, 0, 1).leave()
        assert awaited_in(sync) == (1,)
        for index in range(2):
            train(sync, index, 1).leave()
        assert sync.run(None, timeout=TIMEOUT) == 0
        assert awaited_in(sync) == (0, 1)


def test_timeout_of_a_slow_worker_lets_another_have_no_batches_in_the_next_epoch(make):
    with gq.SyncReplicas(make_acc(make, 2), 1, num_workers=2, update=ignore) as sync:
        slow = train(sync, 1, 1)
        train(sync, 0, 1).leave()
        awaited_in(sync)
        slow.leave()
        assert sync.run(None, timeout=TIMEOUT) == 0
        for index in range(2):
            train(sync, index, 1).leave()
        assert sync.run(None, timeout=TIMEOUT) == 0


@pytest.mark.parametrize("order", [(0, 1), (1, 0)])
@pytest.mark.parametrize("dies_first", [False, True])
def test_restart_of_all_workers_before_any_error_does_not_count_for_the_next_epoch(make, dies_first, order):
    with gq.SyncReplicas(make_acc(make, 2), 1, num_workers=2, update=ignore) as sync:
        if dies_first:
            die(sync, 1)
        train(sync, 0, 1).leave()
        if not dies_first:
            die(sync, 1)
        for index in order:
            train(sync, index, 1).leave()
        assert sync.run(None, timeout=TIMEOUT) == 0
        assert awaited_in(sync) == (0, 1)


def test_death_does_not_make_a_repeat_of_a_worker_that_is_about_to_finish_its_second_epoch(make):
    with gq.SyncReplicas(make_acc(make, 2), 1, num_workers=2, update=ignore) as sync:
        train(sync, 0, 1).leave()
        ahead = train(sync, 0, 2)
        die(sync, 1)
        ahead.leave()
        for end in 1, 2:
            train(sync, 1, end).leave()
        assert [sync.run(None, timeout=TIMEOUT) for _ in range(2)] == [0, 0]


@pytest.mark.parametrize("in_thread", [False, True])
def test_worker_without_batches_is_awaited_after_a_death_until_the_chief_leaves(interrupted, run_thread, in_thread):
    sync = interrupted
    apply_and_leave(sync, 2)
    assert sync.run(None, timeout=TIMEOUT) == 1
    for _ in range(2):
        run_thread(work, sync, 0, 1).result() if in_thread else work(sync, 0, 1)
        apply_and_leave(sync, 1)
        apply_and_leave(sync, 2)
        assert sync.run(1, timeout=TIMEOUT) == 1
        with pytest.raises(gq.DeadlineExceededError, match=r"(?s)again without a batch: 0;.*leave\(\).*start 0$"):
            sync.run(None, timeout=0.05)
        sync.worker(0).leave()
        assert sync.run(None, timeout=TIMEOUT) == 0


def test_worker_that_died_after_its_last_batch_finishes_without_one(interrupted):
    sync = interrupted
    apply_and_leave(sync, 2)
    assert sync.run(None, timeout=TIMEOUT) == 1
    with pytest.raises(KeyboardInterrupt), sync.worker(0) as worker:
        begin_and_apply(worker)
        raise KeyboardInterrupt
    apply_and_leave(sync, 1)
    sync.worker(2).leave()
    assert dead_in(sync) == (0,)
    work(sync, 0, 2)
    assert sync.run(None, timeout=TIMEOUT) == 0


def test_death_that_a_backup_covers_is_logged_while_the_others_train(make, caplog):
    with gq.SyncReplicas(make_acc(make, 2), 1, num_workers=2, update=ignore) as sync:
        die(sync, 1)
        begin_and_apply(sync.worker(0))
        next(sync.rounds(timeout=TIMEOUT))
        assert "these workers have died: 1" in caplog.text


def test_timeout_names_only_the_worker_that_has_not_joined(make):
    with gq.SyncReplicas(make_acc(make, 3), 1, num_workers=3, update=ignore) as sync:
        live = train(sync, 0, 0)
        train(sync, 2, 1).leave()
        sync.group.publish()
        begin_and_apply(live)
        with pytest.raises(gq.DeadlineExceededError, match="workers that have not joined: 1") as caught:
            gq.SyncReplicas(sync.group, "all", num_workers=3, update=ignore).run(None, timeout=0.05)
        assert caught.value.missing == (1,)
        assert "look for their errors" not in str(caught.value)


def test_late_repeats_after_two_deaths_do_not_count_for_the_next_epoch(interrupted):
    sync = interrupted
    die(sync, 2)
    assert dead_in(sync) == (2,)
    started = copy.copy(sync)
    apply_and_leave(sync, 2)
    assert sync.run(None, timeout=TIMEOUT) == 1
    for _ in range(2):
        work(started, 0, 1)
    assert awaited_in(sync) == (0, 1, 2)


def test_epoch_that_is_trained_again_after_a_load_is_no_repeat(make, tmp_path):
    acc = make_acc(make, 2)
    with gq.SyncReplicas(acc, 1, num_workers=2, update=ignore) as sync:
        started = copy.copy(sync)
        acc.save(tmp_path / "start")
        train(sync, 0, 1).leave()
        assert awaited_in(sync) == (1,)
        train(sync, 1, 1).leave()
        assert sync.run(None, timeout=TIMEOUT) == 0
        acc.load(tmp_path / "start")
        for index in range(2):
            with started.worker(index) as worker:
                begin_and_apply(worker)
                assert sync.run(1, timeout=TIMEOUT) == 1
                assert worker.position == 1
        assert sync.run(None, timeout=TIMEOUT) == 0


@pytest.fixture
def died_ahead(make):
    """A job whose worker has finished an epoch of two batches, and died in the next. The chief is in the first."""
    with gq.SyncReplicas(make_acc(make, 1), 1, num_workers=1, update=ignore) as sync:
        train(sync, 0, 2).leave()
        with pytest.raises(KeyboardInterrupt), train(sync, 0, 3):
            raise KeyboardInterrupt
        assert dead_in(sync) == (0,)
        yield sync


@pytest.mark.parametrize("ends", [[4], [2, 4]], ids=["in its own epoch", "in the chief's epoch"])
def test_restarted_worker_keeps_the_epochs_that_it_had_finished(died_ahead, ends):
    for end in ends:
        train(died_ahead, 0, end).leave()
    assert [died_ahead.run(None, timeout=TIMEOUT) for _ in range(2)] == [0, 0]
    assert awaited_in(died_ahead) == (0,)


def test_epoch_that_a_dead_worker_had_finished_counts_only_once(died_ahead):
    for end in 2, 4:
        train(died_ahead, 0, end).leave()
        assert died_ahead.run(None, timeout=TIMEOUT) == 0
        assert awaited_in(died_ahead) == (0,)


@pytest.mark.parametrize("dies_first", [False, True])
def test_rollback_resets_the_epochs_that_a_dead_worker_had_finished(make, tmp_path, dies_first):
    def train_to(end):
        worker = sync.worker(0)
        while worker.begin(timeout=TIMEOUT) is not None and worker.position < end:
            worker.apply({"emb": one(0)})
            sync.run(1, timeout=TIMEOUT)
        return worker

    group = make.group({"emb": gq.SparseSpec("float32", (10, 1))}, expected_workers=1, max_per_worker=1)
    params = gq.Parameters(group, gq.optim.SGD(1.0))
    with params, gq.SyncReplicas(group, 1, num_workers=1, update=params) as sync:
        params.save(tmp_path)
        train_to(2).leave()
        with pytest.raises(KeyboardInterrupt), train_to(2):
            if not dies_first:
                params.load(tmp_path)
            raise KeyboardInterrupt
        params.load(tmp_path)
        train_to(3).leave()
        assert sync.run(None, timeout=TIMEOUT) == 0
        assert awaited_in(sync) == (0,)


def test_error_says_that_a_worker_is_given_up_for_one_epoch(interrupted):
    die(interrupted, 2)
    with pytest.raises(gq.UnavailableError, match=r"leave\(\) in each epoch"):
        interrupted.run(None, timeout=TIMEOUT)


def test_next_epoch_needs_no_extra_start_if_only_the_dead_worker_was_restarted(interrupted):
    for workers in [2], [0, 1, 2], [0, 1, 2]:
        for index in workers:
            apply_and_leave(interrupted, index)
        assert interrupted.run(None, timeout=TIMEOUT) == 1


def test_worker_that_is_restarted_in_the_loops_body_needs_no_error(make):
    with gq.SyncReplicas(make_acc(make, 2), 1, num_workers=2, update=ignore) as sync:
        die(sync, 1)
        apply_and_leave(sync, 0)
        workers = []
        for update in sync.rounds(timeout=TIMEOUT):
            workers += update.workers
            if workers == [0]:
                with sync.worker(1) as worker:
                    sync.group.publish()
                    begin_and_apply(worker)
        assert workers == [0, 1]


def test_others_train_on_while_the_epoch_waits_for_a_failed_thread(make, run_thread):
    with gq.SyncReplicas(make_acc(make, 2), "all", num_workers=2, update=ignore) as sync:
        with pytest.raises(ZeroDivisionError), sync.worker(1):
            raise ZeroDivisionError
        with pytest.raises(ZeroDivisionError):
            sync.run(None, timeout=TIMEOUT)
        working = run_thread(work, sync, 0, 3)
        assert sync.run(3, timeout=TIMEOUT) == 3
        working.result()
        assert awaited_in(sync) == (1,)
        apply_and_leave(sync, 1)
        assert sync.run(None, timeout=TIMEOUT) == 1


def test_error_names_each_death_once(make):
    with gq.SyncReplicas(make_acc(make, 3), 3, num_workers=3, update=ignore) as sync:
        live = sync.worker(0)
        sync.worker(2)
        die(sync, 1)
        assert dead_in(sync) == (1,)
        die(sync, 2)
        assert dead_in(sync) == (2,)
        live.leave()
        assert awaited_in(sync) == (1, 2)


def test_worker_that_finishes_unaware_of_a_dropped_batch_counts_as_dead(make):
    with gq.SyncReplicas(make_acc(make, 1), 1, num_workers=1, update=ignore) as sync:
        with sync.worker(0) as worker:
            begin_and_apply(worker)
            assert worker.position == 1
            sync.group.discard()
        assert dead_in(sync) == (0,)


def test_new_chief_waits_for_the_workers_that_it_restarts(make):
    acc = make_acc(make, 2)
    old = gq.SyncReplicas(acc, 1, num_workers=2, update=None)
    apply_and_leave(old, 0)
    die(old, 1)
    with gq.SyncReplicas(acc, 1, num_workers=2, update=ignore) as sync:
        assert sync.run(1, timeout=TIMEOUT) == 1
        work(sync, 0, 1)
        assert awaited_in(sync) == (1,)
        apply_and_leave(sync, 1)
        assert sync.run(None, timeout=TIMEOUT) == 1
        assert awaited_in(sync) == (0, 1)


CRASH = """
import sys
import gradquorum as gq

worker = gq.attach("model", sys.argv[1]).worker(0)
raise ZeroDivisionError
"""


@pytest.mark.linux
@pytest.mark.slow
def test_process_that_exits_without_leaving_has_not_finished():
    with gq.Server() as server:
        group = server.group({"bias": gq.DenseSpec("float32", (1,))}, "model", expected_workers=1, max_per_worker=1)
        with gq.SyncReplicas(group, 1, num_workers=1, update=ignore) as sync:
            run_python("-c", CRASH, server.address, status=1)
            assert dead_in(sync) == (0,)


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
