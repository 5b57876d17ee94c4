"""Expected workers, the limit of gradients per worker, and takes whose quorum has become unreachable.

See docs/guarantees.md, "Membership".
"""

import time

import pytest

import gradquorum as gq
from tests.support import TIMEOUT, accept, apply, assert_rows, round_of, unchanged


@pytest.fixture
def acc(make):
    """An accumulator that expects two workers, each with at most one gradient per round."""
    return make.sparse("float32", (5, 1), expected_workers=2, max_per_worker=1)


@pytest.mark.parametrize("number", [3, 2**40])
def test_num_required_above_the_total_worker_limit_raises_at_once(acc, number):
    for take in (acc.take_grad, acc.submit_take):
        with unchanged(acc), pytest.raises(gq.InvalidArgumentError, match="num_required"):
            take(number)


def test_num_required_equal_to_the_total_worker_limit_is_accepted(make):
    acc = make.sparse("float32", (5, 1), expected_workers=2, max_per_worker=3)
    future = acc.submit_take(6)
    for worker in (1, 2):
        for _ in range(3):
            accept(acc, [0], [1.0], worker=worker)
    assert future.result(TIMEOUT).num_gradients == 6


def test_apply_beyond_max_per_worker_is_rejected_and_changes_nothing(acc):
    future = acc.submit_take(2)
    accept(acc, [0], [1.0], worker="a")
    with unchanged(acc):
        receipt = apply(acc, [0], [9.0], worker="a")
    assert receipt.status is gq.ApplyStatus.REFUSED
    assert not receipt
    assert receipt.num_accumulated == 1
    assert not future.done()
    accept(acc, [0], [3.0], worker="b")
    assert_rows(future.result(TIMEOUT), [0], [2.0])


def test_max_per_worker_counts_per_round(acc):
    for _ in range(3):
        accept(acc, [0], [1.0], worker="a")
        acc.take_grad(1, timeout=0)
    accept(acc, [0], [1.0], worker="a")
    acc.discard()
    accept(acc, [0], [1.0], worker="a")


def test_gradients_left_by_an_exact_take_count_toward_max_per_worker(make):
    acc = make.sparse("float32", (5, 1), max_per_worker=1, compact=False)
    accept(acc, [0], [1.0], worker="a")
    accept(acc, [0], [2.0], worker="b")
    acc.take_grad(1, timeout=0, exact=True)
    assert apply(acc, [0], [1.0], worker="b").status is gq.ApplyStatus.REFUSED
    accept(acc, [0], [1.0], worker="a")


def test_max_per_worker_applies_without_expected_workers(make):
    acc = make.sparse("float32", (5, 1), max_per_worker=2)
    accept(acc, [0], [1.0], worker="a")
    accept(acc, [0], [1.0], worker="a")
    assert apply(acc, [0], [1.0], worker="a").status is gq.ApplyStatus.REFUSED


def test_stale_gradient_does_not_count_toward_max_per_worker(acc):
    assert apply(acc, [0], [1.0], worker="a", local_step=-1).status is gq.ApplyStatus.STALE
    accept(acc, [0], [1.0], worker="a")


def test_max_per_worker_requires_a_worker_name(acc):
    with unchanged(acc), pytest.raises(gq.InvalidArgumentError, match="worker"):
        apply(acc, [0], [1.0])


def test_wait_for_workers_returns_when_enough_have_joined(acc, run_thread):
    waiting = run_thread(lambda: acc.wait_for_workers(2, timeout=TIMEOUT))
    acc.worker("a")
    acc.worker("a")
    with pytest.raises(gq.DeadlineExceededError, match="have 1, need 2") as caught:
        acc.wait_for_workers(2, timeout=0.02)
    assert (caught.value.have, caught.value.need) == (1, 2)
    assert acc.wait_for_workers(1, timeout=0) == 1
    acc.worker("b")
    assert waiting.result() == 2


