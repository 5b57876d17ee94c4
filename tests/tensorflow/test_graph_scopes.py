"""A sparse accumulator in a TensorFlow 1 graph keeps all of its state in its own container and name scope."""

import numpy as np
import pytest

from tests.support import TIMEOUT, wait_until
from tests.tensorflow.stores import num_held_in

pytestmark = pytest.mark.usefixtures("either_store")


@pytest.fixture
def open_session(tf):
    """Return a function that opens a session on one in-process server."""
    server = tf.distribute.Server({"localhost": ["127.0.0.1:0"]})
    config = tf.compat.v1.ConfigProto(operation_timeout_in_ms=int(1000 * TIMEOUT))
    return lambda graph: tf.compat.v1.Session(server.target, graph, config)


@pytest.mark.parametrize("cleared", ["a", "b"])
def test_reset_of_one_container_clears_only_its_accumulator(tf, gqtf, open_session, cleared):
    kept = "b" if cleared == "a" else "a"
    accs = {}
    with tf.Graph().as_default() as graph:
        for container in "ab":
            with graph.container(container):
                accs[container] = gqtf.SparseConditionalAccumulator(tf.float32, [5, 1], shared_name="reset")
        applies = {name: acc.apply_grad([1], [[2.0]]) for name, acc in accs.items()}
        takes = {name: acc.take_grad(1).values for name, acc in accs.items()}
        count = accs[cleared].num_accumulated()
    with open_session(graph) as session:
        session.run(applies)
    tf.compat.v1.Session.reset(session.sess_str, [cleared])
    with open_session(graph) as session:
        wait_until(lambda: session.run(count) == 0 == num_held_in(accs[cleared]._backend._store))
        assert session.run(takes[kept]).tolist() == [[2]]
        session.run(applies[cleared])
        assert session.run(takes[cleared]).tolist() == [[2]]


def test_graphs_share_a_named_accumulator_on_a_server(tf, gqtf, open_session):
    with tf.Graph().as_default() as worker:
        apply = gqtf.SparseConditionalAccumulator(tf.float32, [5, 1], "two graphs").apply_grad([1], [[2.0]])
    with tf.Graph().as_default() as chief:
        take = gqtf.SparseConditionalAccumulator(tf.float32, [5, 1], "two graphs").take_grad(1)
    with open_session(worker) as one, open_session(chief) as other:
        one.run(apply)
        assert other.run(take).values.tolist() == [[2]]


@pytest.mark.parametrize("shared_name", [None, "exported"])
@pytest.mark.parametrize("scope", ["first", "second", "second/inner"])
def test_exported_scope_can_be_imported_and_run(tf, gqtf, shared_name, scope):
    v1 = tf.compat.v1
    with tf.Graph().as_default():
        for name in "first", "second", "second/inner":
            with v1.name_scope(f"{name}/"):
                acc = gqtf.SparseConditionalAccumulator(tf.float32, [5, 1], shared_name and f"{shared_name} {name}")
                acc.set_global_step(3, "set")
                acc.apply_grad([1], [[2.0]], local_step=3, name="apply")
                acc.take_grad(1, "take")
        exported = v1.train.export_meta_graph(export_scope=scope)
    with tf.Graph().as_default(), v1.Session() as session:
        v1.train.import_meta_graph(exported, import_scope="copy")
        session.run("copy/set")
        session.run("copy/apply")
        np.testing.assert_array_equal(session.run("copy/take:1"), [[2]])
