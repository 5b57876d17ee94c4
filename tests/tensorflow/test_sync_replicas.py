"""`SyncReplicasOptimizer` in a single session, as TensorFlow 1 programs use it."""

import inspect
import threading
from concurrent.futures import ThreadPoolExecutor
from types import SimpleNamespace

import numpy as np
import pytest

from tests.manual import block
from tests.support import TIMEOUT, wait_until

pytestmark = pytest.mark.usefixtures("either_store")


@pytest.fixture
def v1(tf):
    """TensorFlow 1, with a new default graph."""
    with tf.Graph().as_default():
        yield tf.compat.v1


@pytest.fixture
def model(v1, gqtf):
    """Return a builder of models with a table, a bias and an unused variable.

    A row's gradient is the number of lookups of that row. The bias's gradient is the total number of lookups.
    """

    def build(*numbers, resource=True, kind=gqtf.SyncReplicasOptimizer, opt=None, **options):
        with v1.variable_scope("", reuse=v1.AUTO_REUSE, use_resource=resource, initializer=v1.zeros_initializer()):
            table, bias, unused = (v1.get_variable(*each) for each in [("table", [3]), ("bias", []), ("unused", [])])
            step = v1.train.get_or_create_global_step()
        ids = v1.placeholder(v1.int32, [None])
        loss = v1.reduce_sum(v1.gather(table, ids) + bias)
        sync = kind(opt or v1.train.GradientDescentOptimizer(1.0), *numbers, **options)
        train = sync.minimize(loss, step)
        return SimpleNamespace(table=table, bias=bias, unused=unused, step=step, ids=ids, sync=sync, train=train)

    return build


def monitored(v1, *hooks, **options):
    config = v1.ConfigProto(inter_op_parallelism_threads=8, use_per_session_threads=True)
    config.operation_timeout_in_ms = 20_000  # The timeout turns a hang into an error.
    return v1.train.MonitoredTrainingSession(hooks=hooks, config=config, **options)


def in_threads(work, arguments):
    with ThreadPoolExecutor(len(arguments)) as pool:
        return list(pool.map(work, arguments))


def test_signatures_match_tensorflows(tf, gqtf):
    added = "sparse_reduction_type", "chief_timeout", "target"
    ours, theirs = gqtf.SyncReplicasOptimizer, tf.compat.v1.train.SyncReplicasOptimizer
    names = {name for name in dir(theirs) if not name.startswith("_")}
    assert {name for name in dir(ours) if not name.startswith("_")} == names
    for name in filter(lambda name: callable(getattr(theirs, name)), [*names, "__init__"]):
        mine, other = (inspect.signature(getattr(each, name)).parameters.values() for each in (ours, theirs))
        mine = [p for p in mine if p.name not in added or p.kind != p.KEYWORD_ONLY]
        assert [(p.name, p.kind, p.default) for p in mine] == [(p.name, p.kind, p.default) for p in other]


@pytest.mark.parametrize("resource", [True, False])
def test_update_is_the_mean_for_repeated_and_unsorted_ids(v1, model, resource):
    m = model(2, resource=resource)
    with monitored(v1, m.sync.make_session_run_hook(True)) as session:
        assert in_threads(lambda ids: session.run(m.train, {m.ids: ids}), [[2, 0, 2], [0, 1]]) == [1, 1]
        np.testing.assert_array_equal(session.run(m.table), [-1, -1, -2])
        assert session.run([m.bias, m.unused, m.step]) == [-2.5, 0, 1]


def test_example_in_the_manual_prints_the_documented_output(tf, capsys):
    code = block("tf-optimizer")
    exec(code, {})
    assert f"# {capsys.readouterr().out}" in code


def test_tensorflows_optimizer_is_wrong_for_repeated_and_unsorted_ids(v1, model):
    m = model(2, kind=v1.train.SyncReplicasOptimizer)
    first_tokens = m.sync.get_init_tokens_op()
    with v1.Session() as session:
        for op in (v1.global_variables_initializer(), m.sync.chief_init_op, first_tokens):
            session.run(op)
        for ids in ([2, 0, 2], [0, 1]):
            session.run(m.train, {m.ids: ids})
        session.run(m.sync.get_chief_queue_runner().enqueue_ops)
        np.testing.assert_array_equal(session.run(m.table), [-2, -1, -2])


