"""`SyncReplicas`: failures, timeouts and shutdown."""

import contextlib
import logging
import pickle
import sys
import threading

import numpy as np
import pytest

import gradquorum as gq
from tests.replicas import apply_and_leave, begin_and_apply, ignore, make_acc, one
from tests.support import TIMEOUT, wait_for_waiters, wait_until

# Failures


@pytest.mark.parametrize("num_required", [2, 1, "all"])
def test_worker_exception_is_raised_by_run(make, run_thread, num_required):
    acc = make_acc(make, 2)

    def work(sync):
        with sync.worker(1) as worker:
            worker.begin()
            raise ZeroDivisionError("a bug")

    with gq.SyncReplicas(acc, num_required, num_workers=2, update=ignore) as sync:
        other = sync.worker(0)
        other.begin()
        run = run_thread(sync.run, 100, timeout=TIMEOUT)
        wait_for_waiters(acc, 1)
        call = run_thread(work, sync)
        error = run.error()
        assert error is call.error()
        assert isinstance(error, ZeroDivisionError)
        assert error.__notes__ == ["raised by worker 1 of SyncReplicas"]


def test_worker_exception_is_raised_after_the_current_update(make):
    taken = []
    acc = make_acc(make, 2)
    with gq.SyncReplicas(acc, 1, num_workers=2, update=taken.append) as sync:
        worker = sync.worker(0)
        begin_and_apply(worker)

        def fail():
            with sync.worker(1):
                raise ZeroDivisionError

        def update_while_failing(gradient):
            taken.append(gradient)
            with contextlib.suppress(ZeroDivisionError):
                fail()

        sync._update._function = update_while_failing
        with pytest.raises(ZeroDivisionError):
            sync.run(1, timeout=TIMEOUT)
        assert len(taken) == 1
        assert acc.published_step == 1
        begin_and_apply(worker)
        sync._update._function = taken.append
        assert sync.run(1, timeout=TIMEOUT) == 1  # The exception is raised only once.


def test_update_exception_is_raised_and_nothing_is_published(make):
    acc = make_acc(make, 1)

    def update(gradient):
        raise ZeroDivisionError

    with gq.SyncReplicas(acc, 1, num_workers=1, update=update) as sync:
        apply_and_leave(sync, 0)
        with pytest.raises(ZeroDivisionError):
            sync.run(1, timeout=TIMEOUT)
        assert (acc.global_step, acc.published_step) == (1, 0)


@pytest.mark.parametrize("end", [SystemExit, KeyboardInterrupt])
def test_chief_continues_after_a_worker_exits(make, end):
    acc = make_acc(make, 2)
    with gq.SyncReplicas(acc, "all", num_workers=2, update=ignore) as sync:
        apply_and_leave(sync, 0)
        with pytest.raises(end), sync.worker(1):
            raise end
        assert sync.run(1, timeout=TIMEOUT) == 1


def test_worker_exception_is_raised_by_an_unbounded_run(make):
    acc = make_acc(make, 2)
    with gq.SyncReplicas(acc, 2, num_workers=2, update=ignore) as sync:
        apply_and_leave(sync, 0)
        with pytest.raises(ZeroDivisionError), sync.worker(1):
            raise ZeroDivisionError
        with pytest.raises(ZeroDivisionError):
            sync.run(None, timeout=TIMEOUT)


def test_unrelated_closed_error_is_not_mistaken_for_shutdown(make):
    acc, other = make_acc(make, 1), make.sparse("float32")
    other.close()
    with gq.SyncReplicas(acc, 1, num_workers=1, update=lambda gradient: other.take_grad(1)) as sync:
        with pytest.raises(gq.ClosedError), sync.worker(0):
            other.take_grad(1)
        with pytest.raises(gq.ClosedError):
            sync.run(1)
        apply_and_leave(sync, 0)
        with pytest.raises(gq.ClosedError):
            sync.run(1)


