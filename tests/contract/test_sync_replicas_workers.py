"""`SyncReplicas`: workers that are late, leave or rejoin."""

import gc
import weakref

import numpy as np
import pytest

import gradquorum as gq
from tests.replicas import apply_and_leave, begin_and_apply, ignore, make_acc, one
from tests.support import TIMEOUT, times, wait_for_waiters

# Late workers


def test_late_backup_worker_is_stale_and_begins_at_the_next_step(make):
    taken = []
    acc = make_acc(make, 3)
    with gq.SyncReplicas(acc, 2, num_workers=3, update=taken.append) as sync:
        fast, steady, slow = (sync.worker(index) for index in range(3))
        for worker in (fast, steady, slow):
            assert worker.begin() == 0
        assert fast.apply(one(0))
        assert steady.apply(one(1))
        assert sync.run(1, timeout=TIMEOUT) == 1
        late = slow.apply(one(2))
        assert (late.status, late.lag) == (gq.ApplyStatus.STALE, 1)
        assert [worker.begin(timeout=TIMEOUT) for worker in (fast, steady, slow)] == [1, 1, 1]
        assert slow.apply(one(2))
        assert fast.apply(one(0))
        sync.run(1, timeout=TIMEOUT)
    assert [gradient.workers for gradient in taken] == [(0, 1), (0, 2)]


def test_worker_waits_for_the_next_step_after_max_per_worker_gradients(make):
    acc = make_acc(make, 2, max_per_worker=2)
    with gq.SyncReplicas(acc, 3, num_workers=2, update=ignore, max_per_worker=2) as sync:
        first, second = sync.worker(0), sync.worker(1)
        for _ in range(2):
            assert first.begin(timeout=0) == 0
            assert first.apply(one(0))
        with pytest.raises(gq.DeadlineExceededError):
            first.begin(timeout=0)
        assert first.apply(one(0)).status is gq.ApplyStatus.REFUSED
        begin_and_apply(second)
        assert sync.run(1, timeout=TIMEOUT) == 1
        for _ in range(2):
            assert first.begin(timeout=0) == 1
            assert first.apply(one(0))


def test_workers_begin_at_the_current_step_of_the_group(make, run_thread):
    acc = make_acc(make, 1)
    acc.set_global_step(5)
    steps = []

    def work(sync):
        with sync.worker(0) as worker:
            for step in worker:
                if worker.apply(one(0)):
                    steps.append(step)

    with gq.SyncReplicas(acc, 1, num_workers=1, update=ignore) as sync:
        call = run_thread(work, sync)
        assert sync.run(2, timeout=TIMEOUT) == 2
        assert acc.published_step == 7
    call.result()
    assert steps[:2] == [5, 6]


@pytest.mark.parametrize("staleness", [gq.Window(2), gq.Weighted("inverse"), gq.Defer()], ids=str)
def test_late_gradient_kept_by_a_policy_counts_and_its_worker_continues(make, staleness):
    taken = []
    acc = make_acc(make, 4, staleness=staleness)

    def make_round(workers):
        begin_and_apply(*workers)
        assert sync.run(1, timeout=TIMEOUT) == 1

    with gq.SyncReplicas(acc, 3, num_workers=4, update=taken.append) as sync:
        first, second, third, late = (sync.worker(index) for index in range(4))
        late.begin()
        make_round([first, second, third])
        receipt = late.apply(one(3))
        assert receipt.lag == 1
        if receipt.status is gq.ApplyStatus.DEFERRED:  # The gradient joins the next round.
            assert late.begin(timeout=0) == 1
            make_round([first, second, third])
        else:
            assert receipt.status is gq.ApplyStatus.ACCEPTED
        make_round([first, second])
        assert taken[-1].workers == (0, 1, 3)
        assert late.begin(timeout=0) == acc.published_step
        make_round([first, second, late])
        assert taken[-1].workers == (0, 1, 3)


# Workers that leave


