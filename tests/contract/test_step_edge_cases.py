"""Steps, receipts and waiting: situations that went wrong in other libraries."""

import threading

import numpy as np
import pytest

import gradquorum as gq
from gradquorum import ApplyStatus
from tests.support import (
    INVALID_GRADIENTS,
    TIMEOUT,
    accept,
    apply,
    assert_rows,
    column,
    times,
    unchanged,
)


def test_loop_with_the_default_local_step_warns_and_explains_its_timeout(acc):
    assert acc.apply_grad([0], column(1))
    acc.take_grad(1, timeout=0)
    with pytest.warns(gq.StaleGradientWarning):
        assert acc.apply_grad([0], column(1)).status is ApplyStatus.STALE
    with pytest.raises(gq.DeadlineExceededError) as caught:
        acc.take_grad(1, timeout=0.01)
    assert (caught.value.have, caught.value.need, caught.value.num_stale) == (0, 1, 1)
    for words in ("have 0", "need 1", "1 dropped as stale"):
        assert words in str(caught.value)


def test_invalid_stale_gradient_still_raises(acc):
    acc.set_global_step(3)
    for ids, values, words in INVALID_GRADIENTS:
        with unchanged(acc), pytest.raises(gq.InvalidArgumentError, match=words):
            acc.apply_grad(ids, np.float32(values), local_step=2)


def test_num_required_does_not_wrap(acc):
    accept(acc, [0], [1.0])
    for number in (2**31, 2**32 + 1):
        with unchanged(acc), pytest.raises(gq.DeadlineExceededError) as caught:
            acc.take_grad(number, timeout=0)
        assert caught.value.need == number


def test_take_fails_at_once_when_the_live_workers_cannot_reach_the_quorum(make):
    acc = make.sparse("float32", (5, 1), expected_workers=64, max_per_worker=1)
    workers = [acc.worker(number) for number in range(64)]
    future = acc.submit_take(60)
    for worker in workers[:4]:
        worker.leave()
    assert not future.done()
    for worker in workers[4:27]:
        worker.leave()
    error = future.exception(TIMEOUT)
    assert isinstance(error, gq.UnavailableError)
    assert error.needed == 60
    with pytest.raises(gq.UnavailableError) as caught:
        acc.take_grad(60)
    assert (caught.value.live, caught.value.needed) == (37, 60)
    assert sorted(caught.value.left) == list(range(27))
    for words in ("37", "60", "0, 1, 2, 3, 4 and 22 more"):
        assert words in str(caught.value)


def test_timed_out_take_changes_nothing(acc):
    with unchanged(acc), pytest.raises(gq.DeadlineExceededError):
        acc.take_grad(1, timeout=0.05)
    accept(acc, [0], [1.0])
    assert_rows(acc.take_grad(1, timeout=0), [0], [1.0])


def test_writing_to_a_result_affects_neither_inputs_nor_later_takes(acc):
    values = column(4.0)
    apply(acc, [0], values)
    taken = acc.take_grad(1, timeout=0)
    taken.values[:] = taken.indices[:] = taken.counts[:] = 3
    taken.shape[:] = 0
    assert values[0, 0] == 4.0
    assert list(acc.shape) == [5, 1]
    accept(acc, [0], [4.0])
    again = acc.take_grad(1, timeout=0)
    assert_rows(again, [0], [4.0])
    np.testing.assert_array_equal(again.shape, [5, 1])


@pytest.mark.slow
def test_two_tables_of_a_group_hold_the_same_gradients(make, run_thread, target):
    spec = gq.SparseSpec("float64", (16, 1), "SUM")
    group = make.group({"one": spec, "other": spec})
    stop = threading.Event()

    def work(number):
        worker = group.worker(number)
        while not stop.is_set():
            gradient = ([number], np.full((1, 1), 2.0**number))
            worker.begin()
            worker.apply({"one": gradient, "other": gradient})

    workers = [run_thread(work, number) for number in range(16)]
    try:
        for taken in group.rounds(12, timeout=TIMEOUT):
            np.testing.assert_array_equal(taken["one"].indices, taken["other"].indices)
            np.testing.assert_array_equal(taken["one"].values, taken["other"].values)
            np.testing.assert_array_equal(taken["one"].counts, taken["other"].counts)
            assert taken.num_gradients >= 12
            if taken.step == times(60, target):
                break
    finally:
        stop.set()
    for worker in workers:
        worker.result()


@pytest.mark.slow
def test_gradients_from_old_parameters_are_never_accepted(make, run_thread, target):
    acc = make.sparse("float64", (1, 1), compact=False)
    parameters = {"version": 0}
    stop = threading.Event()

    def work():
        worker = acc.worker(threading.get_ident())
        while not stop.is_set():
            worker.begin()
            worker.apply_grad([0], [[float(parameters["version"])]])  # never older than the step

    workers = [run_thread(work) for _ in range(3)]
    old = 0
    try:
        for taken in acc.rounds(3, timeout=TIMEOUT):
            old += float(taken.values[0, 0]) < taken.step
            parameters["version"] = taken.step + 1
            if taken.step == times(200, target):
                break
    finally:
        stop.set()
    for worker in workers:
        worker.result()
    assert old == 0
