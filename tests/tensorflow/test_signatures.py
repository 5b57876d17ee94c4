"""Our classes have TensorFlow's signatures and properties, and an unsupported TensorFlow version is rejected."""

import inspect
import subprocess
import sys

import pytest

CLASSES = ["SparseConditionalAccumulator", "ConditionalAccumulator", "ConditionalAccumulatorBase"]


def parameters_of(function):
    """Return the name, kind and default of each parameter, without its annotation."""
    return [(p.name, p.kind, p.default) for p in inspect.signature(function).parameters.values()]


@pytest.mark.parametrize("name", CLASSES)
def test_constructor_matches_tensorflows_except_for_our_keywords(tf, gqtf, name):
    ours, theirs = parameters_of(getattr(gqtf, name).__init__), parameters_of(getattr(tf.compat.v1, name).__init__)
    if name != "ConditionalAccumulatorBase":
        assert ours.pop() == ("trackable", inspect.Parameter.KEYWORD_ONLY, True)
        assert ours.pop() == ("target", inspect.Parameter.KEYWORD_ONLY, None)
    assert ours == theirs


@pytest.mark.parametrize("name", CLASSES)
def test_methods_and_properties_match_tensorflows(tf, gqtf, name):
    ours, theirs = getattr(gqtf, name), getattr(tf.compat.v1, name)
    public = {attribute for attribute in dir(theirs) if not attribute.startswith("_")}
    assert {attribute for attribute in dir(ours) if not attribute.startswith("_")} == public
    for attribute in public:
        mine, other = inspect.getattr_static(ours, attribute), inspect.getattr_static(theirs, attribute)
        assert isinstance(mine, property) == isinstance(other, property)
        if not isinstance(other, property):
            assert parameters_of(mine) == parameters_of(other), attribute


def test_property_values_in_a_graph_match_tensorflows(tf, gqtf, in_graph):
    with in_graph.build():
        ours = gqtf.SparseConditionalAccumulator(tf.float32, shape=[5, 1], name="scope/Q")
        again = gqtf.SparseConditionalAccumulator(tf.float32, name="scope/Q")
    with tf.compat.v1.Graph().as_default():
        theirs = tf.compat.v1.SparseConditionalAccumulator(tf.float32, shape=[5, 1], name="scope/Q")
        theirs_again = tf.compat.v1.SparseConditionalAccumulator(tf.float32, name="scope/Q")
    assert (ours.name, again.name) == (theirs.name, theirs_again.name) == ("Q", "Q_1")
    assert ours.dtype == theirs.dtype
    assert ours.accumulator_ref.name == theirs.accumulator_ref.name == "scope/Q:0"
    assert ours.accumulator_ref.dtype == theirs.accumulator_ref.dtype


def test_old_tensorflow_raises_one_error_with_the_minimum_version(tmp_path):
    (tmp_path / "tensorflow.py").write_text("__version__ = '2.14.1'")
    command = [sys.executable, "-c", "import gradquorum.tensorflow"]
    done = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True)
    assert done.stderr.count("Traceback") == 1
    assert "ImportError: gradquorum.tensorflow needs TensorFlow 2.15 or newer, but found 2.14.1" in done.stderr
