"""Accumulators in TensorFlow 1 graphs and sessions: blocking, cancellation, and freeing gradients.

The *gate* is the small built-in accumulator that counts gradients; see `gradquorum.tensorflow.session`.
"""

import gc
import signal
import threading

import numpy as np
import pytest

import gradquorum.core.engine
from tests.support import TIMEOUT, wait_until
from tests.tensorflow.stores import num_held_in, num_waiting_in

pytestmark = pytest.mark.usefixtures("either_store")


patches_python = pytest.mark.parametrize("either_store", ["python store"], indirect=True)
"""Marks a test that patches the store in Python. test_native_store.py has its counterpart."""


@pytest.fixture
def built(tf, gqtf, in_graph, either_store):
    """A graph with one accumulator and its operations, fed from placeholders."""
    v1 = tf.compat.v1
    with in_graph.build():
        built = in_graph
        built.acc = gqtf.SparseConditionalAccumulator(tf.float32, shape=[1000, 1])
        built.ids, built.values = v1.placeholder(tf.int64), v1.placeholder(tf.float32)
        built.step, built.number = v1.placeholder(tf.int64), v1.placeholder(tf.int32)
        built.apply = built.acc.apply_grad(built.ids, built.values, local_step=built.step)
        built.take = built.acc.take_grad(built.number)
        built.count = built.acc.num_accumulated()
        built.set_step = built.acc.set_global_step(built.step)
    return built


def offer(session, built, ids, values, step=0):
    feed = {built.ids: ids, built.values: np.reshape(values, (-1, 1)), built.step: step}
    session.run(built.apply, feed)


def rows(taken):
    return list(zip(taken.indices.tolist(), taken.values.ravel().tolist(), strict=True))


def num_held(built):
    return num_held_in(built.acc._backend._store)


def started_takes(built):
    """Return the number of takes that are waiting, across all sessions."""
    return num_waiting_in(built.acc._backend._store)


def test_operations_support_run_and_tensors_support_eval(tf, built):
    with built.session():
        feed = {built.ids: [3, 1, 3], built.values: [[1.0], [2.0], [4.0]], built.step: 0}
        assert built.apply.run(feed) is None
        assert built.count.eval() == 1
        assert built.take.values.eval({built.number: 1}).tolist() == [[2.0], [5.0]]
        assert built.count.eval() == 0
        assert num_held(built) == 0


def test_sessions_of_one_graph_have_separate_accumulator_state(built):
    with built.session() as one, built.session() as two:
        offer(one, built, [1], [1.0])
        offer(two, built, [2], [2.0])
        offer(two, built, [2], [4.0])
        assert (one.run(built.count), two.run(built.count)) == (1, 2)
        assert rows(two.run(built.take, {built.number: 1})) == [(2, 3.0)]
        assert rows(one.run(built.take, {built.number: 1})) == [(1, 1.0)]


def test_closing_the_session_cancels_a_waiting_take(tf, built, run_thread):
    with built.session() as session:
        taking = run_thread(session.run, built.take, {built.number: 1})
        wait_until(lambda: started_takes(built) == 1)
        session.close()
        error = taking.error()
    assert isinstance(error, tf.errors.CancelledError)


def test_timed_out_take_keeps_the_gradients(tf, built):
    options = tf.compat.v1.RunOptions(timeout_in_ms=50)
    with built.session() as session:
        offer(session, built, [1], [1.0])
        with pytest.raises(tf.errors.DeadlineExceededError):
            session.run(built.take, {built.number: 2}, options=options)
        assert session.run(built.count) == 1
        offer(session, built, [1], [3.0])
        assert rows(session.run(built.take, {built.number: 2})) == [(1, 2.0)]


def test_waiting_takes_do_not_block_applies(built, run_thread):
    with built.session() as session:
        takes = [run_thread(session.run, built.take, {built.number: 1}) for _ in range(16)]
        wait_until(lambda: started_takes(built) == 16)
        for step in range(16):
            offer(session, built, [1], [1.0], step)
        assert [rows(call.result()) for call in takes] == [[(1, 1.0)]] * 16


def test_rejected_gradient_changes_nothing(tf, built):
    with built.session() as session:
        offer(session, built, [1], [1.0])
        for ids, values in (([1000], [1.0]), ([-1], [1.0]), ([1, 2], [1.0])):
            with pytest.raises(tf.errors.InvalidArgumentError):
                offer(session, built, ids, values)
        assert session.run(built.count) == 1
        assert num_held(built) == 1


