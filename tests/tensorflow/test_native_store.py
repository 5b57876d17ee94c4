"""The native store of a session's sparse accumulator: it runs no Python, agrees with the one in Python, and is safe."""

import contextlib
import pkgutil
import re

import numpy as np
import pytest

from tests.interpreters import TENSORFLOW, run_python
from tests.manual import block
from tests.support import TIMEOUT, wait_until
from tests.tensorflow.stores import num_held_in, num_waiting_in

pytestmark = pytest.mark.linux


class Fed:
    """An accumulator in a graph of its own, whose operations are fed."""

    def __init__(self, tf, classes, dtype="float32", shape=(9, 1), id_dtype="int64", **options):
        self.v1 = v1 = tf.compat.v1
        with tf.Graph().as_default() as self.graph:
            self.acc = classes.SparseConditionalAccumulator(dtype, shape, **options)
            self.ids, self.values = v1.placeholder(id_dtype), v1.placeholder(dtype)
            self.shape, self.step, self.number = (v1.placeholder(one) for one in (tf.int64, tf.int64, tf.int32))
            self.applies = [
                self.acc.apply_grad(self.ids, self.values, shape, self.step, name)
                for shape, name in [(None, "apply"), (self.shape, "shaped")]
            ]
            self.taken, self.count = self.acc.take_grad(self.number, "take"), self.acc.num_accumulated()
            self.set_step = self.acc.set_global_step(self.step)

    def session(self, target=""):
        config = self.v1.ConfigProto(operation_timeout_in_ms=int(1000 * TIMEOUT))
        return self.v1.Session(target, self.graph, config)

    def apply(self, session, ids, values, shape=None, step=2**40):
        feed = {self.ids: ids, self.values: values, self.step: step}
        session.run(self.applies[shape is not None], feed if shape is None else {**feed, self.shape: shape})

    def take(self, session, number, timeout_in_ms=0):
        return session.run(self.taken, {self.number: number}, self.v1.RunOptions(timeout_in_ms=timeout_in_ms))


@pytest.fixture
def fed(tf, gqtf):
    return Fed(tf, gqtf)


@pytest.fixture
def native(gqtf):
    import gradquorum._native

    return gradquorum._native


# No Python


@pytest.fixture
def callbacks(tf, gqtf, monkeypatch):
    """The tokens of the Python functions that TensorFlow has called."""
    registry, tokens = pkgutil.resolve_name("tensorflow.python.ops.script_ops:FuncRegistry"), []
    call = registry.__call__
    monkeypatch.setattr(
        registry, "__call__", lambda self, token, *rest: tokens.append(token) or call(self, token, *rest)
    )
    return tokens


def test_optimizer_of_the_manual_calls_no_python(callbacks, capsys):
    exec(block("tf-optimizer"), {})
    assert (capsys.readouterr().out, callbacks) == ("[-1. -1. -2.]\n", [])


def test_accumulator_of_the_manual_calls_no_python(tf, callbacks):
    with tf.Graph().as_default(), tf.compat.v1.Session() as session:
        exec(block("tf-accumulator"), names := {})
        session.run(names["apply"])
        assert session.run(names["take"]).values.tolist() == [[2], [1]]
    assert callbacks == []


@pytest.mark.parametrize("shared_name", [None, "shared"])
@pytest.mark.parametrize("shape", [None, (9, 1), (None, None)])
@pytest.mark.parametrize("dtype", ["float32", "float64", "float16"])
def test_only_other_dtypes_call_python(tf, gqtf, callbacks, dtype, shape, shared_name):
    fed = Fed(tf, gqtf, dtype, shape, "int32", shared_name=shared_name)
    with fed.session() as session:
        fed.apply(session, [3, 1, 3], [[1.0], [2.0], [4.0]], [9, 1])
        fed.apply(session, [], [])
        fed.apply(session, [1], [[100.0]], step=-1)
        assert fed.take(session, 2).values.tolist() == [[2], [5]]
    assert bool(callbacks) == (dtype == "float16")