def test_unrelated_unavailable_error_is_not_mistaken_for_shutdown(make):
    acc, other = make_acc(make, 1), make_acc(make, 1)
    other.worker(0).leave()
    with gq.SyncReplicas(acc, 1, num_workers=1, update=lambda gradient: other.take_grad(1)) as sync:
        apply_and_leave(sync, 0)
        with pytest.raises(gq.UnavailableError, match="0 workers live"):
            sync.run(None)


def test_run_logs_when_the_last_backup_worker_has_left(make, monkeypatch, caplog):
    monkeypatch.setattr("gradquorum.training.monitor._CHECK_SECONDS", 0)
    with gq.SyncReplicas(make_acc(make, 2), 1, num_workers=2, update=ignore) as sync:
        backup = sync.worker(1)
        with sync.worker(0) as worker:
            for step in range(4):
                begin_and_apply(worker)
                sync.run(1)
                if step == 1:
                    assert caplog.text == ""
                    backup.leave()
    assert caplog.text.count("run: 1 of 2 workers are left") == 1


# Timeouts and shutdown


def test_run_timeout_reports_have_need_and_missing_workers(make):
    acc = make_acc(make, 4)
    with gq.SyncReplicas(acc, 3, num_workers=4, update=ignore) as sync:
        workers = [sync.worker(index) for index in range(3)]
        begin_and_apply(*workers)
        sync.run(1, timeout=TIMEOUT)
        begin_and_apply(workers[0])
        with pytest.raises(gq.DeadlineExceededError) as caught:
            sync.run(1, timeout=0.01)
        error = pickle.loads(pickle.dumps(caught.value))
        assert (error.have, error.need, error.step, error.num_stale, error.missing) == (1, 3, 1, 0, (1, 2, 3))
        assert "have 1, need 3 (3 of 4) at step 1 after 0.01 s; 3 workers live" in str(error)
        assert "not heard from since that step was published: 1, 2, 3;" in str(error)
        begin_and_apply(*workers[1:])
        assert sync.run(1, timeout=0) == 1  # The timeout changed nothing.


def test_worker_with_a_skipped_gradient_is_not_reported_missing(make):
    acc = make_acc(make, 2, on_nonfinite="skip")
    with gq.SyncReplicas(acc, 2, num_workers=2, update=ignore) as sync:
        worker = sync.worker(1)
        worker.begin()
        assert not worker.apply(one(0, np.nan))
        with pytest.raises(gq.DeadlineExceededError) as caught:
            sync.run(1, timeout=0.01)
    assert caught.value.missing == (0,)


def test_chief_logs_the_missing_workers_after_a_long_wait(make, monkeypatch, caplog):
    monkeypatch.setattr("gradquorum.targets.futures.FIRST_LOG_SECONDS", 0.0)
    acc = make_acc(make, 2)
    with gq.SyncReplicas(acc, 2, num_workers=2, update=ignore) as sync, caplog.at_level(logging.WARNING, "gradquorum"):
        apply_and_leave(sync, 1)
        with pytest.raises(gq.DeadlineExceededError):
            sync.run(1, timeout=0.25)
    lines = [record.getMessage() for record in caplog.records if "run: have 1, need 2" in record.getMessage()]
    assert len(lines) == 1
    assert "published: 0;" in lines[0]


def test_worker_logs_a_long_wait_for_the_chief(make, monkeypatch, caplog):
    monkeypatch.setattr("gradquorum.targets.futures.FIRST_LOG_SECONDS", 0.0)
    with gq.SyncReplicas(make_acc(make, 1), 1, num_workers=1, update=ignore) as sync, sync.worker(0) as worker:
        begin_and_apply(worker)
        with pytest.raises(gq.DeadlineExceededError):
            worker.begin(timeout=0.3)
    lines = [record.getMessage() for record in caplog.records if "for step 1: the chief" in record.getMessage()]
    assert len(lines) == 1
    assert lines[0].endswith("has published step 0")


def num_threads():
    """Return the number of threads, excluding the test server's connection threads."""
    return sum(thread.name != "gradquorum-connection" for thread in threading.enumerate())


