"""`global_step`, publishing, `rounds` and worker handles (docs/guarantees.md, "Steps")."""

import copy
import pickle

import numpy as np
import pytest

import gradquorum as gq
from tests.support import (
    TIMEOUT,
    accept,
    apply,
    assert_rows,
    column,
    failing_merges,
    unchanged,
    wait_for_waiters,
)


@pytest.mark.parametrize("step", [5, np.int8(5), np.uint64(5), np.array(5), -3, 2**63 - 1, -(2**63)])
def test_set_global_step_sets_any_int64(acc, step):
    acc.set_global_step(step)
    assert acc.global_step == int(step)
    assert type(acc.global_step) is int


@pytest.mark.parametrize("step", [2**63, -(2**63) - 1, 1.0, True, "1", None, [1], np.array([1])])
def test_set_global_step_rejects_non_int64_values(acc, step):
    with unchanged(acc), pytest.raises(gq.InvalidArgumentError):
        acc.set_global_step(step)


def test_set_global_step_accepts_tensorflow_keyword_arguments(acc):
    acc.set_global_step(3, name="set")
    acc.set_global_step(new_global_step=4)
    assert acc.num_accumulated(name="count") == 0
    assert acc.global_step == 4


def test_step_past_int64_raises_and_never_wraps(acc):
    acc.set_global_step(2**63 - 1)
    accept(acc, [0], [1.0])
    with unchanged(acc), pytest.raises((gq.GradQuorumError, OverflowError)):
        acc.take_grad(1, timeout=0)
    acc.set_global_step(3)
    assert_rows(acc.take_grad(1, timeout=0), [0], [1.0])


def test_publish_defaults_to_the_current_step(acc):
    assert acc.published_step == 0
    acc.set_global_step(4)
    assert acc.published_step == 0
    assert acc.publish() == 4
    assert acc.published_step == 4


def test_publish_accepts_an_explicit_step(acc):
    assert acc.publish(7) == 7
    assert acc.publish(np.int32(9)) == 9
    assert (acc.published_step, acc.global_step) == (9, 0)
    assert type(acc.published_step) is int


@pytest.mark.parametrize("step", [1.0, True, "1", 2**63, [1]])
def test_publish_rejects_an_invalid_step(acc, step):
    with unchanged(acc), pytest.raises(gq.InvalidArgumentError):
        acc.publish(step)


def test_wait_published_returns_at_once_for_a_published_step(acc):
    acc.publish(3)
    assert acc.wait_published(2, timeout=0) == 3
    assert acc.wait_published(3, timeout=0) == 3


def test_wait_published_waits_for_the_step(acc, run_thread):
    waits = [run_thread(acc.wait_published, step, timeout=TIMEOUT) for step in (1, 2, 2)]
    acc.publish(1)
    assert waits[0].result() >= 1
    assert waits[1].running
    acc.publish(2)
    assert [wait.result() for wait in waits[1:]] == [2, 2]


def test_wait_published_timeout_reports_have_and_need(acc):
    acc.publish(3)
    for timeout in (0, 0.01):
        with unchanged(acc), pytest.raises(gq.DeadlineExceededError) as caught:
            acc.wait_published(5, timeout=timeout)
        assert (caught.value.have, caught.value.need) == (3, 5)


@pytest.mark.parametrize("arguments", [("1",), (1.0,), (None,), (True,)])
def test_wait_published_rejects_an_invalid_step(acc, arguments):
    with pytest.raises(gq.InvalidArgumentError):
        acc.wait_published(*arguments, timeout=0)


def test_rounds_publishes_after_each_loop_body(acc):
    seen = []
    accept(acc, [0], [1.0])
    for grad in acc.rounds(1):
        seen.append((grad.step, acc.published_step, acc.global_step))
        if grad.step == 2:
            break
        accept(acc, [0], [2.0])
    assert seen == [(0, 0, 1), (1, 1, 2), (2, 2, 3)]


