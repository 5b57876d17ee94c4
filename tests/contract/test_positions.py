"""`worker.position`, which makes every batch count exactly once."""

import numpy as np
import pytest

import gradquorum as gq
from tests.replicas import begin_and_apply, ignore, make_acc, one
from tests.support import TIMEOUT

MEMBERS = {"emb": gq.SparseSpec("float32", (10, 1), "SUM")}


def positions(acc, *names):
    return [acc.worker(name).position for name in names]


def test_accepted_gradient_advances_the_position_and_a_stale_one_does_not(make):
    acc = make_acc(make, 2)
    fast, slow = acc.worker(0), acc.worker(1)
    assert (fast.position, slow.position) == (0, 0)
    slow.begin()
    begin_and_apply(fast)
    assert fast.position == 1
    acc.take_grad(1)
    acc.publish()
    assert slow.apply(one(1)).status is gq.ApplyStatus.STALE
    assert (fast.position, slow.position) == (1, 0)


def test_refused_gradient_does_not_advance_the_position(make):
    worker = make_acc(make, 1).worker(0)
    begin_and_apply(worker)
    assert worker.apply(one(0)).status is gq.ApplyStatus.REFUSED
    assert worker.position == 1


def test_skipped_batch_advances_the_position(make):
    worker = make_acc(make, 1, on_nonfinite="skip").worker(0)
    seen = []
    for _ in worker:
        seen.append(worker.position)
        if worker.apply(one(0, np.nan if worker.position < 2 else 1.0)):
            break
    assert (seen, worker.position) == ([0, 1, 2], 3)


def test_replacement_continues_at_its_predecessors_position(make):
    acc = make_acc(make, 1)
    with acc.worker(0) as worker:
        begin_and_apply(worker)
    assert positions(acc, 0) == [1]


@pytest.mark.parametrize("wait", [False, True])
def test_loop_repeats_the_batch_that_was_discarded(make, run_thread, wait):
    def work():
        seen = []
        with acc.worker(0) as worker:
            for _ in worker:
                seen.append(worker.position)
                if worker.position == 1:
                    return seen
                worker.apply(one(0), wait=wait)

    acc = make_acc(make, 1)
    working = run_thread(work)
    while not acc.discard():
        pass
    acc.take_grad(1, timeout=TIMEOUT)
    acc.publish()
    assert working.result() == [0, 0, 1]


def test_discard_goes_back_to_the_first_dropped_batch(make):
    acc = make_acc(make, 1, 3, on_nonfinite="skip")
    worker = acc.worker(0)
    for value in (np.nan, 1.0, np.nan, 1.0):
        worker.apply(one(0, value))
    acc.discard()
    worker.begin()
    assert worker.position == 1


def test_gradient_for_a_position_from_before_a_discard_is_stale(make):
    acc = make_acc(make, 1, 2)
    worker = acc.worker(0)
    begin_and_apply(worker)
    assert worker.position == 1
    acc.discard()
    assert worker.apply(one(1)).status is gq.ApplyStatus.STALE
    assert worker.position == 0
    assert worker.apply(one(0))


def test_worker_that_never_reads_its_position_is_not_affected_by_a_discard(make):
    acc = make_acc(make, 1, 2)
    worker = acc.worker(0)
    begin_and_apply(worker)
    acc.discard()
    assert worker.apply(one(1))


def test_discard_takes_back_gradients_that_were_summed_early(make):
    acc = make.dense("float32", (2,))
    workers = [acc.worker(name) for name in ("a", "b")]
    for worker in workers * 3:
        worker.apply([1.0, 2.0])
    acc.take_grad(6)
    acc.publish()
    for worker in workers * 2:
        worker.begin()
        worker.apply([1.0, 2.0])
    acc.discard()
    assert positions(acc, "a", "b") == [3, 3]


def test_gradient_that_bypasses_the_handle_advances_the_position(make):
    acc = make_acc(make, 1)
    worker = acc.worker(0)
    for step in worker:
        assert worker.position == 0
        acc.apply_grad(*one(0), local_step=step)
        assert worker.position == 1
        break