def test_failed_self_check_falls_back_and_says_so(tf, gqtf, callbacks, monkeypatch, caplog):
    from gradquorum.cli import doctor

    native = gqtf.session.native
    assert doctor._check_extra("tensorflow", "gradquorum.tensorflow").endswith("sessions use the native store")
    monkeypatch.setattr("gradquorum._native.define_session_kernel", lambda *_: None)
    monkeypatch.setattr(native, "_SECRET", "no kernel has this token")
    monkeypatch.setattr(native, "_define_kernels", native._define_kernels.__wrapped__)
    fed = Fed(tf, gqtf)
    assert "failed its self-check" in caplog.text
    assert "store in Python, because" in doctor._check_extra("tensorflow", "gradquorum.tensorflow")
    with fed.session() as session:
        fed.apply(session, [1], [[2.0]])
        assert fed.take(session, 1).values.tolist() == [[2]]


CONFIGURES_LATE = """
import os, tensorflow as tf
from gradquorum.tensorflow.session import native

def num_threads():
    return len(os.listdir("/proc/self/task"))

before = num_threads()
assert native.why_unavailable() is None
assert num_threads() <= before + 1  # TensorFlow evaluates constants with one thread.
tf.config.threading.set_intra_op_parallelism_threads(3)
print("set")
"""


@pytest.mark.long
def test_self_check_leaves_the_thread_pools_to_the_program(gqtf):
    assert run_python("-c", CONFIGURES_LATE).stdout == "set\n"


# Random programs

SHAPES = None, (9,), (9, 2), (None, 2), (9, None), (None, None, 2), (9, 0)


def random_gradient(rng, declared, is_plain):
    """Return ids, values and a shape. Unless `is_plain`, they may be unsorted, subnormal, empty or invalid."""
    row = [size if size is not None else 3 for size in (declared or (9, 2))[1:]]
    ids = np.sort(rng.choice(9, rng.integers(1, 6), replace=False))
    if is_plain:
        return ids, rng.normal(size=(len(ids), *row)), None
    ids = rng.integers(9, size=rng.integers(7))
    values = rng.normal(size=(len(ids), *row)) * rng.choice([1, 1e-40, 1e-310, 1e30])
    shape = [None, None, [9, *row], [-1, *row], [9]][rng.integers(5)]
    for _ in range(rng.choice(3, p=[0.6, 0.3, 0.1])):  # Two faults test the order of the checks.
        ids, values, shape = [
            (np.append(ids.ravel()[1:], rng.choice([-1, -7, 9, 2**62])), values, shape),
            (ids[None], values, shape),
            (np.append(ids, 1), values, shape),
            (ids, np.float64(1), shape),
            (ids, values[..., None], shape),
            (ids, np.zeros((ids.size, rng.integers(4))), shape),
            (ids, np.zeros(ids.size), shape),
            (ids, values, [[], 9, [[9, 2]], [4, *row], [9, 5], [-2, *row], [0]][rng.integers(7)]),
            (np.zeros(0, np.int64), np.zeros(0), shape),
            (np.zeros(0, np.int64), np.zeros((0, 0, 2**25)), shape),
        ][rng.integers(10)]
    return ids, values, shape


def outcome(tf, call, *arguments):
    """Return a result's bits, or an error's class and first line without TensorFlow's description of the node."""
    try:
        result = call(*arguments)
    except tf.errors.OpError as error:
        words = re.search(
            r"InvalidArgumentError: (.*)|(Shape mismatch.*|num_required must be positive.*)", error.message
        )
        return type(error), words and (words[1] or words[2])
    return result and [(array.dtype, array.shape, array.tobytes()) for array in result]


