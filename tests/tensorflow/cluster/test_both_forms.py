"""Programs written for TensorFlow's `SyncReplicasOptimizer` run with ours, in one session and on a cluster."""

import contextlib
import threading
from concurrent.futures import ThreadPoolExecutor

import numpy as np
import pytest

from tests.interpreters import run_python
from tests.support import TIMEOUT, wait_until


class Program:
    """The chief's graph, with a table whose rows get the gradient `[1, 0, 2]`."""

    def __init__(self, v1, master, config):
        self._v1 = v1
        self.master = master
        self.config = config
        self.step = v1.train.get_or_create_global_step()
        self.table = v1.Variable([0.0, 0.0, 0.0], name="table")
        self.loss = v1.reduce_sum(v1.gather(self.table, [2, 0, 2]))
        self.sgd = v1.train.GradientDescentOptimizer(1.0)

    def session(self, sync, *hooks, num_tokens=0):
        hooks = [sync.make_session_run_hook(True, num_tokens), *hooks]
        return self._v1.train.MonitoredTrainingSession(self.master, hooks=hooks, config=self.config)


@pytest.fixture(params=["one session", "cluster"])
def program(request, v1, tf_cluster):
    is_cluster = request.param == "cluster"
    with tf_cluster.graph(0) if is_cluster else v1.Graph().as_default():
        yield Program(v1, tf_cluster.masters[0] if is_cluster else "", tf_cluster.config)


@pytest.fixture
def control_flow_v1(v1):
    v1.disable_control_flow_v2()
    yield
    v1.enable_control_flow_v2()


def test_subclass_has_the_attributes_of_tensorflows_class(v1, gqtf, program):
    averages = v1.train.ExponentialMovingAverage(0.5)
    arguments = program.sgd, 2, 1, averages, [program.table]
    sync = gqtf.SyncReplicasOptimizer(*arguments)
    theirs = v1.train.SyncReplicasOptimizer(*arguments)
    assert isinstance(sync, v1.train.SyncReplicasOptimizer)
    for name in vars(theirs).keys() - {"_accumulator_list"}:
        assert getattr(sync, name) == getattr(theirs, name), name

    train = sync.minimize(program.loss, program.step)
    assert sync._gradients_applied
    assert sync._global_step is program.step
    assert sync._chief_queue_runner is sync.get_chief_queue_runner()
    assert sync._local_step.op.name == "sync_rep_local_step"
    num_tokens = sync._sync_token_queue.size()
    with program.session(sync, num_tokens=1) as session:
        assert session.run(num_tokens) == 1
        for expected in 0, 1:
            assert session.run(train) == session.run(sync._local_step) == expected


@pytest.mark.one_case
@pytest.mark.parametrize("reduction", ["MEAN", "SUM", "MEAN_BY_COUNT"])
def test_sparse_reduction_of_a_partitioned_table_with_a_backup_worker_matches_numpy(v1, gqtf, program, reduction):
    partitioner = v1.fixed_size_partitioner(2)
    table = v1.get_variable("parts", [6, 2], "float64", v1.zeros_initializer(), partitioner=partitioner)
    bias = v1.Variable(np.zeros(2))
    ids, rows = v1.placeholder("int64", [4]), v1.placeholder("float64", [4, 2])
    loss = v1.reduce_sum((v1.nn.embedding_lookup(table, ids, partition_strategy="div") + bias) * rows)
    sync = gqtf.SyncReplicasOptimizer(v1.train.AdagradOptimizer(1.0, 1.0), 3, 4, sparse_reduction_type=reduction)
    train = sync.minimize(loss, program.step)
    variables = [v1.identity(table), bias]
    # The second batch misses a partition. The fourth is the backup worker's, and arrives after the update.
    all_ids = np.array([[5, 0, 5, 1], [1, 0, 0, 0], [3, 5, 0, 3], [4, 0, 2, 4]])
    all_rows = np.random.default_rng(0).normal(size=(4, 4, 2))
    with program.session(sync, num_tokens=3) as session:
        assert [session.run(train, {ids: all_ids[i], rows: all_rows[i]}) for i in range(3)] == [0, 0, 0]
        wait_until(lambda: session.run(program.step) == 1)
        assert session.run(train, {ids: all_ids[3], rows: all_rows[3]}) == 1
        actual = session.run(variables)

    sums = np.zeros((6, 2))
    np.add.at(sums, all_ids[:3], all_rows[:3])
    divisor = {"MEAN": [[3], [2], [1], [1], [1], [2]], "SUM": 1, "MEAN_BY_COUNT": 3}[reduction]
    for values, gradient in zip(actual, [sums / divisor, sums.sum(0) / 3], strict=True):
        np.testing.assert_allclose(values, -gradient / np.sqrt(1 + gradient**2), atol=1e-12)