def test_wait_for_workers_raises_on_close(acc, run_thread):
    waiting = run_thread(acc.wait_for_workers, 1)
    time.sleep(0.05)
    acc.close()
    assert isinstance(waiting.error(), gq.CancelledError | gq.ClosedError)  # ClosedError if the wait had not begun
    with pytest.raises(gq.ClosedError):
        acc.wait_for_workers(1)


def test_worker_can_leave_after_its_handle_is_closed(make):
    options = {"shared_name": "left by a closed handle", "expected_workers": 2, "max_per_worker": 1}
    first, second = (make.sparse("float32", (5, 1), **options) for _ in range(2))
    worker, _other = first.worker("a"), second.worker("b")
    first.close()
    worker.leave()
    assert second.num_workers == 1
    with pytest.raises(gq.UnavailableError, match=r"left: 'a'$"):
        second.take_grad(2)


def test_waiting_take_fails_as_soon_as_too_few_workers_remain(acc):
    a, _b = acc.worker("a"), acc.worker("b")
    future = acc.submit_take(2)
    a.leave()
    error = future.exception(TIMEOUT)
    assert isinstance(error, gq.UnavailableError)
    assert (error.live, error.needed, tuple(error.left)) == (1, 2, ("a",))
    assert error.outcome_known
    for words in ("1", "2", "'a'"):
        assert words in str(error)


def test_waiting_take_fails_when_the_last_worker_joins_and_too_few_remain(acc):
    future = acc.submit_take(2)
    acc.worker("a").leave()
    assert not future.done()
    acc.worker("b")
    assert isinstance(future.exception(TIMEOUT), gq.UnavailableError)


def test_new_take_fails_at_once_when_too_few_workers_remain(acc):
    acc.worker("a").leave()
    acc.worker("b").leave()
    with unchanged(acc), pytest.raises(gq.UnavailableError) as caught:
        acc.take_grad(1)
    assert (caught.value.live, caught.value.needed) == (0, 1)
    assert set(caught.value.left) == {"a", "b"}


def test_gradient_still_counts_after_its_worker_leaves(acc):
    a, b = acc.worker("a"), acc.worker("b")
    a.begin()
    b.begin()
    a.apply_grad([0], [[1.0]])
    future = acc.submit_take(2)
    a.leave()
    assert not future.done()
    b.apply_grad([0], [[3.0]])
    assert_rows(future.result(TIMEOUT), [0], [2.0])
    with pytest.raises(gq.UnavailableError):
        acc.take_grad(2)
    b.begin()
    assert not acc.submit_take(1).done()


def test_take_fails_when_the_gradient_of_a_departed_worker_is_discarded(acc):
    accept(acc, [0], [1.0], worker="a")
    worker = acc.worker("a")
    acc.worker("b")
    future = acc.submit_take(2)
    worker.leave()
    assert not future.done()
    acc.discard()
    assert isinstance(future.exception(TIMEOUT), gq.UnavailableError)


def test_take_with_an_unreachable_quorum_unblocks_the_next_take(acc):
    a = acc.worker("a")
    acc.worker("b")
    hopeless, other = acc.submit_take(2), acc.submit_take(1)
    a.leave()
    accept(acc, [0], [1.0], worker="b")
    assert isinstance(hopeless.exception(TIMEOUT), gq.UnavailableError)
    assert_rows(other.result(TIMEOUT), [0], [1.0])


def test_take_waits_until_all_expected_workers_have_joined(acc):
    acc.worker("a").leave()
    with pytest.raises(gq.DeadlineExceededError):
        acc.take_grad(2, timeout=0.01)


def test_rejoined_worker_is_live_again(acc):
    acc.worker("a").leave()
    acc.worker("b")
    acc.worker("a")
    future = acc.submit_take(2)
    accept(acc, [0], [1.0], worker="a")
    accept(acc, [0], [3.0], worker="b")
    assert_rows(future.result(TIMEOUT), [0], [2.0])


