"""`tf.function`: operations run in program order, traces share one accumulator, and waiting takes hold no thread."""

import contextlib
import threading

import numpy as np
import pytest

import gradquorum as gq
from tests.support import TIMEOUT, round_of, wait_for_waiters, wait_until


@pytest.mark.filterwarnings("ignore::gradquorum.StaleGradientWarning")
def test_operations_run_in_program_order_also_in_a_loop(tf, gqtf):
    acc = gqtf.SparseConditionalAccumulator(tf.float32, shape=[5, 1])

    @tf.function
    def rounds(number):
        total = tf.constant(0.0)
        for step in tf.range(number):
            acc.apply_grad([1, 1], [[1.0], [2.0]], local_step=step)
            acc.apply_grad([1], [[5.0]], local_step=step)
            acc.apply_grad([1], [[100.0]], local_step=step - 1)
            values = acc.take_grad(2).values
            total += tf.reduce_sum(values)
        return total

    for _ in range(2):
        assert float(rounds(tf.constant(20))) == 80.0
        acc.set_global_step(0)


def test_retracing_makes_no_second_accumulator(tf, gqtf):
    @tf.function
    def offer(ids, values):
        acc = gqtf.SparseConditionalAccumulator(tf.float32, shared_name="test-retracing")
        acc.apply_grad(ids, values)
        return acc.num_accumulated()

    assert int(offer(tf.constant([1]), tf.constant([[1.0]]))) == 1
    assert int(offer(tf.constant([1, 2]), tf.constant([[1.0], [2.0]]))) == 2
    assert offer.experimental_get_tracing_count() == 2


def test_accumulator_made_in_a_function_without_a_shared_name_is_rejected(tf, gqtf):
    @tf.function
    def make():
        gqtf.SparseConditionalAccumulator(tf.float32)

    with pytest.raises(ValueError, match="create it outside the function, or pass a shared_name"):
        make()


def test_tensorflows_dense_accumulator_is_recreated_for_each_trace(tf):
    """This is why our classes require a `shared_name` inside a function."""

    @tf.function
    def offer(value):
        acc = tf.compat.v1.ConditionalAccumulator(tf.float32)
        acc.apply_grad(value)
        return acc.num_accumulated()

    assert int(offer(tf.ones([1]))) == 1
    assert int(offer(tf.ones([1]))) == 2
    assert int(offer(tf.ones([2]))) == 1


@pytest.mark.parametrize("waiting", [1, 16])
def test_waiting_takes_do_not_starve_applies_of_threads(tf, gqtf, run_thread, waiting):
    acc = gqtf.SparseConditionalAccumulator(tf.float32)

    @tf.function(input_signature=[])
    def take():
        return acc.take_grad(1).values

    @tf.function(input_signature=[tf.TensorSpec([], tf.int64)])
    def offer(step):
        acc.apply_grad([1], [[1.0]], local_step=step)

    takes = [run_thread(take) for _ in range(waiting)]
    wait_for_waiters(acc.accumulator_ref, waiting)
    for step in range(waiting):
        offer(np.int64(step))
    assert [call.result().numpy().tolist() for call in takes] == [[[1.0]]] * waiting


@pytest.mark.parametrize(
    ("ids", "values", "words"),
    [
        ([9], [[1.0]], "index of slice 0 exceeded limits of shape; index is 9 exceeded 5"),
        ([1], [[1.0, 2.0]], "expected values dim 1 to be 1, got 2"),
        ([-1], [[1.0]], "index of slice 0 is negative"),
    ],
)
def test_invalid_arguments_raise_tensorflows_error_and_message(tf, gqtf, ids, values, words):
    acc = gqtf.SparseConditionalAccumulator(tf.float32, shape=[5, 1])

    @tf.function
    def offer():
        acc.apply_grad(ids, values)

    with pytest.raises(tf.errors.InvalidArgumentError, match=words):
        offer()
    assert int(acc.num_accumulated()) == 0

    @tf.function
    def take():
        return acc.take_grad(0)

    with pytest.raises(tf.errors.InvalidArgumentError, match="num_required must be positive, but was 0"):
        take()


def test_closing_the_accumulator_cancels_a_waiting_take(tf, gqtf, run_thread):
    acc = gqtf.SparseConditionalAccumulator(tf.float32)
    taking = run_thread(tf.function(lambda: acc.take_grad(1).values))
    wait_for_waiters(acc.accumulator_ref, 1)
    acc.accumulator_ref.close()
    error = taking.error()
    assert isinstance(error, tf.errors.CancelledError)
    assert "TakeGrad operation was cancelled" in error.message
    wait = acc._backend._operations._wait
    wait_until(lambda: not wait._queues)