@pytest.mark.one_case
@pytest.mark.parametrize(("required", "total", "expected"), [(2, 2, 0), (2, 3, 0), (5, 2, 3)])
def test_chief_starts_with_the_fewest_tokens_by_default(gqtf, program, required, total, expected):
    sync = gqtf.SyncReplicasOptimizer(program.sgd, required, total)
    sync.minimize(program.loss, program.step)
    num_tokens = sync._sync_token_queue.size()
    with program.session(sync, num_tokens=-1) as session:
        assert session.run(num_tokens) == expected


def test_late_replica_contributes_to_every_round_by_default(v1, gqtf, program, quick_watchdog, caplog):
    row = v1.placeholder("int32", [])
    sync = gqtf.SyncReplicasOptimizer(program.sgd, 2, sparse_reduction_type="SUM")
    train = sync.minimize(v1.gather(program.table, [row]), program.step)

    def work(index):
        return [session.run(train, {row: index}) for _ in range(20)]

    with ThreadPoolExecutor(1) as threads, program.session(sync, num_tokens=-1) as session:
        punctual = threads.submit(work, 0)
        wait_until(lambda: punctual.done() or "has 1 of 2 gradients" in caplog.text)
        assert session.run(program.step) == 0
        assert work(1) == punctual.result(TIMEOUT) == list(range(1, 21))
        assert session.run(program.table).tolist() == [-20, -20, 0]
    assert "pass their number as total_num_replicas" in caplog.text


def test_fast_replica_cannot_take_the_token_of_a_slow_one(v1, gqtf, program, quick_watchdog, caplog, monkeypatch):
    sync = gqtf.SyncReplicasOptimizer(program.sgd, 2)
    fast = sync.minimize(program.loss, program.step)
    go_on, dequeue = threading.Event(), v1.QueueBase.dequeue

    def dequeue_late(queue):
        with v1.control_dependencies([v1.numpy_function(lambda: go_on.wait(TIMEOUT), [], v1.bool)]):
            return dequeue(queue)

    with monkeypatch.context() as patch:
        patch.setattr(v1.QueueBase, "dequeue", dequeue_late)
        slow = sync.minimize(program.loss, program.step)

    with ThreadPoolExecutor(2) as threads, program.session(sync, num_tokens=-1) as session:
        for step in 1, 3:
            go_on.clear()
            late = threads.submit(session.run, slow)
            assert session.run(fast) == step
            early = threads.submit(session.run, fast)
            caplog.clear()
            wait_until(lambda: early.done() or caplog.text.count("has 1 of 2 gradients") > 2)  # noqa: B023
            go_on.set()
            assert not early.done()
            assert late.result(TIMEOUT) == step
            assert session.run(slow) == early.result(TIMEOUT) == step + 1


def test_single_replica_fills_its_rounds_by_default(gqtf, program):
    sync = gqtf.SyncReplicasOptimizer(program.sgd, 3, 1)
    train = sync.minimize(program.loss, program.step)
    with program.session(sync, num_tokens=-1) as session:
        assert [session.run(train) for _ in range(6)] == [0, 0, 1, 1, 1, 2]


def test_exported_scope_can_be_imported(v1, gqtf, program):
    with v1.Graph().as_default(), v1.device(program.table.device), v1.variable_scope("model"):
        table, step = v1.Variable([0.0]), v1.Variable(0, trainable=False)
        v1.gather(table, 0, name="lookup")
        sync = gqtf.SyncReplicasOptimizer(v1.train.AdamOptimizer(), 1)
        sync.minimize(v1.gather(table, [0]), step)
        exported = v1.train.export_meta_graph(export_scope="model")
    assert sync._local_step.op.name == "model/sync_rep_local_step"
    with v1.Graph().as_default() as graph:
        v1.train.import_meta_graph(exported)
    assert graph.get_operation_by_name("lookup")


