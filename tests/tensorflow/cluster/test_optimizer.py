"""`SyncReplicasOptimizer` with a graph and a session for each worker."""

import secrets
from concurrent.futures import ThreadPoolExecutor
from types import SimpleNamespace

import numpy as np
import pytest

from tests import manual
from tests.support import TIMEOUT, wait_until


@pytest.fixture
def threads():
    with ThreadPoolExecutor(3) as pool:
        yield pool


@pytest.fixture
def worker(v1, gqtf, tf_cluster):
    """Return a builder of worker graphs. Each has a table and a bias on different servers, with fed gradients."""

    def build(index, *counts, kind=gqtf.SyncReplicasOptimizer, opt=None, resource=True, dtype="float32", **options):
        w = SimpleNamespace(index=index)
        with tf_cluster.graph(index) as w.graph:
            v1.set_random_seed(1)  # Tickets must be unique even if all workers use the same seed.
            w.step = v1.train.get_or_create_global_step()
            w.table = v1.Variable(np.zeros(3, dtype), name="table", use_resource=resource)
            w.bias = v1.Variable(np.zeros((), dtype), name="bias", use_resource=resource)
            w.ids = v1.placeholder("int32")
            w.rows = v1.placeholder_with_default(v1.ones_like(w.ids, dtype), None)
            w.dense = v1.placeholder_with_default(v1.cast(v1.size(w.ids), dtype), None)
            w.pairs = [(v1.IndexedSlices(w.rows, w.ids), w.table), (w.dense, w.bias)]
            w.sync = kind(opt or v1.train.GradientDescentOptimizer(1.0), *counts, **options)
            w.train = w.sync.apply_gradients(w.pairs, w.step)
            w.local_step = v1.local_variables("sync_rep_local_step")[0]
        w.run = lambda ids: w.session.run(w.train, {w.ids: ids})
        w.values = lambda: np.hstack(w.session.run([w.table, w.bias])).tolist()
        return w

    return build


@pytest.fixture
def monitored(v1, tf_cluster):
    def open_session(w, num_tokens=0, hooks=(), **options):
        is_chief = w.index == 0
        w.graph._unsafe_unfinalize()  # Tests reuse a graph for several sessions, because building one is slow.
        with w.graph.as_default():
            w.session = v1.train.MonitoredTrainingSession(
                tf_cluster.masters[w.index],
                is_chief,
                hooks=[w.sync.make_session_run_hook(is_chief, num_tokens), *hooks],
                config=tf_cluster.config,
                save_summaries_steps=None,
                log_step_count_steps=None,
                **options,
            )
        return w.session

    return open_session


@pytest.fixture
def impatient(gqtf, monkeypatch):
    monkeypatch.setattr(gqtf.cluster.chief, "WATCH_SECONDS", 0.02)
    monkeypatch.setattr(gqtf.cluster.chief, "FIRST_REPORT_SECONDS", 0)
    monkeypatch.setattr(gqtf.cluster.chief, "NEXT_REPORT_SECONDS", 0)


def operations(w, kind):
    return [op for op in w.graph.get_operations() if op.type == kind]


def crash(w):
    with pytest.raises(KeyError), w.session:
        raise KeyError


def assert_trains_in_lockstep(threads, chief, other):
    """Run three steps with the gradients 1 and 2, and check that none is lost."""
    steps = threads.map(lambda w, ids: [w.run(ids) for _ in range(3)], [chief, other], [[0], [0, 0]])
    assert list(steps) == [[1, 2, 3]] * 2
    assert chief.values() == [-4.5, 0, 0, -4.5]


def wait_for_gradients(w, count):
    counter = operations(w, "AccumulatorNumAccumulated")[0].outputs[0]
    wait_until(lambda: w.session.run(counter) == count)