def run_program(tf, fed, seed, declared, is_plain):
    """Run a random program in two sessions of one graph. Return all that it has seen."""
    rng, sessions, steps, seen = np.random.default_rng(seed), [fed.session(), fed.session()], [0, 0], []
    for _ in range(60):
        which, action = rng.integers(2), rng.choice(["apply", "take", "step", "close"], p=[0.66, 0.26, 0.05, 0.03])
        session = sessions[which]
        if action == "apply":
            ids, values, shape = random_gradient(rng, declared, is_plain)
            gradient = ids.astype(fed.ids.dtype.name), values, shape
            seen.append(outcome(tf, fed.apply, session, *gradient, steps[which] - rng.choice(2, p=[0.8, 0.2])))
        elif action == "take":
            number = rng.integers(4)
            is_short = number > session.run(fed.count)
            seen.append(outcome(tf, fed.take, session, number, 2 if is_short else 0))
            steps[which] += bool(number and not is_short)
        elif action == "step":
            steps[which] = rng.integers(5)
            session.run(fed.set_step, {fed.step: steps[which]})
        else:
            session.close()
            sessions[which], steps[which] = fed.session(), 0
        seen.append([one.run(fed.count) for one in sessions])
    return seen


def settings_of(seed):
    rng = np.random.default_rng(seed)
    options = {"dtype": rng.choice(["float32", "float64"]).item(), "shared_name": [None, "shared"][rng.integers(2)]}
    return SHAPES[seed % len(SHAPES)], options, rng


@pytest.mark.long
@pytest.mark.filterwarnings("ignore:overflow encountered")
@pytest.mark.timeout(900)
def test_random_programs_agree_with_the_store_in_python(tf, gqtf, monkeypatch, repeats):
    for seed in range(repeats(280)):
        shape, options, rng = settings_of(seed)
        options["reduction_type"] = rng.choice(["SUM", "MEAN", "MEAN_BY_COUNT", "MEAN_BY_WEIGHT"]).item()
        options["id_dtype"] = rng.choice(["int64", "int32", "uint64"]).item()
        ours = Fed(tf, gqtf, shape=shape, **options)
        with monkeypatch.context() as patch:
            patch.setattr(gqtf.session.native, "why_unavailable", lambda: "off")
            oracle = Fed(tf, gqtf, shape=shape, **options)
        assert type(ours.acc._backend) is not type(oracle.acc._backend)
        assert run_program(tf, ours, seed, shape, False) == run_program(tf, oracle, seed, shape, False), seed


@pytest.mark.one_case
@pytest.mark.usefixtures("either_store")
@pytest.mark.timeout(900)
def test_random_programs_agree_with_tensorflow(tf, gqtf, repeats):
    for seed in range(repeats(140)):
        shape, options, rng = settings_of(seed)
        options["reduction_type"] = rng.choice(["SUM", "MEAN"]).item()
        ours, theirs = (Fed(tf, classes, shape=shape, **options) for classes in (gqtf, tf.compat.v1))
        assert run_program(tf, ours, seed, shape, True) == run_program(tf, theirs, seed, shape, True), seed


# Interrupted runs and memory


def test_fed_array_may_change_after_its_apply(fed):
    memory = np.ones(64 + 3, np.float32)
    start = -memory.ctypes.data % 64 // 4  # TensorFlow copies an array that is not aligned.
    with fed.session() as session:
        fed.apply(session, [1, 2, 3], memory[start : start + 3, None])
        memory.fill(0)
        assert fed.take(session, 1).values.tolist() == [[1]] * 3


def test_round_whose_run_ends_before_the_delivery_goes_to_the_next_take(fed):
    with fed.session() as session:
        for value in 1.0, 2.0:
            fed.apply(session, [1], [[value]])
            if value == 1:
                session.run("take/reduce", {fed.number: 1})
        assert [fed.take(session, number).values.item() for number in (5, 1)] == [1, 2]


