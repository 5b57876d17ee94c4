"""The chief's loop behaves the same through `rounds` and through `SyncReplicas.run`."""

import pytest

import gradquorum as gq
from tests.replicas import make_acc, one
from tests.support import TIMEOUT


@pytest.fixture(params=["rounds", "SyncReplicas"])
def run(request):
    """A function that runs rounds of one gradient, and passes each to `update`."""

    def run(acc, update, num_rounds):
        if request.param == "SyncReplicas":
            return gq.SyncReplicas(acc, 1, num_workers=1, update=update).run(num_rounds, timeout=TIMEOUT)
        return len([update(gradient) for gradient in acc.rounds(1, num_rounds=num_rounds, timeout=TIMEOUT)])

    return run


def test_step_that_the_update_jumps_to_stays_published(make, run, run_thread):
    acc, steps = make_acc(make, 1), []

    def work():
        with acc.worker(0) as worker:
            for _ in worker:
                worker.apply(one(0))

    def update(gradient):
        steps.append(gradient.step)
        if gradient.step == 0:
            acc.set_global_step(100)
            acc.publish()

    run_thread(work)
    assert run(acc, update, 3) == 3
    assert (steps, acc.published_step) == ([0, 100, 101], 102)
    acc.close(for_all=True)


def test_step_that_the_update_rolls_back_to_is_published(make, run):
    acc = make_acc(make, 1)
    acc.set_global_step(7)
    acc.publish()
    assert acc.apply_grad(*one(0), local_step=7, worker=0)
    assert run(acc, lambda gradient: acc.set_global_step(3), 1) == 1
    assert acc.published_step == 3


def test_close_in_the_update_ends_the_loop(make, run):
    acc = make_acc(make, 1)
    assert acc.apply_grad(*one(0), worker=0)
    assert run(acc, lambda gradient: acc.close(), 5) == 1


@pytest.mark.parametrize("update", ["function", "Parameters"])
@pytest.mark.parametrize("has_waited", [False, True])
def test_all_but_one_counts_a_late_worker_but_not_a_finished_one(make, run_thread, update, has_waited):
    group = make.group({"w": gq.DenseSpec("float32", (1,), "SUM")}, expected_workers=4, max_per_worker=1)
    sums = []
    with gq.Parameters(group, gq.optim.SGD(1.0)) as params:
        updates = {"Parameters": params, "function": lambda gradient: sums.append(gradient["w"].item())}
        sync = gq.SyncReplicas(group, "all-1", num_workers=4, update=updates[update])
        first, second, finished = map(sync.worker, range(3))  # The fourth worker has not joined.
        assert first.apply({"w": [1.0]})
        if not has_waited:
            finished.leave()
            with pytest.raises(gq.DeadlineExceededError, match="have 1, need 2 "):
                sync.run(1, timeout=0)
        assert second.apply({"w": [2.0]})
        if has_waited:
            with pytest.raises(gq.DeadlineExceededError, match="have 2, need 3 "):
                sync.run(1, timeout=0)
        call = run_thread(sync.run, 1, timeout=TIMEOUT)
        finished.leave()
        assert call.result() == 1
        assert sums == [3] if update == "function" else params.export("w").item() == -3