@pytest.mark.one_case
@pytest.mark.parametrize("resource", [False, True])
def test_update_uses_the_mean_and_updates_the_moving_averages(v1, worker, monitored, threads, resource, request):
    if not resource:  # Otherwise TensorFlow may read a reference variable for its average before initializing it.
        v1.disable_control_flow_v2()
        request.addfinalizer(v1.enable_control_flow_v2)
    averages = [v1.train.ExponentialMovingAverage(0.5) for _ in range(2)]
    chief, other = (worker(i, 2, resource=resource, variable_averages=averages[i]) for i in range(2))
    with monitored(chief), monitored(other):
        waiting = threads.submit(other.run, [0, 1])
        assert chief.run([2, 0, 2]) == waiting.result(TIMEOUT) == other.session.run(other.local_step) == 1
        assert other.values() == [-1, -1, -2, -2.5]
        assert chief.session.run(averages[0].average(chief.table)).tolist() == [-0.5, -0.5, -1]


def test_initial_tokens_and_a_backup_worker_behave_as_in_tensorflow(worker, monitored):
    workers = chief, second, backup = [worker(i, 2, 3) for i in range(3)]
    with monitored(chief, 2), monitored(second), monitored(backup):
        assert [chief.run([0]), second.run([1]), backup.run([2, 2])] == [0, 0, 1]
        assert [w.session.run(w.local_step) for w in workers] == [0, 0, 1]
        assert [chief.run([2]), backup.run([0]), chief.run([0])] == [1, 1, 2]  # The first of these gradients is stale.
        assert chief.values() == [-2, -1, 0, -2]


def test_interrupted_or_invalid_step_contributes_to_no_variable(v1, worker, monitored):
    w = worker(0, 1)
    with monitored(w) as session:
        stages = operations(w, "MapStage")
        for reached in (stages[:1], stages[1:], stages):
            session.run(reached, {w.ids: [2, 2]})
        for words, feeds in {
            "table:0: index of slice 1 is negative: -2": {w.ids: [0, -2]},
            "table:0: .* index is 3 exceeded 3": {w.ids: [3]},
            r"table:0: Shape mismatch: expected \[1\], got \[1,2\]": {w.ids: [0], w.rows: [[1, 1]]},
            r"bias:0: Shape mismatch: expected \[\], got \[1\]": {w.ids: [0], w.dense: [1]},
        }.items():
            with pytest.raises(v1.errors.InvalidArgumentError, match=words):
                session.run(w.train, feeds)
        assert [w.run([1]), w.run([])] == [1, 2]
        assert w.values() == [0, -1, 0, -1]


def test_update_frees_the_gradients_that_it_does_not_use(v1, worker, monitored):
    w = worker(0, 1)
    stage = operations(w, "MapStage")[0]
    with w.graph.as_default(), v1.device(stage.device):
        size = v1.raw_ops.MapSize(dtypes=stage.get_attr("dtypes"), shared_name=stage.get_attr("shared_name"))
    with monitored(w) as session:
        session.run(stage, {w.ids: [0]})
        assert session.run(size) == 1
        w.run([0])
        assert session.run(size) == 0


def test_gradient_goes_straight_to_the_server_of_its_variable(worker):
    w = worker(1, 2)
    for stage, variable in zip(operations(w, "MapStage"), [w.bias, w.table], strict=True):
        assert stage.device.startswith(variable.device)
        for snapshot in stage.inputs[2:]:
            assert snapshot.device == stage.device
            assert snapshot.op.inputs[0].device.startswith("/job:worker/task:1")


def test_half_precision_is_summed_in_float32(worker, monitored):
    w = worker(0, 2, 1, dtype="float16")
    with monitored(w, 1) as session:
        for _ in range(2):
            session.run(w.train, {w.ids: [0], w.rows: [60_000], w.dense: 60_000})
        assert w.values() == [-60_000, 0, 0, -60_000]


def test_two_optimizers_share_variables_and_the_global_step(v1, gqtf, worker, monitored):
    w = worker(0, 1)
    with w.graph.as_default(), v1.device("/job:worker/task:0"):
        second = gqtf.SyncReplicasOptimizer(v1.train.GradientDescentOptimizer(10.0), 1)
        train = second.apply_gradients(w.pairs, w.step)
    with monitored(w, hooks=[second.make_session_run_hook(True, 0)]) as session:
        assert [session.run(op, {w.ids: [0]}) for op in (w.train, train, train, w.train, train)] == [1, 2, 3, 4, 5]
        assert w.values() == [-32, 0, 0, -32]