def test_late_backup_gradient_is_dropped_and_later_ones_count(v1, model):
    first, second, backup = replicas = [model(2, 3) for _ in range(3)]
    hooks = [m.sync.make_session_run_hook(m is first, num_tokens=2) for m in replicas]
    with monitored(v1, *reversed(hooks)) as session:
        session.run(first.train, {first.ids: [0]})
        session.run(second.train, {second.ids: [1]})
        assert session.run(backup.train, {backup.ids: [2] * 100}) == 1
        np.testing.assert_array_equal(session.run(first.table), [-1, -1, 0])
        for _ in range(2):
            session.run(backup.train, {backup.ids: [2]})
        wait_until(lambda: session.run(first.step) >= 2)
        np.testing.assert_array_equal(session.run(first.table), [-1, -1, -1])


@pytest.mark.one_case
@pytest.mark.parametrize(("required", "reduction"), [(3, "SUM"), (1, "SUM"), (2, "MEAN")])
def test_chiefs_settings_count_if_another_optimizer_disagrees(v1, model, required, reduction):
    seen = v1.Variable(0, trainable=False)
    with v1.control_dependencies([seen.assign_add(1)]):
        other = model(required, sparse_reduction_type=reduction)
    chief = model(2, sparse_reduction_type="SUM")
    with monitored(v1, other.sync.make_session_run_hook(False), chief.sync.make_session_run_hook(True, 0)) as session:
        for step in 1, 2:
            assert in_threads(lambda m: session.run(m.train, {m.ids: [0]}), [chief, other]) == [step, step]
        assert np.hstack(session.run([chief.table, chief.bias, seen])).tolist() == [-4, 0, 0, -2, 2]


def test_two_chiefs_with_different_settings_have_separate_rounds(v1, model):
    one, two, three = (model(required) for required in (1, 2, 3))
    hooks = [m.sync.make_session_run_hook(True, 0) for m in (one, two)]
    with pytest.raises(ValueError, match="several chiefs"):
        three.sync.make_session_run_hook(False).begin()
    with monitored(v1, *hooks) as session:
        assert session.run(one.train, {one.ids: [0]}) == 1
        assert in_threads(lambda ids: session.run(two.train, {two.ids: ids}), [[0], [1]]) == [2, 2]


def test_gradient_of_a_slow_thread_on_a_shared_train_op_is_stale(v1, gqtf):
    started, go_on = threading.Event(), threading.Event()

    def compute(value):
        if value == 100:
            started.set()
            go_on.wait(TIMEOUT)
        return value

    weight, fed = v1.Variable(0.0), v1.placeholder(v1.float32, [])
    sync = gqtf.SyncReplicasOptimizer(v1.train.GradientDescentOptimizer(1.0), 1, 2)
    step = v1.train.get_or_create_global_step()
    train = sync.apply_gradients([(v1.numpy_function(compute, [fed], v1.float32), weight)], step)
    with monitored(v1, sync.make_session_run_hook(True, 0)) as session, ThreadPoolExecutor(1) as pool:
        slow = pool.submit(session.run, train, {fed: 100})
        assert started.wait(TIMEOUT)
        session.run(train, {fed: 1})
        go_on.set()
        slow.result()
        assert session.run(train, {fed: 2}) == 2
        assert session.run(weight) == -3