def test_local_step_starts_at_the_restored_global_step(v1, gqtf, program):
    class Restore(v1.train.SessionRunHook):
        def after_create_session(self, session, coord):
            session.run(assign)

    assign = program.step.assign(7)
    sync = gqtf.SyncReplicasOptimizer(program.sgd, 1)
    sync.minimize(program.loss, program.step)
    hooks = [Restore(), sync.make_session_run_hook(True)]
    with v1.train.MonitoredTrainingSession(program.master, hooks=hooks, config=program.config) as session:
        assert session.run(sync._local_step) == 7


def test_global_step_may_be_the_tensor_of_a_reference_variable(v1, gqtf, program):
    variable = v1.Variable(7, trainable=False, use_resource=False)
    sync = gqtf.SyncReplicasOptimizer(program.sgd, 1)
    steps = [sync.minimize(program.loss, each) for each in (variable.graph.get_tensor_by_name(variable.name), variable)]
    with program.session(sync) as session:
        assert [session.run(each) for each in (sync._local_step, *steps, variable)] == [7, 8, 9, 9]
        assert session.run(program.table).tolist() == [-2, 0, -4]


def test_callable_learning_rate_is_computed_when_the_round_is_full(v1, gqtf, program):
    rate = v1.Variable(1.0, trainable=False)
    lower = rate.assign(0.25)
    sync = gqtf.SyncReplicasOptimizer(v1.train.GradientDescentOptimizer(lambda: 2 * rate), 1)
    train = sync.minimize(program.loss, program.step)
    with program.session(sync) as session:
        for op in train, lower, train:
            session.run(op)
        assert session.run(program.table).tolist() == [-2.5, 0, -5]


def test_wrapped_optimizers_variables_can_be_read_without_waiting_for_a_round(v1, gqtf, program):
    class Counting(v1.train.GradientDescentOptimizer):
        def apply_gradients(self, grads_and_vars, global_step=None, name=None):
            count = v1.Variable(v1.zeros([2]), trainable=False)
            self.doubled = 2 * count
            self.mean = v1.reduce_sum(grads_and_vars[0][0].values)
            return v1.group(super().apply_gradients(grads_and_vars, global_step), count.assign(self.doubled + 1))

    counting = Counting(1.0)
    sync = gqtf.SyncReplicasOptimizer(counting, 1)
    train = sync.minimize(program.loss, program.step)
    with program.session(sync) as session:
        for expected in 0, 2, 6:
            assert session.run(counting.doubled).tolist() == [expected] * 2
            session.run(train)
        with pytest.raises(v1.errors.InvalidArgumentError, match="mean_that_only_the_chief_can_compute"):
            session.run(counting.mean)
        assert session.run(train) == 4


def test_learning_rate_can_be_fetched_and_is_read_when_the_round_is_full(v1, gqtf, program):
    rate = v1.Variable(1.0, trainable=False)
    lower = rate.assign(0.25)
    adam = v1.train.AdamOptimizer(rate, beta1=0.5)
    sync = gqtf.SyncReplicasOptimizer(adam, 1)
    train = sync.minimize(program.loss, program.step)
    final = v1.train.FinalOpsHook(sync.get_slot(program.table, "m"))
    with program.session(sync, final) as session:
        assert session.run([train, adam._lr_t]) == [1, 1]
        session.run(lower)
        assert session.run(adam._lr_t) == 0.25
        session.run(train)
        np.testing.assert_allclose(session.run(program.table), [-1.25, 0, -1.25], rtol=1e-5)
    assert final.final_ops_values.tolist() == [0.75, 0, 1.5]  # The pending update did not decay the moments.


@pytest.mark.parametrize("version", [1, 2])
def test_wrapped_optimizer_may_use_conditions_and_loops(v1, gqtf, program, request, version):
    if version == 1:
        request.getfixturevalue("control_flow_v1")

    def rate():
        """Return 2 to the power of the global step, but 1 for step 2."""
        step = program.step.read_value()
        _, power = v1.while_loop(lambda i, _: i < step, lambda i, x: (i + 1, 2 * x), [np.int64(0), 1.0])
        return v1.cond(v1.equal(step, 2), lambda: 1.0, lambda: power)

    sync = gqtf.SyncReplicasOptimizer(v1.train.GradientDescentOptimizer(rate), 1)
    train = sync.minimize(program.loss, program.step)
    with program.session(sync) as session:
        assert [session.run(train) for _ in range(4)] == [1, 2, 3, 4]
        assert session.run(program.table).tolist() == [-12, 0, -24]