def test_state_keeps_the_positions_and_where_a_discard_leads(make):
    acc, restored = make_acc(make, 2), make_acc(make, 2)
    first, second = acc.worker(0), acc.worker("b")
    begin_and_apply(first)
    acc.take_grad(1)
    acc.publish()
    begin_and_apply(first)
    second.begin()
    second.apply(one(0))
    restored.load_state_dict(acc.state_dict())
    assert positions(restored, 0, "b") == [2, 1]
    restored.discard()
    assert positions(restored, 0, "b") == [1, 0]


def step_with(params, *workers):
    for worker in workers:
        worker.begin()
        assert worker.apply({"emb": one(0)})
    params.update(len(workers), timeout=TIMEOUT)


def test_checkpoint_has_the_positions_of_its_tables(make, tmp_path):
    group = make.group(MEMBERS)
    first, second, third = (group.worker(name) for name in (0, "0", 2))
    with gq.Parameters(group, gq.optim.SGD(1.0)) as params:
        step_with(params, first, second)
        step_with(params, first)
        second.begin()
        second.apply({"emb": one(0)})  # The tables lack this gradient.
        params.save(tmp_path)
        step_with(params, first, third)
        params.load(tmp_path)
        assert positions(group, 0, "0", 2) == [2, 1, 0]
        params.save(tmp_path)
    resumed = make.group(MEMBERS)
    with gq.Parameters(resumed, gq.optim.SGD(1.0), checkpoint=tmp_path):
        assert positions(resumed, 0, "0", 2) == [2, 1, 0]


def test_rollback_marks_a_finished_worker_whose_batches_it_undoes(make, tmp_path):
    group = make.group(MEMBERS, expected_workers=1, max_per_worker=1)
    with gq.Parameters(group, gq.optim.SGD(1.0)) as params:
        sync = gq.SyncReplicas(group, 1, num_workers=1, update=params)
        params.save(tmp_path)
        with sync.worker(0) as worker:
            step_with(params, worker)
        params.load(tmp_path)
        with pytest.raises(gq.UnavailableError, match="finished before its gradients were dropped"):
            sync.run(None, timeout=TIMEOUT)


def test_deferred_gradient_does_not_set_the_saved_position_back(make, tmp_path):
    group = make.group(MEMBERS, staleness=gq.Defer())
    late, other = group.worker(0), group.worker(1)
    with gq.Parameters(group, gq.optim.SGD(1.0)) as params:
        step_with(params, other)
        assert late.apply({"emb": one(0)}).status is gq.ApplyStatus.DEFERRED
        step_with(params, late)
        params.update(1, timeout=TIMEOUT)
        params.save(tmp_path)
        params.load(tmp_path)
        assert positions(group, 0) == [2]


def test_positions_are_saved_after_the_group_has_closed(make, tmp_path):
    group = make.group(MEMBERS)
    with gq.Parameters(group, gq.optim.SGD(1.0), checkpoint=tmp_path) as params:
        step_with(params, group.worker(0))
        group.close(for_all=True)
    resumed = make.group(MEMBERS)
    with gq.Parameters(resumed, gq.optim.SGD(1.0), checkpoint=tmp_path):
        assert positions(resumed, 0) == [1]


def test_checkpoint_without_positions_sets_them_to_zero(make, tmp_path):
    group = make.group(MEMBERS)
    with gq.Parameters(group, gq.optim.SGD(1.0)) as params:
        params.save(tmp_path)
        step_with(params, group.worker(0))
        params.load(tmp_path)
        assert positions(group, 0) == [0]


@pytest.mark.parametrize("wait", [False, True])
def test_position_and_metrics_need_no_call_of_their_own(make, run_thread, monkeypatch, wait):
    def work():
        with sync.worker(0) as worker:
            for _ in worker:
                if worker.position == 3:
                    break
                worker.apply(one(0), metrics={"loss": 1.0}, wait=wait)

    def control(operation):
        operations.append(type(operation).__name__)
        return original(operation)

    acc, operations = make_acc(make, 1), []
    original = acc._client.control
    monkeypatch.setattr(acc._client, "control", control)
    with gq.SyncReplicas(acc, 1, num_workers=1, update=ignore) as sync:
        working = run_thread(work)
        assert sync.run(None, timeout=TIMEOUT) == 3
        working.result()
    assert (operations.count("Begin"), operations.count("Position")) == (1, 0)
