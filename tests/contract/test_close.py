"""`close`, the context manager, and calls on a closed handle (docs/guarantees.md, "Take")."""

import numpy as np
import pytest

import gradquorum as gq
from tests.support import (
    TARGETS,
    TIMEOUT,
    Call,
    GatedMerges,
    accept,
    apply,
    assert_rows,
    cut_off,
    only_local,
    wait_for_waiters,
    wait_until,
)


def test_close_cancels_a_blocked_take(acc, run_thread):
    take = run_thread(acc.take_grad, 1)
    wait_for_waiters(acc, 1)
    acc.close()
    with pytest.raises(gq.CancelledError, match="TakeGrad operation was cancelled"):
        take.result()


def test_close_cancels_every_waiting_take_of_the_handle(acc):
    takes = [acc.submit_take(n) for n in (1, 2, 1)]
    acc.close()
    for take in takes:
        assert isinstance(take.exception(TIMEOUT), gq.CancelledError)


CALLS = {
    "apply_grad": lambda acc: acc.apply_grad([0], [[1.0]]),
    "apply_indexed_slices_grad": lambda acc: acc.apply_indexed_slices_grad(gq.IndexedSlices([[1.0]], [0])),
    "take_grad": lambda acc: acc.take_grad(1),
    "take_indexed_slices_grad": lambda acc: acc.take_indexed_slices_grad(1),
    "submit_take": lambda acc: acc.submit_take(1),
    "num_accumulated": lambda acc: acc.num_accumulated(),
    "set_global_step": lambda acc: acc.set_global_step(3),
    "publish": lambda acc: acc.publish(),
    "wait_published": lambda acc: acc.wait_published(9),
    "discard": lambda acc: acc.discard(),
    "last_sequence": lambda acc: acc.last_sequence("w"),
    "worker": lambda acc: acc.worker("w"),
    "stats": lambda acc: acc.stats(),
    "observe_arrivals": lambda acc: acc.observe_arrivals(),
    "arrivals": lambda acc: acc.arrivals(),
    "suggest_num_required": lambda acc: acc.suggest_num_required(),
}


def test_call_after_close_raises_closed_error(acc):
    acc.close()
    for name, call in CALLS.items():
        with pytest.raises(gq.ClosedError):
            call(acc)
            pytest.fail(f"{name} did not raise")


def test_declared_shape_mismatch_after_close_raises_invalid_argument_error(acc):
    acc.close()
    with pytest.raises(gq.InvalidArgumentError, match="expected values dim 1 to be 1, got 2"):
        acc.apply_grad([0], [[1.0, 2.0]])


def test_round_shape_mismatch_after_close_raises_closed_error(make):
    acc = make.sparse("float32")
    accept(acc, [0], [[1.0]])
    acc.close()
    with pytest.raises(gq.ClosedError):
        acc.apply_grad([0], [[1.0, 2.0]])


def test_properties_are_readable_after_close(acc):
    assert not acc.closed
    acc.close()
    assert acc.closed
    assert acc.name == "sparse_conditional_accumulator"
    assert acc.dtype == "float32"
    assert "closed" in repr(acc)


def test_close_returns_the_number_of_gradients_discarded(acc):
    for _ in range(3):
        accept(acc, [0], [1.0])
    assert acc.close() == 3
    assert acc.close() == 0


def test_context_manager_closes(make):
    with make.sparse("float32", (5, 1)) as acc:
        accept(acc, [0], [1.0])
        assert isinstance(acc, gq.SparseConditionalAccumulator)
    assert acc.closed


def test_context_manager_closes_when_the_body_raises(make):
    with pytest.raises(KeyError), make.sparse("float32", (5, 1)) as acc:
        raise KeyError
    assert acc.closed


@pytest.mark.no_ray
def test_close_during_a_merge_lets_the_take_deliver(acc, engine):
    with GatedMerges(engine) as merges:
        take = Call(acc.take_grad, 1)
        wait_for_waiters(acc, 1)
        accept(acc, [0], [1.0])
        assert merges.begun.wait(TIMEOUT)
        assert acc.close() == 0
        merges.gate.set()
        assert_rows(take.result(), [0], [1.0])


@only_local("a server says so in its own log")
def test_close_during_a_failing_merge_logs_the_discarded_gradients(acc, caplog):
    def close_and_fail(merged):
        assert acc.close() == 0
        raise MemoryError

    accept(acc, [0], [1.0])
    accept(acc, [1], [1.0])
    acc._build = close_and_fail
    with pytest.raises(MemoryError):
        acc.take_grad(2)
    assert "2 gradients were discarded" in caplog.text


