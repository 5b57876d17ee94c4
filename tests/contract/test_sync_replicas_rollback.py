"""`SyncReplicas`: after a discarded round or a rollback, every worker still gets a next step."""

import contextlib

import pytest

import gradquorum as gq
from tests.replicas import apply_and_leave, begin_and_apply, ignore, make_acc, one
from tests.support import TIMEOUT

pytestmark = pytest.mark.usefixtures("look_often")


@pytest.fixture
def look_often(monkeypatch):
    monkeypatch.setattr("gradquorum.core.rounds.pacing.REPEAT_SECONDS", 0.02)


def lower(acc, older):
    acc.discard()
    acc.set_global_step(2)
    acc.publish(2)


def lower_and_let_run_publish(acc, older):
    acc.discard()
    acc.set_global_step(2)


def load(acc, older):
    while True:
        acc.discard()
        with contextlib.suppress(gq.InvalidArgumentError):  # A worker may have applied since the discard.
            return acc.load_state_dict(older)


def discard(acc, older):
    acc.discard()


@pytest.mark.parametrize("go_back", [lower, lower_and_let_run_publish, load, discard])
def test_training_continues_from_the_step_that_was_set(make, run_thread, go_back):
    acc = make_acc(make, 2)

    def work(sync, index):
        with sync.worker(index) as worker:
            for _ in worker:
                worker.apply(one(index))

    with gq.SyncReplicas(acc, 2, num_workers=2, update=ignore) as sync:
        calls = [run_thread(work, sync, index) for index in range(2)]
        assert sync.run(2, timeout=TIMEOUT) == 2
        older = acc.state_dict()
        assert [sync.run(number, timeout=TIMEOUT) for number in (0, 3)] == [0, 3]
        assert acc.published_step == 5
        go_back(acc, older)
        first = acc.global_step
        assert sync.run(4, timeout=TIMEOUT) == 4
        assert (acc.global_step, acc.published_step) == (first + 4, first + 4)
    for call in calls:
        call.result()


def test_worker_with_an_accepted_gradient_keeps_waiting_after_a_rollback(make):
    acc = make_acc(make, 2)
    acc.set_global_step(5)
    acc.publish()
    with gq.SyncReplicas(acc, 2, num_workers=2, update=ignore) as sync:
        first, second = sync.worker(0), sync.worker(1)
        begin_and_apply(first)
        acc.set_global_step(2)
        acc.publish()
        with pytest.raises(gq.DeadlineExceededError, match=r"begin: have 2, need 6 after 0.05 s") as caught:
            first.begin(timeout=0.05)
        assert (caught.value.have, caught.value.need) == (2, 6)
        begin_and_apply(second)
        assert sync.run(1, timeout=TIMEOUT) == 1
        assert first.begin(timeout=TIMEOUT) == 3


def test_stale_worker_begins_at_the_lower_step_after_a_rollback(make):
    acc = make_acc(make, 2)
    acc.publish(4)
    with gq.SyncReplicas(acc, 1, num_workers=2, update=ignore) as sync:
        worker = sync.worker(0)
        assert worker.begin() == 4
        acc.set_global_step(6)
        assert worker.apply(one(0)).status is gq.ApplyStatus.STALE
        acc.set_global_step(5)
        with pytest.raises(gq.DeadlineExceededError):
            worker.begin(timeout=0)  # The current step has not been published.
        acc.publish(5)
        assert worker.begin(timeout=TIMEOUT) == 5


def test_chief_names_the_missing_workers_after_a_rollback(make):
    acc = make_acc(make, 2)
    with gq.SyncReplicas(acc, 2, num_workers=2, update=ignore) as sync:
        workers = [sync.worker(index) for index in range(2)]
        for _ in range(3):
            begin_and_apply(*workers)
            sync.run(1, timeout=TIMEOUT)
        begin_and_apply(*workers)
        lower(acc, None)
        begin_and_apply(workers[1])
        with pytest.raises(gq.DeadlineExceededError, match="published: 0;") as caught:
            sync.run(1, timeout=0)
        assert (caught.value.have, caught.value.step, caught.value.missing) == (1, 2, (0,))
        begin_and_apply(workers[0])
        assert sync.run(1, timeout=TIMEOUT) == 1