def test_close_ends_run_and_all_workers_and_leaves_no_thread(make, run_thread):
    acc = make_acc(make, 3)
    threads_before = num_threads()
    entered = []

    def work(sync, index):
        with sync.worker(index) as worker:
            entered.append(index)
            for _ in worker:
                worker.apply(one(index))

    sync = gq.SyncReplicas(acc, 3, num_workers=3, update=ignore)
    calls = [run_thread(work, sync, index) for index in range(2)]
    run = run_thread(sync.run, None)
    wait_for_waiters(acc, 1)
    wait_until(lambda: len(entered) == 2 and acc.num_accumulated() == 2)
    assert not sync.closed
    assert sync.close() == 2
    assert sync.closed
    assert sync.close() == 0
    assert run.result() == 0
    for call in calls:
        call.result()
    wait_until(lambda: num_threads() <= threads_before)
    with pytest.raises(gq.ClosedError):
        sync.run(1)
    with pytest.raises(gq.ClosedError):
        sync.worker(0)


def test_apply_after_close_exits_the_worker_silently(make):
    acc = make_acc(make, 1)
    sync = gq.SyncReplicas(acc, 1, num_workers=1, update=ignore)
    with sync.worker(0) as worker:
        worker.begin()
        sync.close()
        worker.apply(one(0))
        raise AssertionError("the apply went on")


def test_run_returns_normally_when_update_closes_training(make):
    def update(gradient):
        sync.close()
        with worker:
            worker.apply(one(0))

    sync = gq.SyncReplicas(make_acc(make, 1), 1, num_workers=1, update=update)
    worker = sync.worker(0)
    begin_and_apply(worker)
    assert sync.run(5, timeout=TIMEOUT) == 1


def test_worker_exception_after_close_is_still_raised(make):
    sync = gq.SyncReplicas(make_acc(make, 1), 1, num_workers=1, update=ignore)
    with pytest.raises(ZeroDivisionError), sync.worker(0) as worker:
        sync.close()
        with pytest.raises(gq.ClosedError):
            worker.apply(one(0))
        raise ZeroDivisionError


def test_begin_after_leave_raises(make):
    sync = gq.SyncReplicas(make_acc(make, 1), 1, num_workers=1, update=ignore)
    with pytest.raises(gq.ClosedError, match="worker 0 has left"), sync.worker(0) as worker:
        worker.leave()
        worker.begin()


def test_interrupted_round_is_applied_before_its_step_is_published(make, monkeypatch):
    taken, published = [], []
    acc = make_acc(make, 1)

    def update(gradient):
        taken.append(gradient)
        published.append(acc.published_step)

    with gq.SyncReplicas(acc, 1, num_workers=1, update=update) as sync:
        apply_and_leave(sync, 0)
        build = type(acc)._build
        monkeypatch.setattr(type(acc), "_build", lambda *args: (_ for _ in ()).throw(KeyboardInterrupt))
        with pytest.raises(KeyboardInterrupt):
            sync.run(1, timeout=TIMEOUT)
        monkeypatch.setattr(type(acc), "_build", build)
        assert (acc.global_step, acc.published_step, acc.num_undelivered) == (1, 0, 1)
        assert sync.run(1, timeout=TIMEOUT) == 1
        assert (acc.global_step, acc.published_step, acc.num_undelivered) == (1, 1, 0)
    assert (taken[0].step, published) == (0, [0])


@pytest.mark.parametrize("kind", ["sparse", "dense"])
def test_update_gets_the_step_of_its_round_even_if_global_step_changes(make, monkeypatch, kind):
    options = {"expected_workers": 1, "max_per_worker": 1}
    acc = getattr(make, kind)("float32", (1, 1), **options)
    steps = []
    with gq.SyncReplicas(acc, 1, num_workers=1, update=lambda gradient, step: steps.append(step)) as sync:
        with sync.worker(0) as worker:
            worker.begin()
            worker.apply([[1.0]] if kind == "dense" else ([0], [[1.0]]))
        build = type(acc)._build
        monkeypatch.setattr(type(acc), "_build", lambda acc, merged: acc.set_global_step(7) or build(acc, merged))
        assert sync.run(1, timeout=TIMEOUT) == 1
    assert steps == [0]