def test_closed_accumulator_raises_unknown_error_in_a_function(tf, gqtf):
    """An operation that calls Python can raise only a few of TensorFlow's error classes."""
    acc = gqtf.SparseConditionalAccumulator(tf.float32)
    acc.accumulator_ref.close()
    with pytest.raises(tf.errors.FailedPreconditionError, match="closed"):
        acc.num_accumulated()
    with pytest.raises(tf.errors.UnknownError, match="closed"):
        tf.function(lambda: acc.num_accumulated())()


def test_wrong_dtype_is_rejected_when_the_function_is_traced(tf, gqtf):
    acc = gqtf.SparseConditionalAccumulator(tf.float32)

    @tf.function
    def offer(values):
        acc.apply_grad([1], values)

    with pytest.raises(TypeError, match="expected float32, got float64"):
        offer(tf.ones([1, 1], tf.float64))


def test_eager_accumulator_in_a_graph_of_tensorflow_1_is_rejected(tf, gqtf, in_graph):
    acc = gqtf.SparseConditionalAccumulator(tf.float32)
    with in_graph.build(), pytest.raises(gq.InvalidArgumentError, match="create it under that graph's as_default"):
        acc.num_accumulated()


@pytest.mark.parametrize("kind", ["SparseConditionalAccumulator", "ConditionalAccumulator"])
@pytest.mark.parametrize(
    "is_remote", [False, pytest.param(True, marks=pytest.mark.linux)], ids=["in the graph", "over a server"]
)
def test_graph_accumulator_is_rejected_outside_its_graph(tf, gqtf, in_graph, kind, is_remote):
    with gq.Server() if is_remote else contextlib.nullcontext() as server:
        with in_graph.build():
            acc = getattr(gqtf, kind)(tf.float32, target=server and server.address, name="emb")
        gradient = ([1], [[1.0]]) if kind.startswith("Sparse") else ([1.0],)
        calls = [lambda: acc.apply_grad(*gradient), lambda: acc.take_grad(1), acc.num_accumulated]
        for call in [*calls, lambda: acc.set_global_step(1), tf.function(lambda: acc.take_grad(1))]:
            with pytest.raises(tf.errors.InvalidArgumentError, match=r"emb: .* cannot be used outside it"):
                call()


def test_takes_have_the_static_shapes_that_optimizers_read(tf, gqtf):
    def shapes(declared):
        acc = gqtf.SparseConditionalAccumulator(tf.float32, declared)
        return [
            output.shape.as_list() if output.shape.rank is not None else None
            for output in tf.function(lambda: acc.take_grad(1)).get_concrete_function().outputs
        ]

    assert shapes([5, 2]) == [[None], [None, 2], [None]]
    assert shapes([None, None, 3]) == [[None], [None, None, 3], [None]]
    assert shapes(None) == [[None], None, [None]]


def test_keras_optimizer_updates_the_rows_of_a_take(tf, gqtf):
    keras = pytest.importorskip("keras")
    variable = getattr(keras, "Variable", tf.Variable)  # Keras 2 uses TensorFlow's variables.
    table, optimizer = variable(np.ones((5, 2), np.float32)), keras.optimizers.RMSprop(0.1)
    optimizer.build([table])
    acc = gqtf.SparseConditionalAccumulator(tf.float32, [5, 2])

    @tf.function
    def step():
        acc.apply_grad([1, 3, 1], [[1.0, 2.0]] * 3)
        optimizer.apply_gradients([(acc.take_indexed_slices_grad(1), table)])

    step()
    assert np.flatnonzero(np.any(table.numpy() != 1, axis=1)).tolist() == [1, 3]


def test_non_integer_num_required_is_rejected_when_the_function_is_traced(tf, gqtf):
    acc = gqtf.SparseConditionalAccumulator(tf.float32)
    acc.apply_grad([1], [[1.0]])
    with pytest.raises(TypeError, match="num_required: expected integers, got float32"):
        tf.function(lambda: acc.take_grad(1.7))()
    assert int(acc.num_accumulated()) == 1