def test_chief_shutdown_releases_all_workers_and_training_can_restart(v1, worker, monitored, threads):
    chief, other = worker(0, 2), worker(1, 2)
    with monitored(chief):
        monitored(other)
        waiting = threads.submit(other.run, [2])
        wait_for_gradients(chief, 1)
    assert isinstance(waiting.exception(TIMEOUT), v1.errors.OutOfRangeError)
    for _ in range(3):  # This is more runs than there are tokens after shutdown.
        with pytest.raises(v1.errors.OutOfRangeError, match="the_chief_has_ended_the_training"):
            other.run([2])
    other.session.close()
    chief = worker(0, 2)
    with monitored(chief, 1):
        assert [chief.run([0]), chief.run([0])] == [0, 1]
        assert chief.values() == [-1, 0, 0, -1]


def test_new_chief_drops_old_gradients_and_wakes_their_workers(worker, monitored, threads):
    chief, other = worker(0, 2), worker(1, 2)
    monitored(chief)
    with monitored(other):
        waiting = threads.submit(other.run, [2])
        wait_for_gradients(chief, 1)
        crash(chief)
        chief = worker(0, 2)
        with monitored(chief):
            assert waiting.result(TIMEOUT) == 0
            waiting = threads.submit(other.run, [1])
            assert chief.run([0]) == waiting.result(TIMEOUT) == 1
            assert chief.values() == [-1, -1, 0, -1]


def test_later_jobs_on_live_servers_lose_no_batch(worker, monitored, threads):
    chief, other = worker(0, 2), worker(1, 2)
    for stop in (lambda w: w.session.close()), crash, crash:
        monitored(chief)
        monitored(other)
        try:
            assert_trains_in_lockstep(threads, chief, other)
        finally:
            stop(other)
            stop(chief)


def test_worker_that_leaves_an_ended_job_gives_the_next_job_no_token(worker, monitored, threads):
    chief, other = worker(0, 2), worker(1, 2)
    with monitored(chief):
        straggler = monitored(worker(2, 2))
    with monitored(chief), monitored(other):
        straggler.close()
        assert_trains_in_lockstep(threads, chief, other)


@pytest.fixture
def no_grace(gqtf, impatient, monkeypatch):
    monkeypatch.setattr(gqtf.cluster.chief, "RETURN_SECONDS", 0, raising=False)


@pytest.mark.usefixtures("no_grace")
@pytest.mark.parametrize("has_chief_ended", [False, True])
@pytest.mark.one_case
def test_chief_raises_in_an_epoch_that_a_worker_began_too_early(worker, monitored, threads, has_chief_ended):
    def run_two_epochs():
        for _ in range(2):
            with monitored(early := worker(1, 2)):
                early.run([0])

    chief, other = worker(0, 2), worker(1, 2)
    with monitored(chief):
        with monitored(other):
            assert_trains_in_lockstep(threads, chief, other)
        if not has_chief_ended:
            run_two_epochs()
    if has_chief_ended:
        run_two_epochs()
    with pytest.raises(ValueError, match=r"1 did not come.*Use one session for all epochs"), monitored(chief):
        assert chief.run([0]) == 0


@pytest.mark.usefixtures("no_grace")
@pytest.mark.parametrize("was_early", [False, True])
@pytest.mark.one_case
def test_chief_waits_for_a_worker_that_is_only_slow(worker, monitored, threads, caplog, was_early):
    chief, other = worker(0, 2), worker(1, 2)
    monitored(chief).close()
    for _ in range(1 + was_early):
        with monitored(other):
            other.run([0])
    with monitored(chief):
        if was_early:
            monitored(other)
        waiting = threads.submit(chief.run, [0])
        wait_until(lambda: caplog.text.count("has 1 gradients and needs 2") > 2)
        with other.session if was_early else monitored(other):
            assert other.run([0]) == waiting.result(TIMEOUT) == 1


@pytest.fixture
def new_process(gqtf, worker, monkeypatch):
    """Return a builder of workers that each seem to be in a process of their own."""

    def build(index):
        monkeypatch.setattr(gqtf.cluster.protocol, "_SALT", secrets.randbits(63))
        return worker(index, 2)

    return build