def test_wrapped_optimizer_may_depend_on_its_gradients(v1, gqtf, program):
    class Gated(v1.train.GradientDescentOptimizer):
        def apply_gradients(self, grads_and_vars, global_step=None, name=None):
            with v1.control_dependencies([gradient for gradient, _ in grads_and_vars]):
                return super().apply_gradients(grads_and_vars, global_step, name)

    sync = gqtf.SyncReplicasOptimizer(Gated(1.0), 1)
    train = sync.minimize(program.loss, program.step)
    with program.session(sync) as session:
        session.run(train)
        assert session.run(program.table).tolist() == [-1, 0, -2]


def test_loss_scaling_skips_an_update_that_is_not_finite(v1, gqtf, program):
    factor = v1.placeholder("float32", [])
    scaling = v1.mixed_precision.MixedPrecisionLossScaleOptimizer(program.sgd, "dynamic")
    sync = gqtf.SyncReplicasOptimizer(scaling, 1)
    train = sync.minimize(factor * program.loss, program.step)
    with program.session(sync) as session:
        assert [session.run(train, {factor: each}) for each in (1, np.inf, 1)] == [1, 1, 2]
        assert session.run(program.table).tolist() == [-2, 0, -4]


def test_two_minimize_calls_contribute_to_the_same_round(gqtf, program):
    sync = gqtf.SyncReplicasOptimizer(program.sgd, 2, 1)
    first, second = (sync.minimize(factor * program.loss, program.step) for factor in (1, 3))
    with program.session(sync, num_tokens=1) as session:
        assert [session.run(first), session.run(second)] == [0, 1]
        assert session.run(program.table).tolist() == [-2, 0, -4]


@pytest.mark.one_case
@pytest.mark.parametrize("has_hook", [True, False])
def test_one_optimizer_supports_several_minimize_calls(v1, gqtf, program, has_hook):
    bias = v1.Variable(0.0)
    sync = gqtf.SyncReplicasOptimizer(program.sgd, 1)
    losses = program.loss, 5 * bias, 3 * program.loss
    steps = [sync.minimize(loss, program.step) for loss in losses]
    with contextlib.ExitStack() as stack:
        if has_hook:
            session = stack.enter_context(program.session(sync))
        else:
            supervisor = v1.train.Supervisor(local_init_op=v1.local_variables_initializer())
            session = stack.enter_context(supervisor.managed_session(program.master, program.config))
            session.run(sync.chief_init_op)
            supervisor.start_queue_runners(session, [sync.get_chief_queue_runner()])
        assert [session.run(steps[index]) for index in (0, 1, 2, 0, 1)] == [1, 2, 3, 4, 5]
        assert session.run(program.table).tolist() == [-5, 0, -10]
        assert session.run(bias) == -10


@pytest.mark.parametrize("is_sparse", [False, True])
def test_gradient_from_a_variable_is_copied_when_it_is_submitted(v1, gqtf, program, is_sparse):
    with v1.device(program.table.device):
        buffer = v1.Variable([0.0, 0.0, 0.0], trainable=False, use_resource=False)
    add_two = v1.assign_add(buffer, [2.0] * 3).op
    gradient = v1.IndexedSlices(buffer.value(), v1.range(3)) if is_sparse else buffer.value()
    sync = gqtf.SyncReplicasOptimizer(program.sgd, 2, 1)
    train = sync.apply_gradients([(gradient, program.table)], program.step)
    with program.session(sync, num_tokens=1) as session:
        for _ in range(2):
            session.run(add_two)
            session.run(train)
        assert session.run(program.table).tolist() == [-3, -3, -3]


def test_step_without_a_chief_logs_the_missing_hook(v1, gqtf, program, quick_watchdog, caplog, monkeypatch):
    monkeypatch.setattr(gqtf.cluster.chief_monitor, "SILENCE_SECONDS", 0)
    sync = gqtf.SyncReplicasOptimizer(program.sgd, 1)
    train = sync.minimize(program.loss, program.step)
    sync.make_session_run_hook(True)  # The program forgets to pass it on.
    with ThreadPoolExecutor(1) as threads, v1.Session(program.master, config=program.config) as session:
        session.run([v1.global_variables_initializer(), v1.local_variables_initializer()])
        waiting = threads.submit(session.run, [program.loss, {"step": v1.group(train)}])
        wait_until(lambda: caplog.text.count("make_session_run_hook(is_chief=True)") > 1)
        assert not waiting.done()