def test_exhausted_memory_changes_nothing_and_keeps_the_round(tf, fed, native):
    def retried(call):
        for count in range(100):
            native._fail_allocation_after(count)
            try:
                with contextlib.suppress(tf.errors.ResourceExhaustedError):
                    return count, call()
            finally:
                native._fail_allocation_after(-1)

    with fed.session() as session:
        for value in 1.0, 3.0:
            assert retried(lambda value=value: fed.apply(session, [3, 1], [[value], [1.0]]))[0] > 2
        assert (session.run(fed.count), num_held_in(fed.acc._backend._store)) == (2, 2)
        num_failures, taken = retried(lambda: fed.take(session, 2))
    assert num_failures > 2
    assert taken.values.tolist() == [[1], [2]]


LEAVES_GRADIENTS = """
import tensorflow as tf, gradquorum.tensorflow as gqtf
from gradquorum._native import memory_stats
from tests.support import wait_until
from tests.tensorflow.test_native_store import Fed

shared_name, is_served = {shared_name!r}, {is_served}
fed = Fed(tf, gqtf, shared_name=shared_name)
server = tf.distribute.Server.create_local_server() if is_served else None
with fed.session(server.target if server else "") as session:
    fed.apply(session, [1], [[1.0]])
    session.run("take/reduce", {{fed.number: 1}})
    fed.apply(session, [1], [[1.0]])
    assert memory_stats()["live_buffers"] > 0
del session
if server and shared_name:
    tf.compat.v1.Session.reset(server.target)  # Until then, a server keeps what has a name.
wait_until(lambda: memory_stats()["live_buffers"] == 0, "the gradients to be freed")
print("freed")
"""


@pytest.mark.one_case
@pytest.mark.parametrize("is_served", [False, True], ids=["local", "in-process server"])
@pytest.mark.parametrize("shared_name", [None, "shared"])
def test_nothing_stays_after_a_session(gqtf, shared_name, is_served):
    # The count covers the whole process, and the buffers of earlier tests may be freed at any time.
    program = LEAVES_GRADIENTS.format(shared_name=shared_name, is_served=is_served)
    assert run_python("-c", program, preload=TENSORFLOW).stdout == "freed\n"


def test_waiting_takes_hold_no_thread(tf, fed, run_thread):
    config = tf.compat.v1.ConfigProto(use_per_session_threads=True, inter_op_parallelism_threads=1)
    with tf.compat.v1.Session(graph=fed.graph, config=config) as session:
        takes = [run_thread(fed.take, session, 1) for _ in range(8)]
        wait_until(lambda: num_waiting_in(fed.acc._backend._store) == 8)
        for value in range(8):
            wait_until(lambda: not session.run(fed.count))
            fed.apply(session, [1], [[value]])
        assert sorted(take.result().values.item() for take in takes) == list(range(8))


# In-process servers


@pytest.mark.usefixtures("either_store")
@pytest.mark.parametrize("shared_name", [None, "shared"])
def test_two_sessions_of_a_local_server_behave_as_in_tensorflow(tf, gqtf, shared_name):
    def run(classes):
        server, fed = tf.distribute.Server.create_local_server(), Fed(tf, classes, shared_name=shared_name)
        with fed.session(server.target) as first, fed.session(server.target) as second:
            fed.apply(first, [1], [[1.0]])
            fed.apply(second, [1], [[2.0]])
            return [fed.take(session, 1).values.item() for session in (second, first)[: 1 if shared_name else 2]]

    assert run(gqtf) == run(tf.compat.v1) == ([1.5] if shared_name else [2, 1])


# Imported graphs and fed tensors

SERVES = """
import sys, tensorflow.compat.v1 as tf

for path in sys.argv[1:]:
    with tf.Graph().as_default(), tf.Session() as session:
        tf.train.import_meta_graph(path + ".meta").restore(session, path)
        print(session.run("lookup:0"))
        try:
            session.run("apply")
        except tf.errors.OpError as error:
            print(type(error).__name__, "callback" in error.message)
assert "gradquorum" not in sys.modules
"""