@pytest.mark.one_case
@pytest.mark.usefixtures("no_grace")
@pytest.mark.parametrize("case", ["new chief", "new worker", "no step"])
def test_chief_waits_for_a_worker_whose_extra_session_was_no_epoch(new_process, monitored, threads, caplog, case):
    chief, other = new_process(0), new_process(1)
    monitored(chief).close()
    for takes_step in True, case != "no step":
        with monitored(other):
            if takes_step:
                other.run([0])
    if case == "new chief":
        chief = new_process(0)
    elif case == "new worker":
        with monitored(other := new_process(1)):
            other.run([0])
    with monitored(chief):
        waiting = threads.submit(chief.run, [0])
        wait_until(lambda: caplog.text.count("has 1 gradients and needs 2") > 2)
        assert "did not come" not in caplog.text
        with monitored(other):
            assert other.run([0]) == waiting.result(TIMEOUT) == 1


@pytest.mark.long
@pytest.mark.usefixtures("no_grace")
def test_early_worker_is_recognized_on_servers_that_ran_other_jobs(new_process, monitored):
    earlier, chief, other = new_process(0), new_process(0), new_process(1)
    for _ in range(2):
        monitored(earlier).close()
    monitored(chief).close()
    for _ in range(2):
        with monitored(other):
            other.run([0])
    with pytest.raises(ValueError, match="1 did not come"), monitored(chief):
        chief.run([0])


def test_worker_that_missed_two_restarts_of_the_chief_rejoins_in_lockstep(worker, monitored, threads):
    chief, other = worker(0, 2), worker(1, 2)
    monitored(chief)
    with monitored(other):
        crash(chief)
        monitored(chief)
        crash(chief)
        with monitored(chief):
            assert other.run([2]) == 0
            assert_trains_in_lockstep(threads, chief, other)


def test_new_chief_with_a_smaller_quorum_ends_all_waits_for_a_vanished_chief(
    v1, worker, monitored, tf_cluster, threads
):
    old, chief = worker(1, 8), worker(0, 1)
    with tf_cluster.session(1, old.graph) as old.session:
        old.session.run(v1.global_variables_initializer())
        old.session.run(old.sync.chief_init_op)
        update = threads.submit(old.session.run, old.sync.get_chief_queue_runner().enqueue_ops)
        steps = [threads.submit(old.run, [2]) for _ in range(2)]
        wait_for_gradients(old, 2)
        with monitored(chief):
            assert isinstance(update.exception(TIMEOUT), v1.errors.OutOfRangeError)
            assert [step.result(TIMEOUT) for step in steps] == [0, 0]
            assert chief.run([0]) == 1
            assert chief.values() == [-1, 0, 0, -1]


@pytest.mark.usefixtures("quick_watchdog")
def test_chiefs_settings_count_if_a_worker_disagrees(worker, monitored, threads, caplog):
    chief, other = worker(0, 2, sparse_reduction_type="SUM"), worker(1, 3)
    with monitored(chief), monitored(other):
        waiting = threads.submit(other.run, [0, 0])
        wait_until(lambda: "has 1 of 2 gradients" in caplog.text)
        assert chief.run([0]) == waiting.result(TIMEOUT) == 1
        assert chief.values() == [-3, 0, 0, -1.5]


def test_worker_that_left_does_not_hold_up_a_restarted_chief(worker, monitored):
    chief = worker(0, 2)
    monitored(chief)
    monitored(worker(1, 2)).close()
    crash(chief)
    with monitored(chief):
        assert [chief.run([0]) for _ in range(4)] == [0, 1, 1, 2]


def test_worker_that_leaves_does_not_hold_up_the_others(worker, monitored):
    chief = worker(0, 2)
    with monitored(chief):
        monitored(worker(1, 2)).close()
        assert [chief.run([0]) for _ in range(4)] == [0, 1, 1, 2]


