"""`PendingTakes`: a TensorFlow run may end at any moment, without losing a round or blocking other runs."""

import concurrent.futures
import itertools
import threading

import numpy as np
import pytest

import gradquorum as gq
from tests.support import TIMEOUT, cut_off, num_waiting, round_of, wait_until
from tests.tensorflow.adapters import mark


@pytest.fixture
def acc(target):
    with gq.SparseConditionalAccumulator("float32", [5, 1], target=target) as acc:
        yield acc


@pytest.fixture
def watched(gqtf):
    """Return a function that creates the `PendingTakes` of an accumulator, with a listener that records all events."""
    from gradquorum.tensorflow.callbacks.pending_takes import AbstractListener, PendingTakes

    class Listener(AbstractListener):
        def __init__(self):
            self.all_ended, self.all_delivered, self.all_gone = [], [], []
            self.wake = threading.Semaphore(0)

        def ended(self, number):
            self.all_ended.append(number)
            self.wake.release()

        def delivered(self, number):
            self.all_delivered.append(number)

        def gone(self, number):
            self.all_gone.append(number)

    def watch(acc):
        listener = Listener()
        offers = PendingTakes(acc, listener)
        offers.listener, offers.numbers = listener, itertools.count()
        return offers

    return watch


@pytest.fixture
def offers(watched, acc):
    return watched(acc)


def begin(offers, num_required=1):
    number = next(offers.numbers)
    return number, offers.begin(number, num_required)


def offer(acc, value):
    acc.apply_grad([1], np.float32([[value]]), local_step=None)


@pytest.mark.parametrize("is_marked", [True, False])
def test_round_counts_as_delivered_only_if_its_token_is_marked(acc, offers, is_marked):
    number, token = begin(offers)
    offer(acc, 5.0)
    assert offers.listener.wake.acquire(timeout=TIMEOUT)
    assert offers.read(number).values.tolist() == [[5.0]]
    if is_marked:
        mark(token)
    token = None  # Release the token.
    wait_until(lambda: offers.listener.all_gone == [number])
    offer(acc, 6.0)
    assert acc.take_grad(1, timeout=TIMEOUT).values.tolist() == [[6.0 if is_marked else 5.0]]
    assert acc.num_undelivered == 0


@pytest.mark.no_ray
def test_listener_is_notified_of_completion_delivery_and_release(acc, offers):
    number, token = begin(offers)
    assert not offers.has_ended(number)
    offer(acc, 5.0)
    assert offers.listener.wake.acquire(timeout=TIMEOUT)
    assert offers.has_ended(number)
    assert offers.read(number).values.tolist() == [[5.0]]
    assert (offers.listener.all_ended, offers.listener.all_gone) == ([number], [])
    mark(token)
    wait_until(lambda: offers.listener.all_delivered == [number])  # The token is not released yet.
    assert not round_of(acc).num_in_flight
    token = None  # Release the token.
    wait_until(lambda: offers.listener.all_gone == [number])
    assert acc.num_undelivered == 0


def test_interrupted_waiting_take_leaves_the_queue(acc, offers):
    number, token = begin(offers)
    del token
    offer(offers.after_cleanup(), 5.0)
    assert (acc.num_accumulated(), acc.global_step) == (1, 0)
    assert acc.take_grad(1, timeout=TIMEOUT).values.tolist() == [[5.0]]
    wait_until(lambda: offers.listener.all_gone == [number])


def test_round_of_an_interrupted_take_is_rolled_back(acc, offers):
    _, token = begin(offers)
    offer(acc, 5.0)
    assert offers.listener.wake.acquire(timeout=TIMEOUT)
    del token
    offer(offers.after_cleanup(), 6.0)
    assert acc.take_grad(1, timeout=TIMEOUT).values.tolist() == [[5.0]]
    assert acc.take_grad(1, timeout=TIMEOUT).values.tolist() == [[6.0]]


def test_cancellation_on_an_unresponsive_server_does_not_block_other_runs(watched):
    from gradquorum.tensorflow.callbacks.run_finalizers import wait_for_finalizers

    withdrawing, go_on = threading.Event(), threading.Event()

    class Future(concurrent.futures.Future):
        def cancel(self):
            withdrawing.set()
            return go_on.wait(TIMEOUT) and super().cancel()

    class Silent:
        def _submit_take_if(self, num_required, accept):
            return Future()

    offers = watched(Silent())
    number, token = begin(offers)
    del token
    assert withdrawing.wait(TIMEOUT)
    wait_for_finalizers()  # Every take on a local accumulator in a session makes this call.
    assert not offers.listener.all_gone
    go_on.set()
    wait_until(lambda: offers.listener.all_gone == [number])


def test_take_leaves_the_queue_even_if_ctrl_c_interrupts_the_cleanup_wait(acc, offers):
    came, entry = True, 0
    while came:
        _, token = begin(offers)
        del token
        came = cut_off(offers.after_cleanup, entry, ("call", "c_return"))
        entry += 1
        wait_until(lambda entry=entry: len(offers.listener.all_gone) == entry)
        assert not num_waiting(acc)
    assert entry > 1


def test_exit_handler_waits_for_the_listener(acc, offers, monkeypatch):
    from gradquorum.tensorflow.callbacks import pending_takes

    go_on, waits = threading.Event(), []
    monkeypatch.setattr(offers.listener, "delivered", lambda number: go_on.wait(TIMEOUT))
    monkeypatch.setattr(pending_takes, "_wait", lambda takes: waits.extend(takes))
    number, token = begin(offers)
    offer(acc, 1.0)
    assert offers.listener.wake.acquire(timeout=TIMEOUT)
    assert offers.read(number).num_gradients == 1
    mark(token)
    wait_until(lambda: offers._takes[number].future.done())
    pending_takes._finish()
    go_on.set()
    assert len(waits) == 1
    del token


def test_takes_are_served_in_fifo_order(acc, offers):
    (first, _token), (second, _other_token) = begin(offers, 3), begin(offers, 1)
    for value in (1.0, 2.0):
        offer(acc, value)
    assert not offers.listener.all_ended
    offer(acc, 3.0)
    assert offers.listener.wake.acquire(timeout=TIMEOUT)
    assert offers.listener.all_ended == [first]
    assert offers.read(first).values.tolist() == [[2.0]]
    offer(acc, 4.0)
    assert offers.listener.wake.acquire(timeout=TIMEOUT)
    assert offers.read(second).values.tolist() == [[4.0]]


def test_closing_the_accumulator_cancels_a_pending_take(acc, offers):
    number, _token = begin(offers)
    acc.close()
    wait_until(lambda: offers.has_ended(number))
    with pytest.raises(gq.CancelledError, match="TakeGrad operation was cancelled"):
        offers.read(number)


def test_invalid_take_leaves_no_pending_entry(acc, offers):
    with pytest.raises(gq.InvalidArgumentError):
        begin(offers, 0)
    assert not offers._takes


def test_unconfirmed_delivery_is_logged(watched, run_thread, caplog):
    class Broken:
        """A target whose connection breaks while the round is being delivered."""

        def _submit_take_if(self, num_required, accept):
            future = concurrent.futures.Future()
            future.set_running_or_notify_cancel()

            def take():
                accept("a round")
                future.set_exception(gq.UnavailableError("injected"))

            self.taking = run_thread(take)
            return future

    broken = Broken()
    offers = watched(broken)
    number, token = begin(offers)
    assert offers.listener.wake.acquire(timeout=TIMEOUT)
    assert offers.read(number) == "a round"
    mark(token)
    broken.taking.result()
    assert "a result was delivered, but its delivery could not be confirmed" in caplog.text