def test_row_shape_that_differs_from_earlier_gradients_is_rejected(tf, gqtf, in_graph):
    v1 = tf.compat.v1
    with in_graph.build():
        acc = gqtf.SparseConditionalAccumulator(tf.float32)
        values = v1.placeholder(tf.float32)
        apply, take = acc.apply_grad([1], values), acc.take_grad(1)
    with in_graph.session() as session:
        session.run(apply, {values: np.ones((1, 2))})
        for wrong, words in (((1, 3), "expected values dim 1 to be 2, got 3"), ((1, 2, 1), "values rank 2, got 3")):
            with pytest.raises(tf.errors.InvalidArgumentError, match=words):
                session.run(apply, {values: np.ones(wrong)})
        assert session.run(take).values.tolist() == [[1.0, 1.0]]
        assert num_held_in(acc._backend._store) == 0  # The take has freed the gradients that the gate rejected.


def test_means_are_correct_with_concurrent_workers(tf, built, run_thread):
    """Each worker applies ones to its own row and to a shared row, so every mean must be 1."""
    workers, rounds = 4, 40
    stop = threading.Event()
    step = [0]
    with built.session() as session:

        def work(number):
            while not stop.is_set():
                offer(session, built, [number, 999], [1.0, 1.0], step[0])

        calls = [run_thread(work, number) for number in range(workers)]
        taken = 0.0
        for _ in range(rounds):
            mean = dict(rows(session.run(built.take, {built.number: 3})))
            step[0] += 1
            assert mean.pop(999) == 1.0  # The mean is 1 for any number of gradients.
            assert all(value == 1.0 for value in mean.values())
            assert mean
            taken += 1
        stop.set()
        for call in calls:
            call.result()
        left = int(session.run(built.count))
    assert taken == rounds
    assert left <= num_held(built)  # The store also holds stale gradients that are not freed yet.


def test_sum_counts_every_accepted_gradient_once(tf, gqtf, in_graph, run_thread):
    with in_graph.build():
        acc = gqtf.SparseConditionalAccumulator(tf.float32, reduction_type="SUM")
        apply = acc.apply_grad([7, 7], [[0.5], [0.5]], local_step=2**40)  # This step is never stale.
        take, count = acc.take_grad(1), acc.num_accumulated()
    with in_graph.session() as session:
        calls = [run_thread(lambda: [session.run(apply) for _ in range(50)]) for _ in range(4)]
        total = 0.0
        while total < 200.0:
            total += float(session.run(take).values[0, 0])
        for call in calls:
            call.result()
        assert (total, session.run(count)) == (200.0, 0)


def test_stale_gradients_are_freed_immediately_if_no_take_is_waiting(built):
    with built.session() as session:
        session.run(built.set_step, {built.step: 10})
        for _ in range(3):
            offer(session, built, [1], [100.0], 3)
            assert num_held(built) == 0
        offer(session, built, [1], [1.0], 10)
        assert num_held(built) == 1


@pytest.mark.parametrize("place", ["function", "conditional", "loop"])
def test_applies_in_an_inner_graph_count_in_order_and_free_stale_gradients(tf, gqtf, in_graph, place):
    def make():
        return gqtf.SparseConditionalAccumulator(tf.float32, [5, None], shared_name="test-inner")

    def apply_all():
        inner, before = make(), []
        # The empty gradient has no row shape, so it is accepted only if an earlier gradient is known to be counted.
        for step, values in (0, [[1.0]]), (-1, [[100.0]]), (0, [[3.0]]), (0, []):
            with tf.control_dependencies(before):
                op = inner.apply_grad([1] * len(values), values, local_step=step)
            before = [] if place == "function" else [op]  # A function keeps program order by itself.
        with tf.control_dependencies(before):
            return tf.identity(1)

    with in_graph.build():
        in_graph.acc = make()
        applied = {
            "function": tf.function(apply_all, autograph=False),
            "conditional": lambda: tf.cond(tf.compat.v1.placeholder_with_default(True, []), apply_all, lambda: 0),
            "loop": lambda: tf.while_loop(lambda i: i < 1, lambda i: i + apply_all(), [0]),
        }[place]()
        take = in_graph.acc.take_grad(3)
    with in_graph.session() as session:
        session.run(applied)
        assert num_held(in_graph) == 3
        assert rows(session.run(take)) == [(1, 2.0)]