def test_rounds_stops_after_num_rounds_and_publishes_the_last_step(acc):
    accept(acc, [0], [1.0])
    for grad in acc.rounds(1, num_rounds=2):
        assert acc.published_step == grad.step
        accept(acc, [0], [2.0])
    assert (acc.published_step, acc.global_step, acc.num_accumulated()) == (2, 2, 1)


@pytest.mark.parametrize("number", [-1, 1.5, "2"])
def test_invalid_num_rounds_raises_at_once(acc, number):
    with pytest.raises(gq.InvalidArgumentError, match="num_rounds"):
        acc.rounds(1, num_rounds=number)


def test_rounds_publishes_the_step_left_unpublished_by_a_break(acc):
    accept(acc, [0], [1.0])
    for _ in acc.rounds(1):
        saved = acc.state_dict()
        break
    assert (acc.global_step, acc.published_step) == (1, 0)
    for restore in (False, True):
        if restore:
            acc.load_state_dict(saved)
        with pytest.raises(gq.DeadlineExceededError):
            next(acc.rounds(1, timeout=0))
        assert acc.published_step == 1


def test_rounds_publishes_an_undelivered_round_only_after_the_loop_body(acc, engine):
    accept(acc, [0], [1.0])
    with failing_merges(engine), pytest.raises(MemoryError):
        acc.take_grad(1, timeout=0)
    assert acc.global_step == 1
    published = []
    for _ in acc.rounds(1, timeout=0):
        published.append(acc.published_step)
        accept(acc, [0], [1.0])
        if len(published) == 2:
            acc.close()
    assert published == [0, 1]


def test_rounds_publishes_the_step_of_the_parameters_not_the_current_one(acc):
    accept(acc, [0], [1.0])
    rounds = acc.rounds(1)
    next(rounds)
    accept(acc, [0], [2.0])
    acc.take_grad(1, timeout=0)  # Another caller advances the step to 2.
    later = acc.submit_take(9)  # This take keeps the next round open until it is cancelled.
    accept(acc, [0], [3.0])
    later.cancel()
    next(rounds)
    assert acc.published_step == 1


def test_rounds_keeps_the_step_published_by_a_rollback_in_the_loop_body(acc):
    acc.set_global_step(6)
    accept(acc, [0], [1.0])
    rounds = acc.rounds(1)
    next(rounds)
    acc.set_global_step(2)
    acc.publish()
    accept(acc, [0], [1.0])
    assert next(rounds).step == acc.published_step == 2


def test_rounds_ends_when_closed_while_it_waits(acc, run_thread):
    rounds = run_thread(lambda: [grad.num_gradients for grad in acc.rounds(1)])
    accept(acc, [0], [1.0])
    assert acc.wait_published(1, timeout=TIMEOUT) == 1
    wait_for_waiters(acc, 1)
    acc.close()
    assert rounds.result() == [1]


def test_rounds_raises_at_the_deadline_of_each_take(acc):
    accept(acc, [0], [1.0])
    rounds = acc.rounds(1, timeout=0)
    assert next(rounds).num_gradients == 1
    with pytest.raises(gq.DeadlineExceededError):
        next(rounds)


def test_gradient_for_the_published_step_is_stale_until_the_next_publish(acc):
    accept(acc, [0], [1.0])
    acc.take_grad(1, timeout=0)  # The chief has not updated the parameters yet.
    assert (acc.published_step, acc.global_step) == (0, 1)
    assert apply(acc, [0], [1.0], local_step=acc.published_step - 1).status is gq.ApplyStatus.STALE
    with pytest.warns(gq.StaleGradientWarning):
        assert acc.apply_grad([0], column(1), local_step=acc.published_step).status is gq.ApplyStatus.STALE
    acc.publish()
    assert acc.apply_grad([0], column(1), local_step=acc.published_step)