@pytest.mark.one_case
@pytest.mark.parametrize("resource", [True, False])
@pytest.mark.parametrize(("required", "total"), [(3, 3), (2, 4), (4, 2)])
def test_threads_train_until_a_hook_stops_them_and_the_session_ends_cleanly(v1, model, required, total, resource):
    before = set(threading.enumerate())
    m = model(required, total, resource=resource)
    final = v1.train.FinalOpsHook([m.table, m.bias, m.step])

    def work(index):
        try:
            while not session.should_stop():
                session.run(m.train, {m.ids: [0] * (index + 1)})
        except RuntimeError as error:  # Another thread stopped the session between `should_stop` and `run`.
            if "after should_stop" not in str(error):
                raise

    with monitored(v1, m.sync.make_session_run_hook(True), v1.train.StopAtStepHook(last_step=30), final) as session:
        in_threads(work, range(total))
    table, bias, step = final.final_ops_values
    assert step >= 30
    assert step <= -bias <= total * step
    assert table[0] == pytest.approx(bias)  # Both variables got the gradients of the same runs.
    left = {thread.name for thread in set(threading.enumerate()) - before}
    assert left <= {"gradquorum-run finalizers", "gradquorum-watchdog"}  # A process has one of each.


def test_stop_releases_a_replica_whose_round_will_not_fill(v1, model):
    m = model(2)
    arrived = threading.Event()

    class Stop(v1.train.SessionRunHook):
        def before_run(self, _):
            arrived.set()

        def after_run(self, context, _):
            context.request_stop()

    with monitored(v1, m.sync.make_session_run_hook(True, 0), Stop()) as session, ThreadPoolExecutor(1) as pool:
        waiting = pool.submit(session.run, m.train, {m.ids: [0]})
        assert arrived.wait(TIMEOUT)
        session.run(m.step)
        assert waiting.result() == 0


@pytest.mark.parametrize("resource", [True, False])
def test_averages_are_up_to_date_when_a_step_returns(v1, model, resource, request):
    if not resource:  # TensorFlow 2's control flow cannot initialize the average of a reference variable.
        v1.disable_control_flow_v2()
        request.addfinalizer(v1.enable_control_flow_v2)
    averages = v1.train.ExponentialMovingAverage(0.5)
    m = model(1, resource=resource, variable_averages=averages)
    with monitored(v1, m.sync.make_session_run_hook(True, 0)) as session:
        for expected in (-0.5, -1.25, -2.125):
            session.run(m.train, {m.ids: [1]})
            np.testing.assert_array_equal(session.run(averages.average(m.table)), [0, expected, 0])


def test_checkpoint_has_tensorflows_names_and_training_resumes_from_it(tf, v1, model, tmp_path):
    def build(**options):
        averages = v1.train.ExponentialMovingAverage(0.5)
        return model(1, opt=v1.train.AdamOptimizer(), variable_averages=averages, **options)

    build(kind=v1.train.SyncReplicasOptimizer)
    names = [variable.name for variable in v1.global_variables()]
    for expected in ([1, 2], [3, 4]):
        with tf.Graph().as_default():
            m = build()
            assert [variable.name for variable in v1.global_variables()] == names
            assert m.sync.get_slot_names() == ["m", "v"]
            assert m.sync.get_slot(m.table, "m").name in [variable.name for variable in m.sync.variables()]
            with monitored(v1, m.sync.make_session_run_hook(True, 0), checkpoint_dir=str(tmp_path)) as session:
                assert [session.run(m.train, {m.ids: [0]}) for _ in range(2)] == expected


def test_program_without_the_hook_trains_and_joins_its_threads(v1, model):
    m = model(2, 1)
    first_tokens = m.sync.get_init_tokens_op(1)
    coordinator = v1.train.Coordinator()
    with v1.Session() as session:
        for op in (v1.global_variables_initializer(), m.sync.chief_init_op, first_tokens):
            session.run(op)
        threads = m.sync.get_chief_queue_runner().create_threads(session, coordinator, start=True)
        assert [session.run(m.train, {m.ids: ids}) for ids in ([2, 0, 2], [0, 1], [])] == [0, 1, 1]
        coordinator.request_stop()
        coordinator.join(threads, stop_grace_period_secs=10)
        np.testing.assert_array_equal(session.run(m.table), [-1, -1, -2])


def test_control_dependencies_run_in_the_replica_and_not_in_the_chief(v1, model):
    fed, seen = v1.placeholder(v1.float32, []), v1.Variable(0.0, trainable=False)
    with v1.control_dependencies([seen.assign_add(fed)]):  # Batch normalization does this.
        m = model(1)
    with monitored(v1, m.sync.make_session_run_hook(True, 0)) as session:
        assert session.run(m.train, {m.ids: [0], fed: 5}) == 1
        assert session.run(seen) == 5


