"""The accumulators on a parameter server. `test_programs.py` checks that they are bitwise identical to TensorFlow's."""

import functools
import sys
from concurrent.futures import ThreadPoolExecutor
from types import SimpleNamespace

import numpy as np
import pytest

import gradquorum as gq
from tests.support import TIMEOUT


@pytest.fixture
def attach(v1, gqtf, tf_cluster):
    """Return a function that builds a worker's graph and session with the shared sparse accumulator."""

    def build(index, dtype="float32", shape=(5, 2), reduction="MEAN"):
        with tf_cluster.graph(index):
            ids, values, step = v1.placeholder("int64"), v1.placeholder(dtype), v1.placeholder("int64")
            number = v1.placeholder("int32")
            with v1.device("/job:ps/task:1"):
                acc = gqtf.SparseConditionalAccumulator(dtype, shape, "shared", reduction_type=reduction)
                apply = acc.apply_grad(ids, values, local_step=step)
            take, count, set_step = acc.take_grad(number), acc.num_accumulated(), acc.set_global_step(step)
            session = tf_cluster.session(index)
        return SimpleNamespace(
            session=session,
            apply=lambda i, v, s=0: session.run(apply, {ids: i, values: v, step: s}),
            take=lambda n, **options: session.run(take, {number: n}, v1.RunOptions(**options)),
            count=lambda: session.run(count),
            set_step=lambda s: session.run(set_step, {step: s}),
        )

    return build


@pytest.mark.parametrize(
    ("dtype", "reduction", "row"),
    [
        ("float32", "MEAN", (3,)),
        ("float64", "SUM", ()),
        ("float16", "MEAN_BY_COUNT", (2, 2)),
        ("bfloat16", "MEAN", (3,)),
        ("float32", "MEAN_BY_COUNT", (0,)),
        ("float32", "SUM", (64,)),
    ],
)
def test_unsorted_repeated_ids_give_results_bitwise_identical_to_the_engine(attach, dtype, reduction, row):
    worker = attach(0, dtype, None, reduction)
    engine = gq.SparseConditionalAccumulator(dtype, reduction_type=reduction)
    rng = np.random.default_rng(0)
    for size in (300, 0, 7, 20_000):
        ids = rng.choice([*range(500), 2**63 - 1, 2**63 - 2], size)
        values = rng.normal(size=(size, *row)).astype(engine.dtype)
        worker.apply(ids, values)
        engine.apply_grad(ids, values)
    for actual, expected in zip(worker.take(4), engine.take_grad(4), strict=True):
        assert (actual.dtype, actual.shape) == (expected.dtype, expected.shape)
        np.testing.assert_array_equal(actual, expected)


def test_workers_share_the_gradients_and_global_step_of_an_accumulator(v1, attach):
    first, second = attach(0), attach(1)
    first.apply([2, 0, 2], np.ones((3, 2)))
    # This run also prepares the take. TensorFlow's master can miss a timeout that ends while it prepares a run.
    with pytest.raises(v1.errors.InvalidArgumentError, match="must be positive"):
        first.take(0)
    with pytest.raises(v1.errors.DeadlineExceededError):
        first.take(3, timeout_in_ms=1000)
    with ThreadPoolExecutor(1) as threads:
        taken = threads.submit(first.take, 2)
        second.apply([0, 1], np.full((2, 2), 3))
        assert taken.result(TIMEOUT).values[:, 0].tolist() == [2, 3, 2]
    second.apply([], [])
    assert first.count() == 0
    first.set_step(0)
    second.apply([], [])
    assert first.count() == 1


def test_closing_a_session_cancels_its_take_and_keeps_the_gradients(v1, gqtf, tf_cluster, attach):
    other = attach(1)
    other.apply([1], [[1, 2]])
    with tf_cluster.graph(0), v1.device("/job:ps/task:1"):
        take = gqtf.SparseConditionalAccumulator("float32", (5, 2), "shared").take_grad(2)
        begun = v1.FIFOQueue(1, v1.bool)
        tell, hear = begun.enqueue(True), begun.dequeue()
        session = tf_cluster.session(0)
    with ThreadPoolExecutor(1) as threads:
        taken = threads.submit(session.run, [take, tell])
        session.run(hear)
        session.close()
        assert isinstance(taken.exception(TIMEOUT), v1.errors.CancelledError)
    assert other.take(1).values.tolist() == [[1, 2]]


def test_invalid_input_raises_at_run_time_and_changes_nothing(v1, attach):
    worker = attach(0, reduction="MEAN_BY_COUNT")
    worker.apply([1], [[1, 2]])
    for words, call in {
        "index of slice 1 is negative: -1": lambda: worker.apply([3, -1], np.ones((2, 2))),
        "index of slice 0 exceeded limits of shape; index is 5": lambda: worker.apply([5, 0], np.ones((2, 2))),
        "expected values dim 1 to be 2, got 3": lambda: worker.apply([0], np.ones((1, 3))),
        "expected values dim 1 to be 2, got 4": lambda: worker.apply([0], np.ones((1, 4)), -1),
        "Expected 2 non-empty input values, got 1": lambda: worker.apply([0, 0], np.ones((1, 2))),
        "local_step must be scalar": lambda: worker.apply([0], np.ones((1, 2)), [0, 0]),
        "num_required must be scalar": lambda: worker.take([1, 1]),
        "new_global_step must be scalar": lambda: worker.set_step([]),
        "spec it was made with.*float32.*got.*float64": lambda: attach(1, "float64").apply([0], np.ones((1, 2))),
    }.items():
        with pytest.raises(v1.errors.InvalidArgumentError, match=words):
            call()
    assert worker.count() == 1
    assert worker.take(1).values.tolist() == [[1, 2]]


