"""XLA and TensorFlow's debugger copy the tensors through which a take learns that its result has arrived."""

import pytest

import gradquorum as gq

ROUNDS = [1, 2, 3, 4, 5, 6]
REJECTED = "cannot run under the TensorFlow debugger"


@pytest.fixture(params=["native store", "python store", pytest.param("server", marks=pytest.mark.linux)])
def options(request):
    """Return the options that give a graph's sparse accumulator each of the backends that track their takes."""
    if request.param == "server":
        with gq.Server() as server:
            yield {"target": server.address, "shared_name": "served"}
        return
    if request.param == "python store":
        request.getfixturevalue("python_store")
    yield {}


def build_round(tf, gqtf, options):
    """Return a placeholder for a gradient, its apply, and a take."""
    acc, value = gqtf.SparseConditionalAccumulator(tf.float32, (1,), **options), tf.compat.v1.placeholder(tf.float32)
    return value, acc.apply_grad([0], [value], local_step=None), acc.take_grad(1).values[0]


def watching(tf, graph, folder, **filters):
    """Return the run options with which `tfdbg` watches a graph's tensors."""
    debug_utils, options = pytest.importorskip("tensorflow.python.debug.lib.debug_utils"), tf.compat.v1.RunOptions()
    debug_utils.watch_graph(options, graph, debug_urls=f"file://{folder}", **filters)
    return options


def test_function_takes_each_round_once_under_a_jit_scope(tf, kind):
    acc = kind.make()

    @tf.function(autograph=False)
    def take():
        with tf.xla.experimental.jit_scope():
            return kind.take(acc, 1)

    for value in ROUNDS:
        kind.apply(acc, value)
        assert take() == value


def test_session_takes_each_round_once_under_a_jit_scope(tf, gqtf, in_graph, options):
    with in_graph.build(), tf.xla.experimental.jit_scope():
        placeholder, apply, take = build_round(tf, gqtf, options)
    with in_graph.session() as session:
        for value in ROUNDS:
            session.run(apply, {placeholder: value})
            assert session.run(take) == value


def test_take_under_the_debugger_is_rejected_and_the_advice_works(tf, gqtf, in_graph, options, tmp_path):
    with in_graph.build():
        placeholder, apply, take = build_round(tf, gqtf, options)
    only_floats = watching(tf, in_graph.graph, tmp_path, tensor_dtype_regex_allowlist="float32")
    with in_graph.session() as session:
        for value, advised in enumerate([None, only_floats, None]):
            session.run(apply, {placeholder: value}, options=advised)
            with pytest.raises(tf.errors.InvalidArgumentError, match=REJECTED):
                session.run(take, options=watching(tf, in_graph.graph, tmp_path))
            assert session.run(take, options=advised) == value


@pytest.mark.usefixtures("python_store")
def test_apply_to_the_python_store_under_the_debugger_is_rejected(tf, gqtf, in_graph, tmp_path):
    with in_graph.build():
        placeholder, apply, take = build_round(tf, gqtf, {})
    with in_graph.session() as session:
        with pytest.raises(tf.errors.InvalidArgumentError, match=REJECTED):
            session.run(apply, {placeholder: 100}, options=watching(tf, in_graph.graph, tmp_path))
        session.run(apply, {placeholder: 1})
        assert session.run(take) == 1