def test_close_cancels_only_the_takes_of_its_own_handle(make):
    shared = make.shared_name()
    one, other = (make.sparse("float32", (5, 1), shared_name=shared) for _ in range(2))
    accept(one, [0], [1.0])
    takes = one.submit_take(3), other.submit_take(2)
    assert one.close() == 0
    assert isinstance(takes[0].exception(TIMEOUT), gq.CancelledError)
    with pytest.raises(gq.ClosedError):
        one.num_accumulated()
    assert not other.closed
    accept(other, [0], [3.0])
    assert_rows(takes[1].result(TIMEOUT), [0], [2.0])


def test_closing_the_handle_of_the_oldest_take_serves_the_next_take(make):
    shared = make.shared_name()
    one, other = (make.sparse("float32", (5, 1), shared_name=shared) for _ in range(2))
    one.submit_take(3)
    take = other.submit_take(1)
    accept(other, [0], [3.0])
    assert other.global_step == 0
    one.close()
    assert other.global_step == 1
    assert_rows(take.result(TIMEOUT), [0], [3.0])


def test_closing_the_last_handle_closes_the_accumulator(make):
    shared = make.shared_name()
    one, other = (make.sparse("float32", (5, 1), shared_name=shared) for _ in range(2))
    accept(one, [0], [1.0])
    assert one.close() == 0
    assert other.num_accumulated() == 1
    assert other.close() == 1


def test_close_for_all_closes_every_handle(make):
    shared = make.shared_name()
    one, other = (make.sparse("float32", (5, 1), shared_name=shared) for _ in range(2))
    take = other.submit_take(2)
    accept(one, [0], [1.0])
    assert one.close(for_all=True) == 1
    assert other.closed
    assert isinstance(take.exception(TIMEOUT), gq.CancelledError)
    with pytest.raises(gq.ClosedError):
        apply(other, [0], [1.0])


def test_close_for_all_on_a_closed_handle_leaves_the_others_open(make):
    name = make.shared_name()
    closed, other = (make.sparse("float32", (5, 1), shared_name=name) for _ in range(2))
    accept(other, [0], [1.0])
    closed.close()
    assert closed.close(for_all=True) == 0
    assert not other.closed
    assert_rows(other.take_grad(1, timeout=0), [0], [1.0])


def test_close_ends_wait_published(acc, run_thread):
    waiting = run_thread(acc.wait_published, 5)
    acc.close()
    with pytest.raises((gq.CancelledError, gq.ClosedError)):
        waiting.result()


@pytest.mark.parametrize("target", [name for name in TARGETS if name != "ray"], indirect=True)
@pytest.mark.filterwarnings("ignore::pytest.PytestUnraisableExceptionWarning")  # Callbacks only print Ctrl-C.
def test_second_close_finishes_a_close_interrupted_at_any_point(make):
    entry, was_cut_off = 0, True
    while was_cut_off:
        acc = make.sparse("float32", (5, 1))
        take = acc.submit_take(1)
        was_cut_off = cut_off(acc.close, entry)
        acc.close()
        assert isinstance(take.exception(TIMEOUT), gq.CancelledError), f"at function {entry}"
        entry += 1
    assert entry > 5


@only_local("its lock is within reach here")
def test_wait_published_succeeds_if_close_immediately_follows_publish(acc, run_thread):
    round_ = acc._client._state
    waiting = run_thread(acc.wait_published, 1)
    wait_until(lambda: round_.publication._line, "a thread that waits")
    with round_._lock:  # The waiting thread wakes only after both calls.
        acc.publish(1)
        acc.close()
    assert waiting.result() == 1


@only_local("its lock is within reach here")
def test_blocked_apply_is_cancelled_if_close_immediately_follows_a_take(make, run_thread):
    acc = make.sparse("float32", (None, 1), max_bytes=30_000, on_full="block", compact=False)
    gradient = np.arange(2000), np.ones((2000, 1), np.float32)
    accept(acc, *gradient)
    round_ = acc._client._state
    waiting = run_thread(acc.apply_grad, *gradient)
    wait_until(lambda: round_.budget._line, "an apply that waits")
    with round_._lock:
        acc.take_grad(1)
        acc.close()
    assert isinstance(waiting.error(), gq.CancelledError)