@pytest.mark.parametrize("place", ["function", "loop", "nested"])
def test_take_interrupted_by_another_operations_error_leaves_the_queue(tf, gqtf, run_thread, place):
    acc = gqtf.SparseConditionalAccumulator(tf.float32)
    fail = threading.Event()

    def failing(_):
        assert fail.wait(TIMEOUT)
        raise ValueError("injected")

    def take():
        return acc.take_grad(1).values

    def in_a_loop():
        total = tf.constant(0.0)
        for _ in tf.range(3):
            total += tf.reduce_sum(take())
        return total

    inner = {"function": take, "loop": in_a_loop, "nested": tf.function(take)}[place]

    @tf.function
    def both(number):
        bad = tf.numpy_function(failing, [number], tf.float32, stateful=False)  # This runs concurrently with the take.
        return inner() + bad

    for value in (1.0, 2.0):
        running = run_thread(both, tf.constant(value))
        wait_for_waiters(acc.accumulator_ref, 1)
        fail.set()
        assert "injected" in str(running.error())
        acc.apply_grad([1], [[value]], local_step=None)
        assert int(acc.num_accumulated()) == 1
        assert acc.take_grad(1).values.numpy().tolist() == [[value]]
        fail.clear()


def test_unfetched_round_is_rolled_back(tf, gqtf, run_thread):
    """The run fails after the round is complete, but before the operation that fetches the round has run."""
    acc = gqtf.SparseConditionalAccumulator(tf.float32)
    offers = acc._backend._operations._takes
    come, fail = threading.Event(), threading.Event()

    def ended(number):  # This replacement does not feed the queue, so the round is never fetched.
        come.set()

    offers._listener.ended = ended

    def failing(_):
        assert fail.wait(TIMEOUT)
        raise ValueError("injected")

    @tf.function
    def both(number):
        return acc.take_grad(1).values + tf.numpy_function(failing, [number], tf.float32, stateful=False)

    running = run_thread(both, tf.constant(1.0))
    wait_for_waiters(acc.accumulator_ref, 1)
    acc.apply_grad([1], [[5.0]])
    assert come.wait(TIMEOUT)
    fail.set()
    assert "injected" in str(running.error())
    acc.apply_grad([1], [[6.0]], local_step=1)
    assert [acc.take_grad(1).values.numpy().tolist() for _ in range(2)] == [[[5.0]], [[6.0]]]


@pytest.mark.parametrize("must_wait", [True, False])
def test_round_read_after_the_run_failed_is_rolled_back(tf, gqtf, run_thread, monkeypatch, must_wait):
    acc = gqtf.SparseConditionalAccumulator(tf.float32)
    wait, reading, go_on = acc._backend._operations._wait, threading.Event(), threading.Event()
    callback = "_read" if must_wait else "_take_now"
    read = getattr(type(wait), callback)

    def slow(*arguments):
        result = read(wait, *arguments)
        reading.set()
        assert go_on.wait(TIMEOUT)
        return result

    queue = tf.queue.FIFOQueue(1, tf.float32, [[]])
    queue.enqueue(0.0)

    @tf.function
    def both():
        return queue.dequeue_many(2) + acc.take_grad(1).values

    with monkeypatch.context() as patch:
        patch.setattr(wait, callback, slow)
        if must_wait:
            running = run_thread(both)
            wait_for_waiters(acc.accumulator_ref, 1)
            acc.apply_grad([1], [[5.0]])
        else:
            acc.apply_grad([1], [[5.0]])
            running = run_thread(both)
        assert reading.wait(TIMEOUT)
        wait_until(lambda: queue.size() == 0)  # The dequeue has begun, and waits for its second element.
        queue.close()  # So it fails before this returns, and the run fails with it.
        go_on.set()
        assert isinstance(running.error(), tf.errors.OutOfRangeError)
    acc.apply_grad([1], [[6.0]], local_step=1)
    assert [acc.take_grad(1).values.numpy().tolist() for _ in range(2)] == [[[5.0]], [[6.0]]]


def test_unused_take_is_delivered_with_op_determinism(tf, gqtf):
    from tensorflow.python.framework.config import disable_op_determinism

    acc = gqtf.SparseConditionalAccumulator(tf.float32)

    @tf.function
    def step(value):
        acc.apply_grad([1], [[value]], local_step=None)
        acc.take_grad(1)

    tf.config.experimental.enable_op_determinism()
    try:
        step(1.0)
    finally:
        disable_op_determinism()
    acc.apply_grad([1], [[2.0]], local_step=None)
    assert acc.take_grad(1).values.numpy().tolist() == [[2.0]]


