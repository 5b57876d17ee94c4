"""Takes as futures and coroutines (docs/guarantees.md, "Take")."""

import asyncio
import concurrent.futures
import contextlib
import gc
import threading
import weakref

import numpy as np
import pytest

import gradquorum as gq
from gradquorum.targets.futures import TakeFuture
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
    unchanged,
    wait_for_waiters,
    wait_until,
)


def run(coroutine):
    return asyncio.run(asyncio.wait_for(coroutine, TIMEOUT))


def test_submit_take_returns_a_future_that_completes_at_the_quorum(acc):
    future = acc.submit_take(2)
    assert isinstance(future, concurrent.futures.Future)
    accept(acc, [0], [1.0])
    assert not future.done()
    accept(acc, [0], [3.0])
    assert_rows(future.result(TIMEOUT), [0], [2.0])
    assert concurrent.futures.wait([future], TIMEOUT).done == {future}


def test_cancelling_a_waiting_future_changes_nothing(acc):
    accept(acc, [0], [1.0])
    with unchanged(acc):
        future = acc.submit_take(2)
        assert future.cancel()
        assert future.cancelled()
        with pytest.raises(concurrent.futures.CancelledError):
            future.result(TIMEOUT)
    accept(acc, [0], [3.0])
    assert acc.num_accumulated() == 2


def test_concurrent_cancel_returns_true_in_both_threads(acc):
    future = acc.submit_take(1)
    withdraw, others = future.withdraw, []

    def withdraw_after_another():
        future.withdraw = withdraw
        others.append(Call(future.cancel).result())
        return withdraw()

    future.withdraw = withdraw_after_another
    assert future.cancel()
    assert others == [True]
    assert concurrent.futures.wait([future], TIMEOUT).done == {future}


@pytest.mark.parametrize("target", [name for name in TARGETS if name != "ray"], indirect=True)
def test_future_finishes_when_cancel_is_interrupted_at_any_point(acc):
    entry, was_cut_off = 0, True
    while was_cut_off:
        future = acc.submit_take(1)
        was_cut_off = cut_off(future.cancel, entry)
        accept(acc, [0], [1.0])
        with contextlib.suppress(concurrent.futures.CancelledError):
            future.result(TIMEOUT)  # This also releases the future's lock if Ctrl-C left it held.
        acc.discard()
        entry += 1
    assert entry > 5


@pytest.mark.no_ray
def test_future_cannot_be_cancelled_after_the_quorum_is_reached(acc, engine):
    with GatedMerges(engine) as merges:
        future = acc.submit_take(1)
        accept(acc, [0], [1.0])
        assert not future.cancel()
        assert merges.begun.wait(TIMEOUT)
        assert not future.cancel()
        merges.gate.set()
        assert future.result(TIMEOUT).num_gradients == 1
    assert not future.cancel()


def test_submit_take_times_out(acc):
    future = acc.submit_take(2, timeout=0.02)
    with pytest.raises(gq.DeadlineExceededError) as caught:
        future.result(TIMEOUT)
    assert (caught.value.have, caught.value.need) == (0, 2)
    accept(acc, [0], [1.0])
    assert acc.take_grad(1, timeout=0).num_gradients == 1


def test_submit_take_with_timeout_zero_does_not_wait(acc):
    with pytest.raises(gq.DeadlineExceededError):
        acc.submit_take(1, timeout=0).result(TIMEOUT)
    accept(acc, [0], [1.0])
    assert acc.submit_take(1, timeout=0).result(TIMEOUT).num_gradients == 1


def test_timed_out_future_unblocks_the_next_take(acc):
    first, second = acc.submit_take(5, timeout=0.05), acc.submit_take(1)
    accept(acc, [0], [1.0])
    assert second.result(TIMEOUT).num_gradients == 1
    assert isinstance(first.exception(TIMEOUT), gq.DeadlineExceededError)


def test_exact_submit_take_returns_the_oldest_gradients(make):
    acc = make.sparse("float32", (5, 1), compact=False)
    for value in (1, 2, 3):
        accept(acc, [0], [value])
    assert_rows(acc.submit_take(2, exact=True).result(TIMEOUT), [0], [1.5])


def test_submit_take_callback_may_use_the_accumulator(acc):
    seen, called = [], threading.Event()

    def callback(future):
        seen.append((acc.global_step, bool(apply(acc, [0], [1.0])), future.result().num_gradients))
        called.set()

    acc.submit_take(1).add_done_callback(callback)
    accept(acc, [0], [1.0])
    assert called.wait(TIMEOUT)
    assert seen == [(1, True, 1)]


def test_system_exit_in_a_callback_does_not_affect_other_takes(acc, run_thread):
    others, called = [], threading.Event()

    def callback(_):
        others.append(run_thread(acc.take_grad, 1, timeout=TIMEOUT))
        wait_for_waiters(acc, 1)
        called.set()
        raise SystemExit

    acc.submit_take(1).add_done_callback(callback)
    accept(acc, [0], [1.0])
    assert called.wait(TIMEOUT)
    accept(acc, [0], [2.0])
    assert_rows(others[0].result(), [0], [2.0])