def export(tf, gqtf, path, shared_name):
    with tf.Graph().as_default(), tf.compat.v1.Session() as session:
        table = tf.Variable([[7.0]])
        tf.gather(table, 0, name="lookup")
        acc = gqtf.SparseConditionalAccumulator(tf.float32, (1, 1), shared_name)
        acc.apply_grad([0], table, name="apply"), acc.take_grad(1, "take")
        session.run(table.initializer)
        return tf.compat.v1.train.Saver().save(session, str(path))


def test_exported_graph_serves_without_gradquorum(tf, gqtf, tmp_path):
    paths = [export(tf, gqtf, tmp_path / str(name), name) for name in (None, "shared")]
    assert (
        run_python("-c", SERVES, *paths, preload=TENSORFLOW).stdout.split()
        == ["[7.]", "InvalidArgumentError", "True"] * 2
    )


def test_imported_copies_of_a_graph_have_their_own_gradients(tf, gqtf, tmp_path):
    path = export(tf, gqtf, tmp_path / "model", None)
    with tf.Graph().as_default(), tf.compat.v1.Session() as session:
        for scope in "a", "b":
            tf.compat.v1.train.import_meta_graph(f"{path}.meta", import_scope=scope).restore(session, path)
        session.run(["a/apply", "b/apply"])
        assert [session.run(f"{scope}/take:1").item() for scope in "ab"] == [7, 7]


def garbage_for(tensor, rng, seen):
    shape = [(), (1,), (2,), (0,), (1, 1), (2, 3)][rng.integers(6)]
    return rng.choice([0, 1, -1, 2**31 - 1, *seen], shape).astype(tensor.dtype.as_numpy_dtype)


@pytest.mark.one_case
@pytest.mark.filterwarnings("ignore:overflow encountered")
@pytest.mark.parametrize("shared_name", [None, "shared"])
def test_fed_tensors_never_crash_the_process(tf, gqtf, repeats, shared_name):
    fed, rng = Fed(tf, gqtf, shape=None, shared_name=shared_name), np.random.default_rng(0)
    kernels = [op for op in fed.graph.get_operations() if op.type == "PyFunc" and op.inputs]
    options, num_errors = tf.compat.v1.RunOptions(timeout_in_ms=20), 0
    with fed.session() as session:
        for _ in range(repeats(3000)):
            feed = {fed.ids: [1], fed.values: np.ones((1, rng.integers(3))), fed.step: 2**40, fed.shape: [9]}
            number, ticket = session.run([fed.acc._backend._session, "apply/offer:0"], feed)
            op = kernels[rng.integers(len(kernels))]
            for tensor in op.inputs:  # The kernel gets real and almost real numbers, and other shapes.
                is_real = tensor is fed.acc._backend._session and rng.random() < 0.8
                garbage = number if is_real else garbage_for(tensor, rng, [number, *(ticket + np.arange(-2, 4))])
                if tensor.shape.is_compatible_with(np.shape(garbage)):
                    feed[tensor] = garbage
            try:
                session.run(op, {fed.number: 1, **feed}, options)
            except tf.errors.OpError:
                num_errors += 1
    assert num_errors


def test_edited_operations_raise(tf, gqtf, fed):
    def without_settings(node):
        del node.attr["_settings"]

    def with_few_settings(node):
        del node.attr["_settings"].list.i[2:]

    def with_another_dtype(node):
        node.attr["_settings"].list.i[1] = tf.float64.as_datatype_enum

    def with_another_kernel(node):
        node.attr["token"].s = node.attr["token"].s.replace(b"offer", b"open")

    for edit in without_settings, with_few_settings, with_another_dtype, with_another_kernel:
        graph_def = fed.graph.as_graph_def()
        edit(next(node for node in graph_def.node if node.name == "apply/offer"))
        with tf.Graph().as_default(), tf.compat.v1.Session() as session, pytest.raises(tf.errors.OpError):
            tf.import_graph_def(graph_def, name="")
            session.run("apply", {fed.ids.name: [1], fed.values.name: [[1.0]], fed.step.name: 0})
