"""`Parameters` drops the gradients that were computed before an `assign`, a `remove` or a `load`."""

import threading

import numpy as np
import pytest

import gradquorum as gq
from gradquorum.core.rounds import pacing
from tests.loops import wait_for_workers, warnings_in
from tests.support import TIMEOUT, wait_until

TABLE = {"w": gq.SparseSpec("float32", (4, 1), "MEAN_BY_COUNT")}


class Training:
    """A table whose first row is trained toward 10. One step reaches that, and an outdated gradient overshoots."""

    def __init__(self, make, entry_point, num_workers=1, members=TABLE, most=1):
        self.group = make.group(members, expected_workers=num_workers, max_per_worker=most)
        self.params = gq.Parameters(self.group, gq.optim.SGD(1.0))
        self.worker, self.step = self.group.worker, lambda: self.params.update(1, timeout=TIMEOUT)
        if entry_point == "SyncReplicas":
            sync = gq.SyncReplicas(self.group, 1, num_workers=num_workers, update=self.params, max_per_worker=most)
            self.worker, self.step = sync.worker, lambda: sync.run(1, timeout=TIMEOUT)

    def gradient(self):
        return {"w": ([0], self.params.lookup({"w": [0]})["w"] - 10)}

    def work(self, index=0, after_lookup=lambda: None):
        """Run a worker's loop, and return the status of each gradient."""
        statuses = []
        with self.worker(index) as worker:
            for _ in worker:
                gradient = self.gradient()
                after_lookup()
                statuses.append(worker.apply(gradient).status.name)
        return statuses

    @property
    def value(self):
        return self.params.lookup({"w": [0]})["w"].item()


@pytest.fixture(params=["update", "SyncReplicas"])
def train(request, make, run_thread, monkeypatch):
    """A factory of training runs, in which only the chief's take can make a worker repeat a step, except on Ray."""
    monkeypatch.setattr(pacing, "REPEAT_SECONDS", 2 * TIMEOUT)
    monkeypatch.setattr("gradquorum.training.sync_replicas._POLL_SECONDS", TIMEOUT)  # One update spans the wait.
    made = []

    def train(**options):
        made.append(Training(make, request.param, **options))
        return made[-1]

    yield train
    for training in made:
        training.group.close(for_all=True)
        training.params.close()


@pytest.fixture(params=["assign", "load"])
def edit(request, tmp_path):
    """A function that sets the first row to its optimum, and leaves the step at 0."""
    with gq.Parameters(gq.AccumulatorGroup(TABLE), gq.optim.SGD(1.0), init=[[10.0]] * 4) as saved:
        saved.save(tmp_path)
    if request.param == "load":
        return lambda params: params.load(tmp_path)
    return lambda params: params.assign("w", [0], [[10.0]])


def test_worker_repeats_a_step_whose_gradient_arrived_before_an_edit(train, edit, run_thread):
    training = train()
    run_thread(training.work)
    wait_until(training.group.num_accumulated)
    edit(training.params)
    training.step()
    assert (training.value, training.params.step) == (10, 1)


def test_gradient_that_is_being_computed_during_an_edit_is_stale(train, edit, run_thread):
    training, has_read, is_edited = train(), threading.Event(), threading.Event()
    call = run_thread(training.work, after_lookup=lambda: (has_read.set(), is_edited.wait(TIMEOUT)))
    assert has_read.wait(TIMEOUT)
    edit(training.params)
    is_edited.set()
    training.step()
    assert (training.value, training.params.step) == (10, 1)
    training.group.close(for_all=True)
    assert call.result()[:2] == ["STALE", "ACCEPTED"]


def test_hung_backup_does_not_delay_the_step_after_an_edit(train, edit, run_thread):
    training = train(num_workers=2, most=2)
    hung = training.worker(1)
    run_thread(hung.begin).result()
    outdated = training.gradient()
    edit(training.params)
    assert [hung.apply(outdated).status.name for _ in range(2)] == ["STALE", "STALE"]
    with pytest.raises(gq.DeadlineExceededError, match="an assign or a load has outdated the step"):
        training.params.update(1, timeout=0)
    run_thread(hung.begin, timeout=0).result()
    run_thread(training.work)
    training.step()
    assert training.value == 10


def test_chief_that_is_a_worker_keeps_its_gradient_from_after_an_edit(train, edit):
    training = train()
    with training.worker(0) as worker:
        worker.begin()
        edit(training.params)
        assert worker.apply({"w": ([0], [[3.0]])})
        training.step()
    assert training.value == 7