def test_empty_gradient_gets_the_row_shape_of_an_apply_in_the_same_run(tf, gqtf, in_graph):
    with in_graph.build():
        acc = gqtf.SparseConditionalAccumulator(tf.float32, [5, None])
        with tf.control_dependencies([acc.apply_grad([1], [[1.0, 2.0]])]):
            apply = acc.apply_grad([], [])
        take = acc.take_grad(2)
    with in_graph.session() as session:
        session.run(apply)
        assert session.run(take).values.tolist() == [[1.0, 2.0]]


@pytest.mark.parametrize("quorum", [1, 2])
@pytest.mark.parametrize("advance", ["set before", "set meanwhile", "taken"])
def test_stale_gradients_are_freed_immediately_while_a_take_is_waiting(built, run_thread, advance, quorum):
    with built.session() as session:
        if advance == "set before":
            session.run(built.set_step, {built.step: 5})
        for step in range(5 if advance == "taken" else 0):
            offer(session, built, [1], [1.0], step)
            session.run(built.take, {built.number: 1})
        taking = run_thread(session.run, built.take, {built.number: quorum})
        wait_until(lambda: started_takes(built) == 1)
        if advance == "set meanwhile":
            session.run(built.set_step, {built.step: 5})
        for step in range(5):
            offer(session, built, [1], [100.0], step)
            assert num_held(built) == 0
        for _ in range(quorum):
            offer(session, built, [1], [1.0], 5)
        assert rows(taking.result()) == [(1, 1.0)]

        taking = run_thread(session.run, built.take, {built.number: 1})
        wait_until(lambda: started_takes(built) == 1)
        offer(session, built, [1], [100.0], 5)
        assert num_held(built) == 0
        offer(session, built, [1], [2.0], 6)
        assert rows(taking.result()) == [(1, 2.0)]


@pytest.mark.parametrize("is_raw", [False, True])
def test_gradient_reaches_a_waiting_take_after_the_step_was_lowered(tf, built, run_thread, is_raw):
    lower = built.set_step
    if is_raw:
        with built.build():
            lower = tf.raw_ops.AccumulatorSetGlobalStep(handle=built.acc.accumulator_ref, new_global_step=built.step)
    with built.session() as session:
        for _ in range(30):  # The take may claim the gradient before its apply has ended.
            session.run(built.set_step, {built.step: 10})
            taking = run_thread(session.run, built.take, {built.number: 1})
            wait_until(lambda: started_takes(built) == 1)
            session.run(lower, {built.step: 3})
            offer(session, built, [1], [1.0], 3)
            assert rows(taking.result()) == [(1, 1.0)]


def test_no_gradient_is_lost_while_threads_set_the_step(built, run_thread):
    stop = threading.Event()
    with built.session() as session:

        def work(seed):
            rng = np.random.default_rng(seed)
            while not stop.is_set():
                session.run(built.set_step, {built.step: rng.integers(6)})
                for step in rng.integers(6, size=3):
                    offer(session, built, [1], [1.0], step)

        calls = [run_thread(work, seed) for seed in range(3)]
        try:
            for _ in range(200):
                assert rows(session.run(built.take, {built.number: 1})) == [(1, 1.0)]
        finally:
            stop.set()
        for call in calls:
            call.result()


def test_stale_gradients_are_freed_after_two_takes_if_the_gate_is_exposed(tf, built, run_thread):
    assert built.acc.accumulator_ref is not None
    with built.session() as session:
        session.run(built.set_step, {built.step: 10})
        for step in (10, 11):
            taking = run_thread(session.run, built.take, {built.number: 1})
            wait_until(lambda: started_takes(built) == 1)
            if step == 10:
                offer(session, built, [1], [100.0], 3)
                assert num_held(built) == 1
            offer(session, built, [1], [1.0], step)
            assert rows(taking.result()) == [(1, 1.0)]
        assert num_held(built) == 0


def test_gradients_are_freed_with_their_session(tf, built):
    """They are freed when the session object is collected, or at the latest on the next TensorFlow call."""
    with built.session() as other:
        with built.session() as session:
            for value in range(3):
                offer(session, built, [1], [float(value)])
            offer(other, built, [1], [7.0])
        del session
        gc.collect()
        assert other.run(built.count) == 1
        assert num_held(built) == 1
        assert rows(other.run(built.take, {built.number: 1})) == [(1, 7.0)]