def test_worker_begins_at_the_current_step_after_its_late_gradient_is_rejected(make):
    acc = make_acc(make, 2, staleness=gq.Defer())
    with gq.SyncReplicas(acc, 2, num_workers=2, update=ignore) as sync:
        fast, late = sync.worker(0), sync.worker(1)
        late.begin()
        acc.set_global_step(1)
        assert late.apply(one(1)).status is gq.ApplyStatus.DEFERRED
        assert late.apply(one(1)).status is gq.ApplyStatus.REFUSED  # The worker already has a deferred gradient.
        with pytest.raises(gq.DeadlineExceededError, match="begin: have 0, need 1"):
            late.begin(timeout=0)
        acc.publish(1)
        assert late.begin(timeout=0) == 1
        assert late.apply(one(1))
        begin_and_apply(fast)
        assert sync.run(1, timeout=TIMEOUT) == 1


def test_rejected_worker_waits_for_the_next_step_even_with_a_window(make):
    acc = make_acc(make, 2, staleness=gq.Window(1))
    with gq.SyncReplicas(acc, 1, num_workers=2, update=ignore) as sync:
        worker = sync.worker(0)
        acc.set_global_step(1)
        assert worker.apply(one(0)).lag == 1
        assert worker.apply(one(0)).status is gq.ApplyStatus.REFUSED
        acc.publish(1)
        with pytest.raises(gq.DeadlineExceededError, match="begin: have 1, need 2"):
            worker.begin(timeout=0)
        assert sync.run(1, timeout=TIMEOUT) == 1
        assert worker.begin(timeout=TIMEOUT) == 2


def test_worker_that_rejoined_after_the_save_is_present_after_a_rollback(make):
    acc = make_acc(make, 2)
    with gq.SyncReplicas(acc, 2, num_workers=2, update=ignore) as sync:
        first, second = sync.worker(0), sync.worker(1)
        second.leave()
        older = acc.state_dict()
        second = sync.worker(1)
        acc.load_state_dict(older)
        assert acc.num_workers == 2
        begin_and_apply(first)
        begin_and_apply(second)
        assert sync.run(1, timeout=TIMEOUT) == 1


def test_training_resumes_from_a_state_saved_after_all_workers_left(make):
    before = make_acc(make, 2)
    with gq.SyncReplicas(before, 2, num_workers=2, update=ignore) as sync:
        for index in range(2):
            apply_and_leave(sync, index)
        assert sync.run(None, timeout=TIMEOUT) == 1
        state = before.state_dict()
    acc = make_acc(make, 2)
    acc.load_state_dict(state)
    with gq.SyncReplicas(acc, 2, num_workers=2, update=ignore) as sync:
        with pytest.raises(gq.DeadlineExceededError):  # The chief waits, because the workers have not joined yet.
            sync.run(1, timeout=0.01)
        for index in range(2):
            apply_and_leave(sync, index)
        assert sync.run(None, timeout=TIMEOUT) == 1
        assert acc.global_step == 2


@pytest.mark.parametrize("number", [10, 100])
def test_workers_continue_after_loading_a_state_with_higher_sequences(make, number):
    before = make_acc(make, 2)
    before.set_global_step(1)
    for sequence in range(number):
        for index in range(2):
            before.apply_grad(*one(index), worker=index, sequence=sequence, local_step=1 if sequence == 0 else -1)
    before.take_grad(2)
    acc = make_acc(make, 2)
    with gq.SyncReplicas(acc, 2, num_workers=2, update=ignore) as sync:
        workers = [sync.worker(index) for index in range(2)]
        for worker in workers:
            worker.begin()
        acc.load_state_dict(before.state_dict())
        acc.publish()
        for worker in workers:
            assert not worker.apply(one(worker.name))  # This gradient used the parameters from before the load.
            begin_and_apply(worker)
        assert sync.run(1, timeout=TIMEOUT) == 1