def test_chief_that_is_one_of_several_workers_keeps_its_gradient_from_after_an_edit(train, edit, run_thread):
    training = train(num_workers=2)
    with training.worker(0) as own, training.worker(1) as other:
        steps = iter(own)
        next(steps)
        run_thread(other.begin).result()
        edit(training.params)
        next(steps)  # The chief does not pause.
        assert not other.apply({"w": ([0], [[5.0]])})
        assert own.apply({"w": ([0], [[3.0]])})
        training.step()
    assert training.value == 7


@pytest.mark.no_ray  # A coordinator keeps the usual delay, which slow edits may outlast.
def test_workers_wait_until_several_edits_are_over(train, run_thread):
    training = train()
    call = run_thread(training.work)
    wait_until(training.group.num_accumulated)
    for value in range(11):
        training.params.assign("w", [0], [[value]])
        wait_for_workers(training.group)
    assert training.group.stats().workers[0].accepted == 1
    training.step()
    assert training.value == 10 and call.running


@pytest.mark.parametrize("how", ["no ids", "remove other ids", "by a worker", "during an update"])
def test_edit_that_outdates_nothing_costs_no_batch(train, run_thread, how):
    training = train(num_workers=2, members={"w": gq.SparseSpec("float32", (None, 1), keyed=True)})
    params, computing, editing = training.params, training.worker(0), training.worker(1)
    run_thread(computing.begin).result()
    if how == "no ids":
        params.assign("w", np.empty(0, int), np.empty((0, 1)))
    elif how == "remove other ids":
        params.remove("w", [5])
    elif how == "by a worker":
        run_thread(lambda: (editing.begin(), params.assign("w", [5], [[1.0]]))).result()
    chief = run_thread(training.step)
    if how == "during an update":
        wait_until(lambda: params._chief_thread is None)
        run_thread(params.assign, "w", [5], [[1.0]]).result()
    assert computing.apply(training.gradient())
    chief.result()
    assert training.value == 10


@pytest.mark.parametrize("ids", [[0, 3], None])
def test_gradient_without_a_handle_is_dropped_if_it_has_an_assigned_row(train, caplog, ids):
    training = train()
    assert training.group.apply(training.gradient(), worker=0)
    training.params.assign("w", ids, [[4.0]] * len(ids or range(4)))
    assert training.group.num_accumulated() == 0
    assert "assign: dropped the round's 1 gradient(s)" in caplog.text
    assert training.group.apply(training.gradient(), worker=0)
    training.step()
    assert training.value == 10


def test_gradient_without_a_handle_is_kept_if_it_has_no_edited_row(train, caplog):
    members = {"bias": gq.DenseSpec("float32", (1,)), "w": gq.SparseSpec("float32", (None, 1), keyed=True)}
    training = train(members=members)
    assert training.group.apply(training.gradient(), worker=0)
    training.params.assign("w", [1, 2], [[4.0], [4.0]])
    training.params.remove("w", [2])
    training.params.assign("bias", None, [4.0])
    training.step()
    assert training.value == 10 and not warnings_in(caplog)


@pytest.mark.parametrize("name", ["bias", "w"])
def test_gradient_without_a_handle_is_dropped_by_a_remove_or_a_dense_assign(train, name):
    members = {"bias": gq.DenseSpec("float32", (1,)), "w": gq.SparseSpec("float32", (None, 1), keyed=True)}
    training = train(members=members)
    assert training.group.apply({**training.gradient(), "bias": [1.0]}, worker=0)
    if name == "w":
        training.params.remove("w", [0])
    else:
        training.params.assign("bias", None, [4.0])
    assert training.group.num_accumulated() == 0


def test_warm_start_before_any_worker_drops_no_gradient(train, run_thread):
    training = train()
    training.params.assign("w", [0], [[4.0]])
    assert run_thread(lambda: training.worker(0).apply(training.gradient())).result()
    training.step()
    assert training.value == 10


def test_assign_in_a_pools_loop_keeps_the_steps_gradient():
    group = gq.AccumulatorGroup(TABLE, order="worker", max_per_worker=1)
    with gq.Parameters(group, gq.optim.SGD(1.0)) as params, gq.WorkerPool(group, 0) as pool:
        for step in pool.apply(lambda batch: {"w": ([0], [[batch]])}, [3.0]):
            params.assign("w", [0], [[10.0]])
            params.update(step.num_batches, timeout=0)
        assert params.export("w")[0] == 7
