"""The sparse accumulator's fast paths, checked by counting what they avoid, and the errors that they must keep."""

import collections
import gc
import runpy
from pathlib import Path

import numpy as np
import pytest

from tests.forms import counted_checks
from tests.support import wait_until

MODES = ["eager", "function", "session", pytest.param("server", marks=pytest.mark.linux)]


@pytest.fixture
def count_calls(monkeypatch):
    """Return a function that patches some attributes of an object, and returns the counter of all such calls."""
    counts = collections.Counter()

    def count(owner, *names):
        for name in names:

            def counted(*arguments, name=name, function=getattr(owner, name), **options):  # noqa: B008
                counts[name] += 1
                return function(*arguments, **options)

            monkeypatch.setattr(owner, name, counted)
        return counts

    return count


@pytest.fixture
def run_in(request, tf, gqtf, in_graph):
    """Return a function that calls `apply` on a new accumulator in a mode, and returns its error and the count."""

    def run(mode, declared, apply):
        if mode in ("eager", "function"):
            acc = gqtf.SparseConditionalAccumulator(tf.float32, declared)
            call = apply if mode == "eager" else tf.function(lambda acc: [apply(acc), None][1], autograph=False)
            return error_of(call, acc), int(acc.num_accumulated())
        target = request.getfixturevalue("server").address if mode == "server" else None
        with in_graph.build():
            acc = gqtf.SparseConditionalAccumulator(tf.float32, declared, target=target)
            op, count = apply(acc), acc.num_accumulated()
        with in_graph.session() as session:
            return error_of(session.run, op), session.run(count)

    def error_of(call, argument):
        try:
            call(argument)
        except tf.errors.InvalidArgumentError as error:
            return error.message
        return None

    return run


@pytest.mark.usefixtures("python_store")
@pytest.mark.parametrize("mode", ["eager", "function", "session"])
@pytest.mark.parametrize("dtype", ["int32", "int64"])
def test_indexed_slices_skip_the_full_checks(tf, run_in, mode, dtype):
    def apply(acc):
        slices = tf.IndexedSlices(tf.ones([2, 3]), tf.constant([4, 1], dtype), tf.constant([5, 3], dtype))
        return acc.apply_indexed_slices_grad(slices, local_step=tf.constant(0, dtype))

    with counted_checks(in_all_threads=True) as counts:
        assert run_in(mode, [5, 3], apply) == (None, 1)
    assert counts["full"] == 0


@pytest.mark.usefixtures("gqtf")
def test_accumulation_example_skips_the_full_checks(capsys):
    with counted_checks(in_all_threads=True) as counts:
        runpy.run_path(Path(__file__).parents[2] / "examples" / "tensorflow_accumulation.py")
    assert capsys.readouterr().out.count("taken and updated") == 3
    assert counts["full"] == 0


def test_eager_apply_avoids_tensorflows_slow_inspections(tf, gqtf, count_calls):
    acc = gqtf.SparseConditionalAccumulator(tf.float32, [5, 3])
    slices = tf.IndexedSlices(tf.ones([2, 3]), tf.constant([4, 1]), tf.constant([5, 3]))
    count_calls(tf, "is_tensor")
    counts = count_calls(type(slices.dense_shape), "__len__", "__iter__")
    for step in 0, None:
        acc.apply_indexed_slices_grad(slices, step)
    assert not counts


@pytest.mark.usefixtures("python_store")
@pytest.mark.parametrize("mode", ["function", "session"])
def test_callback_passes_its_step_on_as_an_int(gqtf, run_in, monkeypatch, mode):
    steps = []
    monkeypatch.setattr("gradquorum.core.inputs.validation.check_step", steps.append)
    monkeypatch.setattr(gqtf.callbacks.steps.StepMonitor, "apply", lambda _, gradient, step: steps.append(step))
    run_in(mode, [5, 1], lambda acc: acc.apply_grad([1], [[1.0]], local_step=3))
    assert [(type(step), step) for step in steps] == [(int, 3)]


@pytest.mark.usefixtures("python_store")
def test_round_in_a_session_makes_one_callback_for_each_apply_and_no_round_trip(tf, gqtf, in_graph, count_calls):
    finalizers = gqtf.callbacks.run_finalizers
    counts = count_calls(gqtf.session.python.PythonBackend, "_offer", "_drop")
    with in_graph.build():
        acc = gqtf.SparseConditionalAccumulator(tf.float32, [5, 1])
        apply, stale = (acc.apply_grad([1], [[1.0]], local_step=step) for step in (0, -1))
        take = acc.take_grad(4)
    with in_graph.session() as session:
        session.run(stale)
        assert counts == {"_offer": 1, "_drop": 1}
        counts.clear()
        finalizers.wait_for_finalizers()
        count_calls(finalizers._finalizer_thread, "watch")
        count_calls(acc._backend._store, "_row_shape_of_round")
        for _ in range(4):
            session.run(apply)
        assert counts == {"_offer": 4}
        session.run(take)
        assert counts == {"_offer": 4, "watch": 1}  # Only the take's own token has a finalizer.


EMPTY_SHAPES = {
    "list": lambda tf: [],
    "tuple": lambda tf: (),
    "array": lambda tf: np.zeros(0, np.int64),
    "tensor": lambda tf: tf.zeros([0], tf.int32),
    "scalar shape": lambda tf: tf.TensorShape([]),
    "unknown shape": lambda tf: tf.TensorShape(None),
}


@pytest.mark.parametrize("mode", MODES)
@pytest.mark.parametrize("form", EMPTY_SHAPES)
def test_empty_grad_shape_is_rejected_if_a_shape_was_declared(tf, run_in, mode, form):
    error, count = run_in(mode, [5, 1], lambda acc: acc.apply_grad([1], [[1.0]], EMPTY_SHAPES[form](tf)))
    assert "Shape mismatch: expected shape rank at least 2, got 0" in error
    assert count == 0


@pytest.mark.parametrize("mode", MODES)
def test_empty_grad_shape_is_checked_in_tensorflows_order(run_in, mode):
    assert run_in(mode, None, lambda acc: acc.apply_grad([1], [[1.0]], [])) == (None, 1)
    assert run_in(mode, [5, 1], lambda acc: acc.apply_grad([], [], [])) == (None, 1)
    assert (
        "Expected 2 non-empty input values" in run_in(mode, [5, 1], lambda acc: acc.apply_grad([1, 2], [[1.0]], []))[0]
    )
    assert "rank at least 2, got 0" in run_in(mode, [5, 1], lambda acc: acc.apply_grad([9], [[1.0]], []))[0]


def test_take_in_a_function_is_freed_without_the_garbage_collector():
    import tensorflow as tf

    import gradquorum.tensorflow as gqtf
    from gradquorum.tensorflow.callbacks.pending_takes import _Take

    def count_takes():
        tf.constant(1) + 1  # TensorFlow releases a run's arrays at the next call.
        return sum(type(one) is _Take for one in gc.get_objects())

    acc = gqtf.SparseConditionalAccumulator(tf.float32)
    take = tf.function(lambda: acc.take_grad(1)[1], autograph=False)
    gc.disable()
    try:
        before = count_takes()
        for step in range(3):
            acc.apply_grad([1], [[1.0]], local_step=step)
            take()
        wait_until(lambda: count_takes() <= before, "the takes to be freed")
    finally:
        gc.enable()