def test_second_leave_does_not_remove_the_successor(acc):
    first = acc.worker("a")
    first.leave()
    acc.worker("a")
    first.leave()
    assert acc.num_workers == 1


def test_leave_of_a_replaced_worker_does_not_remove_the_successor(acc):
    slow, other = acc.worker("a"), acc.worker("b")
    successor = acc.worker("a")
    take = acc.submit_take(2)
    slow.leave()
    assert acc.num_workers == 2
    with pytest.raises(gq.ClosedError):
        slow.begin()
    for worker in (successor, other):
        worker.apply_grad([0], [[1.0]])
    assert take.result(TIMEOUT).workers == ("a", "b")
    successor.leave()
    assert acc.num_workers == 1


def test_worker_leaves_if_its_successor_was_dropped_or_has_left(acc):
    with acc.worker("a"):
        acc.worker("a")
    assert acc.num_workers == 0
    with acc.worker("a") as first:
        successor = acc.worker("a")
        successor.leave()
        first.apply_grad([0], [[1.0]])  # Applying makes the worker live again.
    assert acc.num_workers == 0


@pytest.mark.no_ray
def test_rejoining_clears_the_previous_reason_for_leaving(acc):
    acc.worker("a")
    round_of(acc).leave("a", "has lost its connection")  # A server does this when a worker process dies.
    acc.worker("b")
    with pytest.raises(gq.UnavailableError, match=r"left: 'a' has lost its connection$"):
        acc.take_grad(2)
    acc.worker("a").leave()
    with pytest.raises(gq.UnavailableError, match=r"left: 'a'$"):
        acc.take_grad(2)


def test_worker_joins_by_applying_a_gradient(acc):
    assert acc.num_workers == 0
    accept(acc, [0], [1.0], worker="a")
    accept(acc, [0], [1.0], worker="b")
    assert acc.num_workers == 2


def test_worker_rejoins_by_applying_a_duplicate(acc):
    accept(acc, [0], [1.0], worker="a", sequence=0)
    acc.worker("a").leave()
    assert apply(acc, [0], [1.0], worker="a", sequence=0).status is gq.ApplyStatus.DUPLICATE
    assert acc.num_workers == 1


def test_failed_apply_does_not_register_the_worker(acc):
    with unchanged(acc), pytest.raises(gq.InvalidArgumentError):
        apply(acc, [9], [1.0], worker="a")


@pytest.mark.parametrize("options", [{"expected_workers": 2}, {"max_per_worker": 1}, {}])
def test_take_keeps_waiting_unless_expected_workers_and_max_per_worker_are_set(make, options):
    acc = make.sparse("float32", (5, 1), **options)
    a, b = acc.worker("a"), acc.worker("b")
    future = acc.submit_take(2)
    a.leave()
    b.leave()
    with pytest.raises(gq.DeadlineExceededError):
        acc.take_grad(10, timeout=0)
    assert not future.done()
    accept(acc, [0], [1.0], worker="a")
    accept(acc, [0], [3.0], worker="c")
    assert future.result(TIMEOUT).num_gradients == 2


def test_second_leave_finishes_an_interrupted_leave(acc, monkeypatch):
    def interrupted(target, worker, finished_at):
        raise KeyboardInterrupt

    with acc.worker("a") as worker:
        with monkeypatch.context() as patch, pytest.raises(KeyboardInterrupt):
            patch.setattr(type(acc._client), "leave", interrupted)
            worker.leave()
        assert acc.num_workers == 1
    assert acc.num_workers == 0


def test_worker_with_a_5001_digit_name_can_leave(acc):
    long, _b = acc.worker(10**5000), acc.worker("b")
    future = acc.submit_take(2)
    long.leave()
    error = future.exception(TIMEOUT)
    assert isinstance(error, gq.UnavailableError)
    assert error.left == (10**5000,)
    accept(acc, [0], [1.0], worker="b")