@patches_python
def test_round_merged_after_the_timeout_goes_to_the_next_take(tf, built, monkeypatch, run_thread):
    """TensorFlow's own accumulator would lose this round."""
    store = built.acc._backend._store
    merge, merging, go_on = store._merge, threading.Event(), threading.Event()

    def slow(round_):
        merging.set()
        assert go_on.wait(TIMEOUT)
        return merge(round_)

    v1 = tf.compat.v1
    with built.session() as session:
        offer(session, built, [1], [5.0])
        monkeypatch.setattr(store, "_merge", slow)
        options = v1.RunOptions(timeout_in_ms=1000)
        taking = run_thread(session.run, built.take, {built.number: 1}, options)
        assert merging.wait(TIMEOUT)
        offer(session, built, [1], [6.0], 1)
        with pytest.raises(tf.errors.DeadlineExceededError):  # This wait outlasts the timeout of the first take.
            session.run(built.take, {built.number: 9}, v1.RunOptions(timeout_in_ms=1500))
        go_on.set()
        assert isinstance(taking.error(), tf.errors.DeadlineExceededError)
        assert session.run(built.count) == 1
        assert rows(session.run(built.take, {built.number: 5})) == [(1, 5.0)]  # The kept round ignores the quorum.
        assert rows(session.run(built.take, {built.number: 1})) == [(1, 6.0)]


def test_empty_gradient_counts(tf, built):
    with built.session() as session:
        session.run(built.apply, {built.ids: [], built.values: np.zeros((0, 1)), built.step: 0})
        session.run(built.apply, {built.ids: [], built.values: np.zeros(0), built.step: 0})
        taken = session.run(built.take, {built.number: 2})
        assert (taken.indices.shape, taken.values.shape, taken.shape.tolist()) == ((0,), (0, 1), [1000, 1])


@patches_python
def test_out_of_memory_merge_raises_and_keeps_the_round(tf, built, monkeypatch):
    def failing(*_):
        raise MemoryError("injected")

    with built.session() as session:
        offer(session, built, [1], [1.0])
        monkeypatch.setattr(type(built.acc._backend._store._reducer), "merge", failing)
        with pytest.raises(tf.errors.ResourceExhaustedError):
            session.run(built.take, {built.number: 1})
        monkeypatch.undo()
        offer(session, built, [1], [2.0], 1)
        assert [rows(session.run(built.take, {built.number: 1})) for _ in range(2)] == [[(1, 1.0)], [(1, 2.0)]]


@patches_python
def test_signal_during_a_take_reaches_the_caller_and_keeps_the_round(tf, built, monkeypatch):
    """The signal handler runs when `Session.run` returns, after TensorFlow has released the run's arrays."""

    class Interrupted(Exception):
        pass

    def interrupt(*_):
        raise Interrupted

    def failing(*_):
        signal.raise_signal(signal.SIGUSR1)
        raise MemoryError("injected")

    before = signal.signal(signal.SIGUSR1, interrupt)
    try:
        with built.session() as session:
            offer(session, built, [1], [1.0])
            monkeypatch.setattr(type(built.acc._backend._store._reducer), "merge", failing)
            # TensorFlow may wrap the exception in a RuntimeError.
            with pytest.raises((Interrupted, RuntimeError)) as error:
                session.run(built.take, {built.number: 1})
            assert "Interrupted" in repr(error.value)
            monkeypatch.undo()
            assert started_takes(built) == 0
            assert rows(session.run(built.take, {built.number: 1})) == [(1, 1.0)]
    finally:
        signal.signal(signal.SIGUSR1, before)


def test_vector_global_step_raises_and_changes_nothing(tf, built):
    with built.session() as session:
        with pytest.raises(tf.errors.InvalidArgumentError, match="not compatible with expected shape"):
            session.run(built.set_step, {built.step: [5, 6]})
        offer(session, built, [1], [1.0])
        assert session.run(built.count) == 1


def test_vector_num_required_raises_and_keeps_the_gradients(tf, built):
    with built.session() as session:
        offer(session, built, [1], [1.0])
        with pytest.raises(tf.errors.InvalidArgumentError, match="num_required must be scalar"):
            session.run(built.take, {built.number: [1]})
        assert rows(session.run(built.take, {built.number: 1})) == [(1, 1.0)]


@patches_python
def test_graph_accumulator_uses_the_default_engine(built):
    reducer = built.acc._backend._store._reducer
    assert type(reducer).__module__.endswith(gradquorum.core.engine.engine_name)