@only_local("a take that a server is asked for waits in a thread of its own")
def test_waiting_futures_do_not_need_a_thread_each(acc):
    before = threading.active_count()
    futures = [acc.submit_take(1) for _ in range(200)]
    assert threading.active_count() - before <= 16
    for value in range(200):
        accept(acc, [0], [float(value)])
    assert [float(future.result(TIMEOUT).values[0, 0]) for future in futures] == list(range(200))


def test_async_take_does_not_block_the_event_loop(acc):
    async def both():
        waiting = asyncio.ensure_future(acc.take_grad_async(2))
        for _ in range(10):
            await asyncio.sleep(0)
        assert not waiting.done()
        accept(acc, [0], [1.0])
        accept(acc, [0], [3.0])
        return await waiting

    assert_rows(run(both()), [0], [2.0])


def test_async_take_is_served_by_an_apply_from_another_thread(acc, run_thread):
    def later():
        wait_for_waiters(acc, 1)
        accept(acc, [0], [1.0])

    run_thread(later)
    assert run(acc.take_grad_async(1)).num_gradients == 1


def test_async_take_times_out(acc):
    with pytest.raises(gq.DeadlineExceededError):
        run(acc.take_grad_async(1, timeout=0.01))
    with pytest.raises(gq.DeadlineExceededError):
        run(acc.take_grad_async(1, timeout=0))


def test_timed_out_async_take_keeps_no_reference_to_the_caller_frame(acc):
    class Batch:
        """An object that only the caller's frame refers to."""

    async def step():
        batch = Batch()
        batches.append(weakref.ref(batch))
        with contextlib.suppress(gq.DeadlineExceededError):
            await acc.take_grad_async(1, timeout=0)

    async def steps():
        for _ in range(5):
            await step()
        # The threads that set the errors may hold them a little longer, and the loop must keep running meanwhile.
        await asyncio.to_thread(wait_until, lambda: not any(batch() for batch in batches), "that all batches are freed")
        return [batch() for batch in batches]

    batches = []
    gc.collect()
    gc.disable()
    try:
        assert run(steps()) == [None] * 5
    finally:
        gc.enable()


def test_cancelling_a_waiting_async_take_changes_nothing(acc):
    async def cancel():
        task = asyncio.ensure_future(acc.take_grad_async(2))
        await asyncio.sleep(0)
        task.cancel()
        with pytest.raises(asyncio.CancelledError):
            await task

    accept(acc, [0], [1.0])
    with unchanged(acc):
        run(cancel())
    accept(acc, [0], [1.0])
    assert (acc.num_accumulated(), acc.global_step) == (2, 0)  # No take is waiting anymore.


def test_async_takes_share_the_fifo_queue_with_other_takes(acc):
    async def takes():
        first = asyncio.ensure_future(acc.take_grad_async(1))
        await asyncio.sleep(0)
        second = acc.submit_take(1)
        accept(acc, [0], [1.0])
        accept(acc, [0], [2.0])
        return (await first).values[0, 0], second.result(TIMEOUT).values[0, 0]

    assert run(takes()) == (1.0, 2.0)


def test_async_take_rejects_invalid_arguments(acc):
    with pytest.raises(gq.InvalidArgumentError, match="num_required"):
        run(acc.take_grad_async(0))


def test_close_cancels_an_async_take(acc):
    async def close():
        task = asyncio.ensure_future(acc.take_grad_async(1))
        await asyncio.sleep(0)
        acc.close()
        await task

    with pytest.raises(gq.CancelledError, match="TakeGrad operation was cancelled"):
        run(close())


def test_async_take_works_for_dense_accumulators_and_groups(make):
    dense = make.dense("float32", (1,))
    dense.apply_grad([4.0])
    np.testing.assert_array_equal(run(dense.take_grad_async(1)), [4])
    np.testing.assert_array_equal(
        (dense.apply_grad([4.0], local_step=None), dense.submit_take(1).result(TIMEOUT))[1], [4]
    )
    group = make.group({"bias": gq.DenseSpec("float32", (1,))})
    group.apply({"bias": [4.0]})
    np.testing.assert_array_equal(run(group.take_async(1))["bias"], [4])


def test_future_notifies_its_waiters_after_an_interrupted_cancel(make, monkeypatch):
    notify, interrupts = TakeFuture.set_running_or_notify_cancel, []

    def interrupted(future):
        if threading.current_thread() is threading.main_thread() and not interrupts:
            interrupts.append(None)
            raise KeyboardInterrupt
        return notify(future)

    monkeypatch.setattr(TakeFuture, "set_running_or_notify_cancel", interrupted)
    future = make.sparse().submit_take(1)
    with contextlib.suppress(KeyboardInterrupt):
        future.cancel()
    future.cancel()
    assert concurrent.futures.wait([future], TIMEOUT).done == {future}