@pytest.fixture
def takes_that_wait(gqtf, monkeypatch):
    """Make every take use a queue, as if its last gradient had arrived a moment too late."""
    monkeypatch.setattr(gqtf.callbacks.pending_takes.PendingTakes, "take_now", lambda *_: None)


@pytest.mark.parametrize("is_sparse", [True, False])
def test_only_a_take_that_waits_creates_a_queue_and_hands_over(tf, gqtf, run_thread, monkeypatch, is_sparse):
    from gradquorum.targets.background_take import BackgroundTake
    from gradquorum.tensorflow.eager import function_wait

    events, new_name, start = [], function_wait._new_name, BackgroundTake.start
    monkeypatch.setattr(function_wait, "_new_name", lambda: events.append("queue") or new_name())
    monkeypatch.setattr(BackgroundTake, "start", lambda *arguments: events.append("thread") or start(*arguments))
    acc = (gqtf.SparseConditionalAccumulator if is_sparse else gqtf.ConditionalAccumulator)(tf.float32)
    ids = [[1]] if is_sparse else []
    take = tf.function(lambda: acc.take_grad(1).values if is_sparse else acc.take_grad(1), autograph=False)
    for step in range(3):
        acc.apply_grad(*ids, [[float(step)]], local_step=step)
        assert take().numpy().tolist() == [[step]]
    wait_until(lambda: not round_of(acc.accumulator_ref).num_in_flight)
    assert (events, acc.accumulator_ref.num_undelivered) == ([], 0)
    taking = run_thread(take)
    wait_for_waiters(acc.accumulator_ref, 1)
    acc.apply_grad(*ids, [[3.0]], local_step=3)
    assert taking.result().numpy().tolist() == [[3.0]]
    assert events == ["queue", "thread"]


def test_take_whose_quorum_is_present_stays_behind_an_earlier_take(tf, gqtf, run_thread):
    acc = gqtf.SparseConditionalAccumulator(tf.float32)
    first = acc.accumulator_ref.submit_take(2)
    acc.apply_grad([1], [[1.0]])
    second = run_thread(tf.function(lambda: acc.take_grad(1).values))
    wait_for_waiters(acc.accumulator_ref, 2)
    acc.apply_grad([1], [[3.0]])
    acc.apply_grad([1], [[7.0]], local_step=1)
    assert first.result(TIMEOUT).values.tolist() == [[2.0]]
    assert second.result().numpy().tolist() == [[7.0]]


def test_failed_merge_in_a_function_keeps_the_round(tf, gqtf, monkeypatch):
    def merge(*_):
        raise MemoryError("injected")

    acc = gqtf.SparseConditionalAccumulator(tf.float32)
    take = tf.function(lambda: acc.take_grad(1).values)
    acc.apply_grad([1], [[5.0]])
    with monkeypatch.context() as patch:
        patch.setattr("gradquorum.core.accumulator.core.AccumulatorCore.merge", merge)
        with pytest.raises(tf.errors.ResourceExhaustedError, match="injected"):
            take()
    assert acc.accumulator_ref.num_undelivered == 1
    assert take().numpy().tolist() == [[5.0]]


@pytest.mark.usefixtures("takes_that_wait")
def test_takes_leave_no_queues_behind(tf, gqtf):
    acc = gqtf.SparseConditionalAccumulator(tf.float32)

    @tf.function
    def both(step):
        acc.apply_grad([1], [[1.0]], local_step=step)
        return acc.take_grad(1).values

    for step in range(3):
        both(tf.constant(step))
    wait = acc._backend._operations._wait
    wait_until(lambda: not acc._backend._operations._takes._takes)
    assert (len(wait._queues), len(wait._dead)) == (0, 0)


@pytest.mark.usefixtures("takes_that_wait")
def test_sequential_takes_reuse_queue_names_to_avoid_a_leak(tf, gqtf):
    from gradquorum.tensorflow.eager import function_wait

    acc = gqtf.SparseConditionalAccumulator(tf.float32, shape=[5, 1])
    take = tf.function(lambda: acc.take_grad(1).values)
    before = next(function_wait._names)
    for value in range(20):
        acc.apply_grad([1], [[float(value)]], local_step=value)
        assert float(take()[0, 0]) == value
    assert next(function_wait._names) - before < 10