@pytest.mark.usefixtures("switch_often")
def test_no_starvation_or_lost_gradients_while_workers_join_and_leave(make, run_thread):
    num_workers, lives = 6, 12
    acc = make_acc(make, num_workers)
    total, accepted = [], [0] * num_workers

    def work(sync, index):
        rng = np.random.default_rng(index)
        for _ in range(lives):
            with sync.worker(index) as worker:
                for _, _ in zip(range(rng.integers(1, 4)), worker, strict=False):
                    accepted[index] += bool(worker.apply(one(index)))

    with gq.SyncReplicas(
        acc, "all-2", num_workers=num_workers, update=lambda gradient: total.append(gradient.num_gradients)
    ) as sync:
        calls = [run_thread(work, sync, index) for index in range(num_workers)]
        for _ in range(lives):  # Each life is an epoch, however far a worker runs ahead.
            sync.run(None, timeout=TIMEOUT)
        for call in calls:
            call.result()
        assert (sum(total), acc.num_accumulated()) == (sum(accepted), 0)
        assert sum(accepted) > num_workers * lives / 2


@pytest.mark.parametrize("then", ["run", "set the step", "close"])
def test_round_interrupted_by_ctrl_c_goes_to_the_next_run_or_is_logged_as_dropped(make, caplog, then):
    updates, published = [], []
    acc = make_acc(make, 1)

    def update(gradient):
        updates.append(gradient)
        published.append(acc.published_step)

    def interrupt(frame, event, _):  # Raise on function entry, as a signal handler does.
        if event == "call" and frame.f_code.co_name == "_pass_taken":
            sys.setprofile(None)
            raise KeyboardInterrupt

    with gq.SyncReplicas(acc, 1, num_workers=1, update=update) as sync:
        worker = sync.worker(0)
        worker.begin()
        assert worker.apply(one(3))
        sys.setprofile(interrupt)
        with pytest.raises(KeyboardInterrupt):
            sync.run(1, timeout=TIMEOUT)
        assert updates == []
        if then == "close":
            sync.close()
            assert "dropped a round of step 0" in caplog.text
        elif then == "set the step":
            acc.set_global_step(7)
            with pytest.raises(gq.DeadlineExceededError):
                sync.run(1, timeout=0)
            assert (updates, acc.published_step) == ([], 7)
            assert "dropped a round of step 0" in caplog.text
        else:
            assert sync.run(1, timeout=0) == 1
            assert [gradient.indices.tolist() for gradient in updates] == [[3]]
            assert (published, acc.published_step) == ([0], 1)


def test_failing_worker_without_a_local_chief_logs_its_traceback(make, caplog):
    acc = make_acc(make, 1)
    sync = gq.SyncReplicas(acc, 1, num_workers=1, update=None)
    with pytest.raises(KeyError), sync.worker(0):
        {}["no such column"]
    assert "worker 0 of SyncReplicas has failed\nTraceback" in caplog.text
    assert "KeyError: 'no such column'" in caplog.text


@pytest.mark.ray
def test_run_reports_the_exception_of_a_watched_ray_task(ray_cluster):
    import gradquorum.ray as gqr

    @ray_cluster.remote
    def work(sync):
        with sync.worker(0):
            raise ValueError("no data")

    acc = gq.SparseConditionalAccumulator("float32", (10, 1), target="ray", expected_workers=1, max_per_worker=1)
    with gq.SyncReplicas(acc, 1, num_workers=1, update=ignore) as sync:
        task = work.remote(sync)
        ray_cluster.wait([task], timeout=TIMEOUT)
        gqr.watch(acc, {0: task})
        with pytest.raises(gq.UnavailableError, match="left: 0 raised ValueError: no data"):
            sync.run(1, timeout=TIMEOUT)