def test_worker_handle_keeps_identity_sequence_and_step(acc):
    acc.publish(3)
    acc.set_global_step(3)
    worker = acc.worker("a")
    assert worker.name == "a"
    assert worker.begin() == 3
    assert worker.step == 3
    for expected in range(3):
        assert worker.apply_grad([0], column(1))
        assert acc.last_sequence("a") == expected
    assert acc.take_grad(3, timeout=0).workers == ("a",)
    receipt = worker.apply_grad([0], column(1))
    assert (receipt.status, receipt.lag) == (gq.ApplyStatus.STALE, 1)
    acc.publish()
    assert worker.begin() == 4
    assert worker.apply_indexed_slices_grad(gq.IndexedSlices(column(1), [0]))


def test_restarted_worker_continues_with_the_next_sequence(acc):
    accept(acc, [0], [1.0], worker="a", sequence=17)
    worker = acc.worker("a")
    worker.begin()
    assert worker.apply_grad([0], column(1))
    assert acc.last_sequence("a") == 18


def test_stale_gradient_at_step_0_does_not_warn_after_begin(acc):
    worker = acc.worker("a")
    worker.begin()
    acc.set_global_step(1)
    for ids in ([0], np.array([0])):
        assert worker.apply_grad(ids, column(1)).status is gq.ApplyStatus.STALE  # warnings are errors here


def test_worker_that_never_calls_begin_warns_once_about_stale_gradients(acc):
    acc.set_global_step(7)
    acc.publish()
    worker = acc.worker("a")
    assert worker.apply_grad([0], column(1))
    acc.take_grad(1, timeout=0)
    with pytest.warns(gq.StaleGradientWarning, match=r"worker 'a'.*is at step 8. Call begin\(\)") as caught:
        assert worker.apply_grad([0], column(1)).lag == 1
    assert caught[0].filename == __file__
    assert worker.apply_grad([0], column(1)).lag == 1  # There is no second warning.


def test_worker_continues_after_a_failed_apply(acc):
    worker = acc.worker("a")
    worker.begin()
    with pytest.raises(gq.InvalidArgumentError):
        worker.apply_grad([9], column(1))
    assert worker.apply_grad([1], column(1))
    assert worker.apply_grad([1], column(1))
    assert acc.num_accumulated() == 2


def test_worker_keeps_its_sequence_when_a_nonfinite_gradient_raises(make):
    worker = make.sparse("float32", on_nonfinite="raise").worker("a")
    with pytest.raises(gq.InvalidArgumentError, match="finite"):
        worker.apply_grad([0], column(np.nan))
    assert worker.sequence == 0
    assert worker.apply_grad([0], column(1))


@pytest.mark.parametrize("again", [copy.copy, copy.deepcopy, pickle.dumps])
def test_worker_handle_cannot_be_copied_or_pickled(acc, again):
    with pytest.raises(TypeError, match=r"call worker\('a'\) in the receiving process"):
        again(acc.worker("a"))


def test_leave_and_context_manager_close_the_worker_handle(acc):
    with acc.worker("a") as worker:
        worker.begin()
        worker.apply_grad([0], column(1))
        assert acc.num_workers == 1
    assert acc.num_workers == 0
    for ids in ([0], np.array([0])):
        with pytest.raises(gq.ClosedError):
            worker.apply_grad(ids, column(1))
    assert acc.num_accumulated() == 1
    other = acc.worker(2)
    other.leave()
    assert acc.num_workers == 0


@pytest.mark.filterwarnings("ignore::gradquorum.StaleGradientWarning")
def test_timeouts_name_the_step_that_the_chief_has_not_published(make):
    acc = make.sparse("float32", (2, 1))
    worker = acc.worker("w")
    worker.begin()
    worker.apply_grad([0], [[1.0]])
    acc.take_grad(1)
    with pytest.raises(gq.DeadlineExceededError, match="have step 0, need step 1"):
        acc.wait_published(1, timeout=0)
    assert not acc.apply_grad([0], [[1.0]], local_step=0, worker="w")
    with pytest.raises(gq.DeadlineExceededError, match=r"step 1 is not published: .* call publish\(\)"):
        acc.take_grad(1, timeout=0)
    acc.publish()
    with pytest.raises(gq.DeadlineExceededError, match="since the round began") as caught:
        acc.take_grad(1, timeout=0)
    assert "publish" not in str(caught.value)
