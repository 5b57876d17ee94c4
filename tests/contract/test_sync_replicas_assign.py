"""`SyncReplicas` drops the gradients that were computed before an `assign` between two `run`s."""

import threading

import pytest

import gradquorum as gq
from tests.support import TIMEOUT, wait_until


@pytest.fixture
def train(target, monkeypatch):
    """A factory for training runs with a single weight, which starts at 1."""
    monkeypatch.setattr("gradquorum.core.rounds.pacing.REPEAT_SECONDS", 0.02)
    made = []

    def train(num_required, num_workers):
        members = {"w": gq.DenseSpec("float32", (1,))}
        group = gq.AccumulatorGroup(members, target=target, expected_workers=num_workers, max_per_worker=1)
        params = gq.Parameters(group, gq.optim.SGD(0.25), init={"w": [1.0]})
        sync = gq.SyncReplicas(group, num_required, num_workers=num_workers, update=params)
        made.extend([params, sync])
        return sync, params

    yield train
    for one in made:
        one.close()


def gradient(params):
    """Return the gradient of the loss w²."""
    return {"w": 2 * params.lookup({"w": None})["w"]}


@pytest.mark.parametrize("has_arrived", [True, False])
def test_gradient_from_before_an_assign_is_computed_again(train, run_thread, has_arrived):
    sync, params = train(1, 1)
    ready, go_on = threading.Event(), threading.Event()

    def work():
        with sync.worker(0) as worker:
            for step in worker:
                grads = gradient(params)
                if step == 1 and not has_arrived:
                    ready.set()
                    assert go_on.wait(TIMEOUT)
                worker.apply(grads)
                if step == 1:
                    ready.set()

    call = run_thread(work)
    sync.run(1, timeout=TIMEOUT)
    assert ready.wait(TIMEOUT)
    params.assign("w", None, [1.0])
    assert sync.group.num_accumulated() == has_arrived
    if not has_arrived:
        with pytest.raises(gq.DeadlineExceededError) as caught:
            sync.run(1, timeout=0.01)
        assert caught.value.missing == (0,)
        go_on.set()
    another = gq.SyncReplicas(sync.group, 1, num_workers=1, update=params)
    assert another.run(1, timeout=TIMEOUT) == 1
    assert (params.export("w").item(), params.step) == (0.5, 2)
    sync.close()
    call.result()


def test_chief_that_is_a_worker_keeps_its_gradient_from_after_an_assign(train):
    sync, params = train(1, 1)
    with sync.worker(0) as worker:
        for value in 2.0, 4.0:
            params.assign("w", None, [value])
            worker.begin(timeout=TIMEOUT)
            worker.apply(gradient(params))
            sync.run(1, timeout=TIMEOUT)
            assert params.export("w").item() == value / 2


def test_hung_backup_worker_does_not_stop_training_after_an_assign(train, run_thread, monkeypatch):
    monkeypatch.setattr("gradquorum.training.assigns._PATIENCE_SECONDS", 0.01)
    sync, params = train(1, 2)
    hanging = sync.worker(1)
    run_thread(hanging.begin).result()

    def work():
        with sync.worker(0) as worker:
            for _ in worker:
                worker.apply(gradient(params))

    call = run_thread(work)
    sync.run(1, timeout=TIMEOUT)
    params.assign("w", None, [1.0])
    sync.run(1, timeout=TIMEOUT)
    assert params.export("w").item() == 0.5
    sync.close()
    call.result()


def test_late_backups_gradient_from_before_an_assign_is_stale(train, run_thread, monkeypatch):
    monkeypatch.setattr("gradquorum.training.assigns._PATIENCE_SECONDS", 0.01)
    sync, params = train(1, 2)
    with sync.worker(0) as punctual, sync.worker(1) as late:
        for worker in punctual, late:
            run_thread(worker.begin).result()
        assert punctual.apply(gradient(params))
        outdated = gradient(params)
        params.assign("w", None, [4.0])
        assert sync.run(0) == 0
        assert late.apply(outdated).status is gq.ApplyStatus.STALE
        assert late.begin(timeout=TIMEOUT) == 0
        assert late.apply(gradient(params))
        sync.run(1, timeout=TIMEOUT)
    assert params.export("w").item() == 2


def test_gradient_from_before_an_assign_is_dropped_by_a_later_sync_replicas(make, run_thread, monkeypatch):
    monkeypatch.setattr("gradquorum.core.rounds.pacing.REPEAT_SECONDS", 0.02)
    group = make.group({"w": gq.DenseSpec("float32", (1,))}, expected_workers=1, max_per_worker=1)

    def work():
        with group.worker(0) as worker:
            for _ in worker:
                worker.apply({"w": params.lookup({"w": None})["w"] - 10})

    with gq.Parameters(group, gq.optim.SGD(1.0), init={"w": [0.0]}) as params:
        call = run_thread(work)
        wait_until(group.num_accumulated)
        params.assign("w", None, [10.0])
        with gq.SyncReplicas(group, 1, num_workers=1, update=params) as sync:
            sync.run(1, timeout=TIMEOUT)
            assert params.export("w").item() == 10
            wait_until(group.num_accumulated)
        call.result()


def test_warm_start_before_any_worker_drops_no_gradient(make, run_thread):
    group = make.group({"w": gq.DenseSpec("float32", (1,))}, expected_workers=1, max_per_worker=1)
    with gq.Parameters(group, gq.optim.SGD(0.25), init={"w": [0.0]}) as params:
        params.assign("w", None, [1.0])
        assert run_thread(lambda: group.worker(0).apply(gradient(params))).result()
        with gq.SyncReplicas(group, 1, num_workers=1, update=params) as sync:
            sync.run(1, timeout=0)
            assert params.export("w").item() == 0.5