def test_failed_step_contributes_no_gradient(v1, model):
    m = model(1)
    with monitored(v1, m.sync.make_session_run_hook(True, 0)) as session:
        with pytest.raises(v1.errors.InvalidArgumentError):
            session.run(m.train, {m.ids: [7, 7]})
        session.run(m.train, {m.ids: [1]})
        assert session.run([m.bias, m.step]) == [-1, 1]


def test_update_error_is_raised_in_the_replica(v1, model):
    m = model(1, opt=v1.train.GradientDescentOptimizer(v1.placeholder(v1.float32, [], "rate")))
    with (
        pytest.raises(v1.errors.InvalidArgumentError, match="rate"),
        monitored(v1, m.sync.make_session_run_hook(True, 0)) as session,
    ):
        session.run(m.train, {m.ids: [0]})


def test_replica_with_a_session_of_its_own_is_rejected(v1, model):
    m = model(2)
    with pytest.raises(ValueError, match="share one local session"):
        monitored(v1, m.sync.make_session_run_hook(False), is_chief=False, max_wait_secs=1)
    with monitored(v1, m.sync.make_session_run_hook(True)), pytest.raises(ValueError, match="share one local session"):
        monitored(v1, m.sync.make_session_run_hook(False), is_chief=False, max_wait_secs=1)


def test_invalid_arguments_are_rejected_and_leave_the_graph_unchanged(v1, gqtf, model):
    m = model(3, 1)
    sgd, one = v1.train.GradientDescentOptimizer(1.0), v1.constant(1.0)
    sync = gqtf.SyncReplicasOptimizer(sgd, 2)
    version = v1.get_default_graph().version
    for words, call in {
        "replicas_to_aggregate: expected at least 1": lambda: gqtf.SyncReplicasOptimizer(sgd, 0),
        "total_num_replicas": lambda: gqtf.SyncReplicasOptimizer(sgd, 2, 2.5),
        "chief_timeout: expected": lambda: gqtf.SyncReplicasOptimizer(sgd, 2, chief_timeout=-1),
        "target: expected": lambda: gqtf.SyncReplicasOptimizer(sgd, 2, target="local"),
        "opt: expected": lambda: gqtf.SyncReplicasOptimizer("sgd", 2),
        "at least one variable": lambda: sync.apply_gradients([(None, m.bias)], m.step),
        "global_step: expected": lambda: sync.apply_gradients([(one, m.bias)]),
        "expected a variable, got <tf.Tensor": lambda: sync.apply_gradients([(one, m.bias)], one),
        "got float": lambda: sync.apply_gradients([(1.0, m.bias)], m.step),
        "add them up": lambda: sync.apply_gradients([(one, m.bias)] * 2, m.step),
        "get_chief_queue_runner: call minimize": sync.get_chief_queue_runner,
        "the hook: call minimize": sync.make_session_run_hook(True).begin,
        "num_tokens: expected at least 2": lambda: m.sync.get_init_tokens_op(1),
    }.items():
        with pytest.raises(ValueError, match=words):
            call()
    assert v1.get_default_graph().version == version


@pytest.mark.parametrize("reduction", ["sum", "MEAN_BY_WEIGHT", None, np.array(["SUM"])])
def test_constructor_rejects_an_unknown_sparse_reduction_type(v1, gqtf, reduction):
    with pytest.raises(ValueError, match="sparse_reduction_type: expected one of MEAN, SUM, MEAN_BY_COUNT, got"):
        gqtf.SyncReplicasOptimizer(v1.train.GradientDescentOptimizer(1.0), 2, sparse_reduction_type=reduction)


def test_eager_mode_is_rejected(tf, gqtf):
    sync = gqtf.SyncReplicasOptimizer(tf.compat.v1.train.GradientDescentOptimizer(1.0), 1)
    with pytest.raises(ValueError, match="got eager mode"):
        sync.apply_gradients([(tf.constant(1.0), tf.Variable(0.0))], tf.Variable(0))