def test_gradients_from_old_parameters_are_never_accepted(make, run_thread, target):
    """Each gradient's value is the step of the parameters that it used, which must equal the step of its round."""
    table = np.zeros((10, 1), np.float32)
    acc = make_acc(make, 3)

    def update(gradient, step):
        np.testing.assert_array_equal(gradient.values, step)
        table[:] = step + 1

    def work(sync, index):
        with sync.worker(index) as worker:
            for _ in worker:
                worker.apply(([index], table[[index]].copy()))

    with gq.SyncReplicas(acc, 2, num_workers=3, update=update) as sync:
        calls = [run_thread(work, sync, index) for index in range(3)]
        assert sync.run(times(200, target), timeout=TIMEOUT) == times(200, target)
    for call in calls:
        call.result()


def test_quorum_all_tracks_workers_that_leave_and_rejoin(make):
    taken = []
    acc = make_acc(make, 3)
    with gq.SyncReplicas(acc, "all", num_workers=3, update=taken.append) as sync:
        workers = [sync.worker(index) for index in range(3)]
        workers[2].leave()
        begin_and_apply(*workers[:2])
        sync.run(1, timeout=TIMEOUT)
        workers[2] = sync.worker(2)
        begin_and_apply(*workers[:2])
        with pytest.raises(gq.DeadlineExceededError) as caught:
            sync.run(1, timeout=0)  # The chief waits for the worker that rejoined.
        assert (caught.value.have, caught.value.need, caught.value.missing) == (2, 3, (2,))
        begin_and_apply(workers[2])
        sync.run(1, timeout=TIMEOUT)
    assert [gradient.workers for gradient in taken] == [(0, 1), (0, 1, 2)]


def test_quorum_all_waits_for_workers_that_have_not_joined(make):
    acc = make_acc(make, 3)
    with gq.SyncReplicas(acc, "all", num_workers=3, update=ignore) as sync:
        apply_and_leave(sync, 0)
        apply_and_leave(sync, 1)
        with pytest.raises(gq.DeadlineExceededError) as caught:
            sync.run(1, timeout=0)
        assert (caught.value.have, caught.value.need, caught.value.missing) == (2, 3, (2,))
        apply_and_leave(sync, 2)
        assert sync.run(1, timeout=TIMEOUT) == 1


def test_quorum_all_counts_departed_gradients_and_waits_for_live_workers(make, run_thread):
    taken = []
    acc = make_acc(make, 3)
    with gq.SyncReplicas(acc, "all", num_workers=3, update=taken.append) as sync:
        staying, leaving = sync.worker(1), sync.worker(2)
        apply_and_leave(sync, 0)
        run = run_thread(sync.run, 1, timeout=TIMEOUT)
        wait_for_waiters(acc, 1)
        leaving.leave()
        with pytest.raises(gq.DeadlineExceededError):
            acc.wait_published(1, timeout=0.05)  # One gradient plus one live worker make a quorum of two.
        begin_and_apply(staying)
        assert run.result() == 1
    assert taken[0].workers == (0, 1)


def test_quorum_all_minus_b_does_not_wait_for_b_live_workers(make):
    taken = []
    acc = make_acc(make, 4)
    with gq.SyncReplicas(acc, "all-1", num_workers=4, update=taken.append) as sync:
        workers = [sync.worker(index) for index in range(4)]
        begin_and_apply(*workers[:3])
        sync.run(1, timeout=TIMEOUT)
        workers[0].leave()
        begin_and_apply(*workers[1:3])
        sync.run(1, timeout=TIMEOUT)
        for worker in workers[1:3]:
            worker.leave()
        begin_and_apply(workers[3])
        sync.run(1, timeout=TIMEOUT)  # With one worker left, the quorum is still one.
    assert [gradient.workers for gradient in taken] == [(0, 1, 2), (1, 2), (3,)]


def test_quorum_all_minus_b_shrinks_when_a_worker_leaves_during_the_wait(make, run_thread):
    acc = make_acc(make, 3)
    with gq.SyncReplicas(acc, "all-1", num_workers=3, update=ignore) as sync:
        workers = [sync.worker(index) for index in range(3)]
        begin_and_apply(workers[0])
        run = run_thread(sync.run, 1, timeout=TIMEOUT)
        wait_for_waiters(acc, 1)
        workers[1].leave()  # With two workers left the quorum drops to one, although two is still reachable.
        assert run.result() == 1