@pytest.mark.usefixtures("impatient")
def test_round_that_cannot_fill_is_logged(worker, monitored, threads, caplog):
    chief = worker(0, 3)
    with monitored(chief):
        waiting = threads.submit(chief.run, [0])
        wait_until(lambda: caplog.text.count("global step 0 has 1 gradients and needs 3") > 2)
        assert not waiting.done()


@pytest.mark.usefixtures("impatient")
def test_lost_tokens_are_replaced_if_there_were_initial_tokens(worker, monitored):
    chief = worker(0, 4)
    with monitored(chief, 1):
        wait_until(lambda: chief.run([0]) == 1)
        assert chief.values() == [-1, 0, 0, -1]


@pytest.mark.usefixtures("impatient")
def test_default_tokens_are_not_replaced_while_a_worker_is_late(worker, monitored, threads, caplog):
    chief = worker(0, 3, 2)
    with monitored(chief, -1):
        assert chief.run([0]) == 0
        waiting = threads.submit(chief.run, [0])
        wait_until(lambda: waiting.done() or caplog.text.count("has 2 gradients and needs 3") > 2)
        assert not waiting.done()


def test_update_error_is_raised_in_the_step_if_the_chief_has_no_coordinator(v1, worker, tf_cluster):
    w = worker(0, 1, opt=v1.train.GradientDescentOptimizer(lambda: v1.placeholder("float32", [], "rate")))
    with w.graph.as_default(), tf_cluster.session(0) as w.session:
        w.session.run(v1.global_variables_initializer())
        w.session.run(w.sync.chief_init_op)
        w.sync.get_chief_queue_runner().create_threads(w.session, daemon=True, start=True)
        with pytest.raises(v1.errors.InvalidArgumentError, match=r"(?s)The chief has failed.*rate"):
            w.run([0])


def test_update_error_is_raised_in_the_chief(v1, worker, monitored):
    w = worker(0, 1, opt=v1.train.GradientDescentOptimizer(lambda: v1.placeholder("float32", [], "rate")))
    with pytest.raises(v1.errors.InvalidArgumentError, match="rate"), monitored(w):
        w.run([0])


def test_supervisor_trains_when_a_worker_starts_before_the_chief(v1, worker, tf_cluster, threads):
    def supervise(w, local_init_op):
        with w.graph.as_default():
            ready = w.sync.ready_for_local_init_op
            supervisor = v1.train.Supervisor(
                is_chief=w.index == 0, local_init_op=local_init_op, ready_for_local_init_op=ready
            )
            w.session = supervisor.prepare_or_wait_for_session(tf_cluster.masters[w.index], tf_cluster.config)
        return supervisor

    chief, other = worker(0, 2), worker(1, 2)
    with tf_cluster.session(0, chief.graph) as session:
        session.run(v1.global_variables_initializer())
    supervise(other, other.sync.local_step_init_op)
    waiting = threads.submit(other.run, [0, 1])
    wait_for_gradients(other, 1)
    supervisor = supervise(chief, chief.sync.chief_init_op)
    with chief.graph.as_default():
        supervisor.start_queue_runners(chief.session, [chief.sync.get_chief_queue_runner()])
    assert chief.run([2, 0, 2]) == waiting.result(TIMEOUT) == 1
    assert chief.values() == [-1, -1, -2, -2.5]
    waiting = threads.submit(other.run, [0])
    supervisor.stop()
    assert isinstance(waiting.exception(TIMEOUT), v1.errors.OutOfRangeError)