def test_gradient_is_coalesced_on_its_worker(attach):
    operations = attach(2).session.graph.get_operations()
    assert [op.device for op in operations if op.type == "Unique"] == ["/job:worker/task:2/device:CPU:0"]


def test_dense_half_precision_is_summed_in_float32(v1, gqtf, tf_cluster):
    with tf_cluster.graph(0), v1.device("/job:ps/task:0"), tf_cluster.session(0):
        acc = gqtf.ConditionalAccumulator("float16", [1], "dense", reduction_type="MEAN_BY_COUNT")
        for _ in range(2):
            acc.apply_grad([60_000.0]).run()
        np.testing.assert_array_equal(acc.take_grad(2).eval(), np.float16([60_000]), strict=True)


def test_our_accumulators_work_in_tensorflows_sync_replicas_optimizer(v1, gqtf, tf_cluster, monkeypatch):
    for name in ("SparseConditionalAccumulator", "ConditionalAccumulator"):
        monkeypatch.setattr(sys.modules[getattr(v1, name).__module__], name, getattr(gqtf, name))
    with tf_cluster.graph(0), tf_cluster.session(0) as session:
        table, bias, ids = v1.Variable([0.0] * 3), v1.Variable(0.0), v1.placeholder("int64", [None])
        sync = v1.train.SyncReplicasOptimizer(v1.train.GradientDescentOptimizer(1.0), 2)
        train = sync.minimize(v1.gather(table, ids) + bias, v1.train.get_or_create_global_step())
        for op in (v1.global_variables_initializer(), sync.chief_init_op, sync.get_init_tokens_op()):
            session.run(op)
        for batch in ([2, 0, 2], [0, 1]):
            session.run(train, {ids: batch})
        session.run(sync.get_chief_queue_runner().enqueue_ops)
        assert np.hstack(session.run([table, bias])).tolist() == [-1, -1, -2, -2.5]


def test_graph_target_is_exported_and_runs_in_a_remote_session(v1, gqtf, tf_cluster):
    with v1.Graph().as_default():
        acc = gqtf.SparseConditionalAccumulator("float32", target="graph")
        acc.apply_grad([3, 1, 3], [1.0, 2.0, 4.0], name="apply")
        acc.take_grad(1, name="take")
        exported = v1.train.export_meta_graph()
    assert not [node.op for node in exported.graph_def.node if "PyFunc" in node.op]
    with v1.Graph().as_default(), tf_cluster.session(0) as session:
        v1.train.import_meta_graph(exported)
        session.run("apply")
        assert session.run("take:1").tolist() == [2, 5]


@pytest.mark.parametrize("name", ["SparseConditionalAccumulator", "ConditionalAccumulator"])
def test_unsupported_dtype_reduction_or_eager_mode_is_rejected_at_build_time(v1, gqtf, name):
    kind = getattr(gqtf, name)
    server = v1.train.Server({"here": ["127.0.0.1:0"], "elsewhere": ["127.0.0.1:1"]}, "here", 0, start=False)
    with v1.Graph().as_default(), v1.device("/job:elsewhere"):
        with pytest.raises(TypeError, match=r"cluster.*got complex64"):
            kind("complex64")
        with pytest.raises(ValueError, match="got 'MEDIAN'"):
            kind("float32", reduction_type="MEDIAN")
    with pytest.raises(v1.errors.InvalidArgumentError, match="got eager mode"):
        kind("float32", target="graph")
    del server


@pytest.mark.parametrize("is_server_first", [True, False])
@pytest.mark.parametrize(
    ("dtype", "reduction", "expected"),
    [("complex64", "MEAN", [3, 2]), ("int32", "SUM", [3, 4]), ("float32", "MEAN_BY_WEIGHT", [1.5, 2])],
)
def test_in_process_server_supports_every_dtype_and_reduction(
    v1, gqtf, caplog, dtype, reduction, expected, is_server_first
):
    job = f"{dtype}_{is_server_first}".lower()
    start = functools.cache(lambda: v1.train.Server({job: ["127.0.0.1:0"]}))
    if is_server_first:
        start()
    with v1.Graph().as_default(), v1.device(f"/job:{job}"):
        acc = gqtf.SparseConditionalAccumulator(dtype, reduction_type=reduction)
        with v1.Session(start().target) as session:
            for ids, values in ([1, 0, 0], [1, 1, 2]), ([1], [3]):
                session.run(acc.apply_grad(ids, np.array(values, dtype)))
            assert session.run(acc.take_grad(2)).values.tolist() == expected
    assert ("must run in this process" in caplog.text) == (dtype != "float32" and not is_server_first)