def test_unreachable_fixed_quorum_fails_at_once_and_names_who_left(make, run_thread):
    acc = make_acc(make, 4)
    with gq.SyncReplicas(acc, 3, num_workers=4, update=ignore) as sync:
        workers = [sync.worker(index) for index in range(4)]
        run = run_thread(sync.run, 1)
        wait_for_waiters(acc, 1)
        workers[1].leave()
        workers[3].leave()
        error = run.error()
    assert isinstance(error, gq.UnavailableError)
    assert (error.live, error.needed, error.left) == (2, 3, (1, 3))
    assert "left: 1, 3" in str(error)


def test_unbounded_run_returns_when_all_workers_have_left(make, run_thread):
    acc = make_acc(make, 3)

    def work(sync, index):
        with sync.worker(index) as worker:
            for _, _ in zip(range(index + 1), worker, strict=False):
                worker.apply(one(index))

    counts = []
    with gq.SyncReplicas(
        acc, "all", num_workers=3, update=lambda gradient: counts.append(gradient.num_gradients)
    ) as sync:
        calls = [run_thread(work, sync, index) for index in range(3)]
        assert sync.run(None, timeout=TIMEOUT) == 3
        for call in calls:
            call.result()
    assert counts == [3, 2, 1]


def test_unbounded_run_goes_on_with_too_few_workers_and_a_bounded_one_raises(make):
    acc = make_acc(make, 3)
    with gq.SyncReplicas(acc, 2, num_workers=3, update=ignore) as sync:
        staying = sync.worker(2)
        apply_and_leave(sync, 0)
        apply_and_leave(sync, 1)
        assert sync.run(1, timeout=TIMEOUT) == 1
        begin_and_apply(staying)
        with pytest.raises(gq.UnavailableError, match="left: 0, 1"):
            sync.run(1, timeout=TIMEOUT)
        staying.leave()
        assert sync.run(None, timeout=TIMEOUT) == 1
        assert acc.num_accumulated() == 0


@pytest.mark.parametrize("rule", ["all", "all-1", "all-2"])
def test_bounded_run_raises_when_all_workers_have_left(make, rule):
    acc = make_acc(make, 3)
    with gq.SyncReplicas(acc, rule, num_workers=3, update=ignore) as sync:
        for index in range(3):
            sync.worker(index).leave()
        words = "^take: 0 workers live, 1 gradients needed, but at most 0 are possible .0 have arrived.; left: 0, 1, 2$"
        with pytest.raises(gq.UnavailableError, match=words) as caught:
            sync.run(1, timeout=TIMEOUT)
    assert (caught.value.live, caught.value.needed, caught.value.left) == (0, 1, (0, 1, 2))


def test_applying_without_waiting_for_the_next_step_is_logged_once(make, caplog):
    acc = make_acc(make, 2)
    with gq.SyncReplicas(acc, 2, num_workers=2, update=ignore) as sync, sync.worker(0) as worker:
        statuses = [worker.apply(one(0)).status.name for _ in range(4)]
        with pytest.raises(gq.DeadlineExceededError) as caught:
            sync.run(1, timeout=0)
    assert (caught.value.have, caught.value.missing) == (1, (1,))
    assert statuses == ["ACCEPTED", "REFUSED", "REFUSED", "REFUSED"]
    assert caplog.text.count("worker 0: expected at most 1 gradient(s) for step 0, got one more") == 1


def test_worker_only_instance_keeps_no_reference_to_worker_exceptions(make):
    class Failure(Exception):
        """A subclass, because built-in exceptions do not support weak references."""

    failures = []
    with gq.SyncReplicas(make_acc(make, 1), 1, num_workers=1, update=None) as sync:
        for _ in range(3):
            try:
                with sync.worker(0):
                    raise Failure
            except Failure as error:
                failures.append(weakref.ref(error))
        gc.collect()
        assert [failure() for failure in failures] == [None] * 3