def test_checkpoints_are_compatible_with_tensorflow_in_both_directions(
    v1, gqtf, worker, tf_cluster, monitored, tmp_path
):
    def build(kind):
        tf_cluster.reset()
        averages = v1.train.ExponentialMovingAverage(0.5)
        return worker(0, 1, kind=kind, opt=v1.train.MomentumOptimizer(1.0, 0.5), variable_averages=averages)

    ours = build(gqtf.SyncReplicasOptimizer)
    with ours.graph.as_default(), monitored(ours, checkpoint_dir=str(tmp_path)):
        assert ours.run([0]) == 1
    names = v1.train.list_variables(str(tmp_path))

    theirs = build(v1.train.SyncReplicasOptimizer)
    with tf_cluster.session(0, theirs.graph) as session:  # Skip TensorFlow's threads, which would never end.
        saver = v1.train.Saver()
        saver.restore(session, v1.train.latest_checkpoint(str(tmp_path)))
        session.run(theirs.sync.chief_init_op)
        session.run([theirs.train, theirs.sync.get_chief_queue_runner().enqueue_ops], {theirs.ids: [0]})
        saver.save(session, str(tmp_path / "theirs"))
    assert v1.train.list_variables(str(tmp_path)) == names

    ours = build(gqtf.SyncReplicasOptimizer)
    with ours.graph.as_default(), monitored(ours, checkpoint_dir=str(tmp_path)) as session:
        assert session.run(ours.local_step) == 2
        assert ours.run([0]) == 3
        assert ours.values() == [-4.25, 0, 0, -4.25]


def test_adam_does_not_decay_its_moments_while_waiting_for_gradients(v1, gqtf, tf_cluster):
    with tf_cluster.graph(0):
        table = v1.Variable([0.0, 0.0])
        sync = gqtf.SyncReplicasOptimizer(v1.train.AdamOptimizer(beta1=0.5), 1)
        train = sync.minimize(v1.gather(table, [1, 1]), v1.train.get_or_create_global_step())
        final = v1.train.FinalOpsHook(sync.get_slot(table, "m"))
        hooks = [sync.make_session_run_hook(True, 0), final]
        with v1.train.MonitoredTrainingSession(tf_cluster.masters[0], hooks=hooks) as session:
            assert session.run(train) == 1
    assert final.final_ops_values.tolist() == [0, 1]


@pytest.fixture
def manuals_worker(v1, tf_cluster):
    """Return a function that runs the manual's recipe for a worker, with one edit, and opens its session."""

    def start(index, old="", new=""):
        w = SimpleNamespace(tf=v1, cluster=tf_cluster.spec, device=f"/job:worker/task:{index}", is_chief=index == 0)

        def build_model():
            w.global_step, w.table = v1.train.get_or_create_global_step(), v1.Variable([0.0, 0.0])
            return v1.reduce_sum(v1.gather(w.table, [index, index]))

        w.build_model, w.adagrad = build_model, v1.train.AdagradOptimizer(1.0, 5.0)
        with v1.Graph().as_default() as w.graph:
            exec(manual.sides_of(manual.block("tf-cluster"))[1].replace(old, new), vars(w))
            w.session = v1.train.MonitoredTrainingSession(
                tf_cluster.masters[index], w.is_chief, hooks=[w.hook], config=tf_cluster.config
            )
        return w

    return start


def test_cluster_example_in_the_manual_waits_for_both_workers(manuals_worker, threads):
    fast, slow = manuals_worker(0), manuals_worker(1)
    with fast.session, slow.session:
        waiting = threads.submit(fast.session.run, fast.train)
        wait_for_gradients(slow, 1)
        assert slow.session.run(slow.train) == waiting.result(TIMEOUT) == 1
        np.testing.assert_allclose(slow.session.run(slow.table), [-2 / 3, -2 / 3], rtol=1e-5)


def test_cluster_example_with_spare_tokens_lets_one_worker_fill_a_round(manuals_worker):
    fast = manuals_worker(0, "hook(is_chief)", "hook(is_chief, num_tokens=2)")
    with fast.session as session:
        for _ in range(2):
            session.run(fast.train)
        wait_until(lambda: session.run(fast.global_step) == 1)
        np.testing.assert_allclose(session.run(fast.table), [-2 / 3, 0], rtol=1e-5)


def test_cluster_example_with_a_backup_lets_one_worker_fill_a_later_round(manuals_worker, threads):
    fast, slow = (manuals_worker(index, "total_num_replicas=2", "total_num_replicas=3") for index in range(2))
    with fast.session, slow.session:
        assert list(threads.map(lambda w: w.session.run(w.train), [fast, slow])) == [1, 1]
        assert [fast.session.run(fast.train) for _ in range(2)] == [1, 2]


