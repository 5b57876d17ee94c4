"""A take interrupted during its merge leaves its round to the next take (docs/guarantees.md, "Take")."""

import asyncio
import threading

import numpy as np
import pytest

import gradquorum as gq
from tests.support import TIMEOUT, GatedMerges, accept, apply, assert_rows, failing_merges, only_local


def _lose_one_delivery(acc, engine, values=(1.0, 3.0), error=MemoryError):
    for value in values:
        accept(acc, [0], [value])
    with failing_merges(engine, error), pytest.raises(error):
        acc.take_grad(len(values), timeout=0)


@only_local("in a server only a lack of memory cuts a merge off")
@pytest.mark.parametrize("error", [MemoryError, KeyboardInterrupt, SystemExit, RuntimeError])
def test_interrupted_merge_advances_the_step_and_keeps_the_round(acc, engine, error):
    _lose_one_delivery(acc, engine, error=error)
    assert (acc.global_step, acc.num_accumulated(), acc.num_undelivered) == (1, 0, 1)
    accept(acc, [0], [9.0])
    assert_rows(acc.take_grad(1, timeout=0), [0], [2.0])
    assert acc.global_step == 1
    assert_rows(acc.take_grad(1, timeout=0), [0], [9.0])


def test_next_take_gets_only_the_undelivered_round_and_keeps_the_step(acc, engine):
    _lose_one_delivery(acc, engine)
    accept(acc, [0], [100.0])
    again = acc.take_grad(1, timeout=0)
    assert_rows(again, [0], [2.0])
    assert (again.num_gradients, again.step) == (2, 0)
    assert (acc.global_step, acc.num_accumulated(), acc.num_undelivered) == (1, 1, 0)
    assert_rows(acc.take_grad(1, timeout=0), [0], [100.0])
    assert acc.global_step == 2


@pytest.mark.parametrize("number", [1, 3, 2**40])
def test_next_take_gets_the_undelivered_round_for_any_num_required(acc, engine, number):
    _lose_one_delivery(acc, engine)
    assert_rows(acc.take_grad(number, timeout=0), [0], [2.0])


def test_exact_take_gets_the_whole_undelivered_round(make, engine):
    acc = make.sparse("float32", (5, 1), compact=False)
    _lose_one_delivery(acc, engine)
    assert acc.take_grad(1, timeout=0, exact=True).num_gradients == 2


def test_undelivered_round_stays_first_after_repeated_failures(acc, engine):
    _lose_one_delivery(acc, engine)
    accept(acc, [0], [100.0])
    for _ in range(3):
        with failing_merges(engine), pytest.raises(MemoryError):
            acc.take_grad(1, timeout=0)
        assert (acc.num_undelivered, acc.num_accumulated(), acc.global_step) == (1, 1, 1)
    assert_rows(acc.take_grad(1, timeout=0), [0], [2.0])


@pytest.mark.no_ray
def test_undelivered_round_goes_to_a_waiting_take(acc, engine):
    gates = GatedMerges(engine)
    with gates:
        first = acc.submit_take(1)
        accept(acc, [0], [1.0])
        assert gates.begun.wait(TIMEOUT)
        second = acc.submit_take(5)
        merge = gates._merge
        calls = iter([_raise_memory_error])
        gates._merge = lambda *args, **kwargs: next(calls, merge)(*args, **kwargs)
        gates.gate.set()
        with pytest.raises(MemoryError):
            first.result(TIMEOUT)
        assert_rows(second.result(TIMEOUT), [0], [1.0])
    assert (acc.num_undelivered, acc.global_step) == (0, 1)


@pytest.mark.no_ray
def test_two_undelivered_rounds_are_counted_and_delivered_in_order(acc, engine):
    gates = GatedMerges(engine)
    with gates:
        takes = [acc.submit_take(1), acc.submit_take(1)]
        accept(acc, [0], [1.0])
        accept(acc, [0], [2.0])
        assert gates.begun.wait(TIMEOUT)
        gates._merge, merge = _raise_memory_error, gates._merge
        gates.gate.set()
        for take in takes:
            with pytest.raises(MemoryError):
                take.result(TIMEOUT)
        gates._merge = merge
        assert (acc.num_undelivered, acc.global_step) == (2, 2)
        assert_rows(acc.take_grad(1, timeout=0), [0], [1.0])
        assert acc.num_undelivered == 1
        assert_rows(acc.take_grad(1, timeout=0), [0], [2.0])
    assert (acc.num_undelivered, acc.global_step) == (0, 2)


def _raise_memory_error(*args, **kwargs):
    raise MemoryError("injected")


def test_gradients_of_the_old_step_are_stale_while_a_round_is_undelivered(acc, engine):
    _lose_one_delivery(acc, engine)
    assert apply(acc, [0], [1.0], local_step=-1).status is gq.ApplyStatus.STALE
    accept(acc, [0], [1.0], local_step=1)


def test_discard_keeps_undelivered_rounds(acc, engine):
    _lose_one_delivery(acc, engine)
    accept(acc, [0], [100.0])
    assert acc.discard() == 1
    assert acc.num_undelivered == 1
    assert_rows(acc.take_grad(1, timeout=0), [0], [2.0])


def test_close_reports_undelivered_and_open_gradients_as_discarded(acc, engine):
    _lose_one_delivery(acc, engine)
    accept(acc, [0], [100.0])
    assert acc.close() == 3


def test_failed_merge_in_submit_take_keeps_the_round(acc, engine):
    with failing_merges(engine):
        future = acc.submit_take(1)
        accept(acc, [0], [1.0])
        with pytest.raises(MemoryError):
            future.result(TIMEOUT)
    assert (acc.num_undelivered, acc.global_step) == (1, 1)
    assert_rows(acc.take_grad(1, timeout=0), [0], [1.0])


async def cancelled_during(merges, acc):
    """Start an async take of one gradient, and cancel it once its merge has begun."""
    task = asyncio.ensure_future(acc.take_grad_async(1))
    await asyncio.sleep(0)
    accept(acc, [0], [5.0])
    while not merges.begun.is_set():
        await asyncio.sleep(0)
    task.cancel()
    with pytest.raises(asyncio.CancelledError):
        await task


@pytest.mark.no_ray
def test_async_take_cancelled_during_the_merge_keeps_the_round(acc, engine):
    async def cancel_during_the_merge():
        await cancelled_during(merges, acc)
        merges.gate.set()

    with GatedMerges(engine) as merges:
        asyncio.run(asyncio.wait_for(cancel_during_the_merge(), TIMEOUT))
        assert_rows(acc.take_grad(1, timeout=TIMEOUT), [0], [5.0])
    assert (acc.num_undelivered, acc.global_step) == (0, 1)


@pytest.mark.no_ray
def test_close_counts_the_round_of_an_async_take_cancelled_during_the_merge(acc, engine):
    async def cancel_during_the_merge():
        await cancelled_during(merges, acc)
        opening = threading.Timer(0.05, merges.gate.set)
        opening.start()
        assert acc.close() == 1
        opening.join()

    with GatedMerges(engine) as merges:
        asyncio.run(asyncio.wait_for(cancel_during_the_merge(), TIMEOUT))


def test_dense_take_interrupted_during_the_merge_keeps_the_round(make, engine):
    acc = make.dense("float32", (2,))
    acc.apply_grad([1.0, 2.0])
    with failing_merges(engine, kind="dense"), pytest.raises(MemoryError):
        acc.take_grad(1, timeout=0)
    assert acc.num_undelivered == 1
    np.testing.assert_array_equal(acc.take_grad(9, timeout=0), [1, 2])