def test_blocked_step_logs_how_many_gradients_the_round_has(v1, gqtf, program, quick_watchdog, caplog):
    sync = gqtf.SyncReplicasOptimizer(program.sgd, 2)
    train = sync.minimize(program.loss, program.step)
    fetching_hook = v1.train.NanTensorHook(program.loss)  # Every Estimator has one.
    with ThreadPoolExecutor(1) as threads, program.session(sync, fetching_hook) as session:
        waiting = threads.submit(session.run, train)
        wait_until(lambda: "has 1 of 2 gradients" in caplog.text)
        assert session.run(train) == waiting.result(TIMEOUT) == 1


def test_blocked_step_is_logged_even_if_its_diagnosis_hangs(gqtf, program, quick_watchdog, caplog, monkeypatch):
    sync = gqtf.SyncReplicasOptimizer(program.sgd, 2)
    train = sync.minimize(program.loss, program.step)
    (replica,) = sync._replicas.values()
    is_released = threading.Event()
    monkeypatch.setattr(replica, "diagnose", lambda *_: ("", not is_released.wait(TIMEOUT)))
    with ThreadPoolExecutor(1) as threads, program.session(sync) as session:
        threads.submit(session.run, train)
        wait_until(lambda: "does not answer" in caplog.text)
        is_released.set()
        session.run(train)


def test_watchdog_reports_only_runs_that_include_a_step(gqtf, program):
    sync = gqtf.SyncReplicasOptimizer(program.sgd, 1)
    train = sync.minimize(program.loss, program.step)
    replicas_of = gqtf.optimizer.watchdog.replicas_of
    assert not replicas_of(train.graph, [program.loss.op, program.table.op, *sync.get_chief_queue_runner().enqueue_ops])
    assert len(replicas_of(train.graph, [train.op])) == 1


def test_local_server_without_devices_trains(v1, gqtf, tf_cluster):
    server = v1.train.Server({"localhost": ["127.0.0.1:0"]})  # This is `create_local_server`, on the loopback address.
    with v1.Graph().as_default():
        program = Program(v1, server.target, tf_cluster.config)
        sync = gqtf.SyncReplicasOptimizer(program.sgd, 1)
        train = sync.minimize(program.loss, program.step)
        for _ in range(2):
            with program.session(sync) as session:
                assert [session.run(train) for _ in range(2)] == [1, 2]
                assert session.run(program.table).tolist() == [-2, 0, -4]


@pytest.mark.long
def test_master_in_another_process_needs_the_graph_target(v1, gqtf, tf_cluster, remote_master):
    def train(**options):
        with v1.Graph().as_default():
            program = Program(v1, remote_master, tf_cluster.config)
            sync = gqtf.SyncReplicasOptimizer(program.sgd, 1, **options)
            step = sync.minimize(program.loss, program.step)
            with program.session(sync) as session:
                session.run(step)
                return session.run(program.table).tolist()

    with pytest.raises(ValueError, match=r"a server of this process, got 'grpc://.*target='graph'"):
        train()
    assert train(target="graph") == [-1, 0, -2]


DETERMINISTIC = """
import tensorflow.compat.v1 as tf
from gradquorum.tensorflow import SyncReplicasOptimizer

for target in None, "graph":
    with tf.Graph().as_default():
        tf.set_random_seed(1)
        table = tf.Variable([0.0, 0.0])
        sync = SyncReplicasOptimizer(tf.train.GradientDescentOptimizer(1.0), 1, target=target)
        train = sync.minimize(tf.gather(table, [1, 1]), tf.train.get_or_create_global_step())
        with tf.train.MonitoredTrainingSession(hooks=[sync.make_session_run_hook(True, 0)]) as session:
            print(session.run(train), session.run(train), session.run(table))
"""


@pytest.mark.long
@pytest.mark.usefixtures("tf")
def test_deterministic_mode_trains():
    done = run_python("-c", DETERMINISTIC, variables={"TF_DETERMINISTIC_OPS": "1", "CUDA_VISIBLE_DEVICES": "-1"})
    assert (done.returncode, done.stdout) == (0, "1 2 [ 0. -4.]\n" * 2), done.stderr