def test_readme_import_replaces_tensorflows_classes_with_ours(v1, gqtf):
    before, after = {}, {}
    for code, names in zip(manual.sides_of(manual.block("readme-tensorflow")), (before, after), strict=True):
        exec(code, names)
    assert before["SyncReplicasOptimizer"] is v1.train.SyncReplicasOptimizer
    assert after["SyncReplicasOptimizer"] is gqtf.SyncReplicasOptimizer
    assert before["SparseConditionalAccumulator"] is v1.sparse.SparseConditionalAccumulator
    assert after["SparseConditionalAccumulator"] is gqtf.SparseConditionalAccumulator


def test_gradients_are_summed_in_the_order_of_the_workers(worker, monitored, threads):
    workers = [worker(index, 3) for index in range(3)]
    with monitored(workers[0]), monitored(workers[1]), monitored(workers[2]):
        for _ in range(5):  # The 3 is lost to rounding unless it comes last.
            feeds = [{w.ids: [0], w.rows: [row]} for w, row in zip(workers, [1e9, -1e9, 3], strict=True)]
            list(threads.map(lambda w, feed: w.session.run(w.train, feed), workers, feeds))
        assert workers[0].values()[0] == -5


def test_workers_log_the_chiefs_error_and_wait_for_a_new_chief(
    gqtf, worker, monitored, threads, caplog, quick_watchdog, monkeypatch
):
    monkeypatch.setattr(gqtf.optimizer.watchdog, "REPORT_SECONDS", 1e9)
    chief, other = worker(0, 2), worker(1, 2)
    monitored(chief)
    with monitored(other):
        waiting = threads.submit(other.run, [2])
        with pytest.raises(KeyError), chief.session:
            raise KeyError("no such feature")
        wait_until(lambda: "The chief has failed with KeyError: 'no such feature'" in caplog.text)
        with monitored(chief):
            assert waiting.result(TIMEOUT) == 0
    assert caplog.text.count("The chief has failed") == 1


@pytest.mark.usefixtures("quick_watchdog")
def test_chief_timeout_raises_the_chiefs_error_until_a_new_chief_starts(v1, worker, monitored):
    chief, other = worker(0, 2), worker(1, 2, chief_timeout=0)
    monitored(chief)
    with monitored(other):
        with pytest.raises(KeyError), chief.session:
            raise KeyError("no such feature")
        for _ in range(3):
            with pytest.raises(v1.errors.InvalidArgumentError, match=r"chief_timeout.*KeyError.*no such feature"):
                other.run([2])
        with monitored(chief, 1):
            assert [chief.run([0]), chief.run([0])] == [0, 1]
            assert chief.values() == [-1, 0, 0, -1]


@pytest.mark.usefixtures("quick_watchdog")
def test_chief_timeout_raises_if_the_chief_stops_responding(v1, gqtf, worker, monitored, tf_cluster, monkeypatch):
    monkeypatch.setattr(gqtf.cluster.chief_monitor, "SILENCE_SECONDS", 0.1)
    chief, other = worker(0, 2), worker(1, 2, chief_timeout=0)
    with chief.graph.as_default(), tf_cluster.session(0) as session:
        session.run(v1.global_variables_initializer())
        session.run(chief.sync.chief_init_op)
        session.run(chief.sync.get_chief_queue_runner()._operations.heartbeat)
    with pytest.raises(v1.errors.InvalidArgumentError, match="stopped responding"), monitored(other):
        other.run([0])


@pytest.mark.usefixtures("impatient")
def test_first_chief_raises_when_a_second_chief_starts(v1, worker, monitored, tf_cluster, caplog):
    chief, other = worker(0, 1), worker(1, 1)
    monitored(chief)
    assert chief.run([0]) == 1
    with other.graph.as_default():
        hooks = [other.sync.make_session_run_hook(True)]
        other.session = v1.train.MonitoredTrainingSession(tf_cluster.masters[1], False, hooks=hooks)
    wait_until(lambda: "expected one chief" in caplog.text)
    with other.session:
        wait_until(lambda: other.run([0]) > 3)
        with pytest.raises(ValueError, match="is_chief: expected one chief"), chief.session:
            chief.session.should_stop()
        step = other.run([0])
        wait_until(lambda: other.run([0]) > step)
