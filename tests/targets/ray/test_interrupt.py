"""Ctrl-C during an apply withdraws a pending gradient. If the gradient may have counted, the error says so."""

import os
import signal
import threading

import pytest

import gradquorum as gq
from gradquorum.targets.ray.client import apply
from gradquorum.targets.ray.client.session import Session
from gradquorum.targets.ray.client.take import Taker
from tests.support import TIMEOUT, Call, assert_rows, num_blocked, wait_until
from tests.targets.ray.support import name_of, num_held

pytestmark = [pytest.mark.ray, pytest.mark.slow, pytest.mark.usefixtures("pooled")]

ROW = [1], [[1.0]]


def wait_for_held(acc, number):
    wait_until(lambda: num_held(acc) == number, f"{number} on shards")


def test_ctrl_c_during_a_blocked_apply_withdraws_its_gradient(make):
    acc = make(max_bytes=20, on_full="block")
    acc.apply_grad(*ROW)

    def interrupt():
        wait_until(lambda: num_blocked(acc))
        os.kill(os.getpid(), signal.SIGINT)

    interrupting = Call(interrupt)
    with pytest.raises(KeyboardInterrupt) as caught:
        acc.apply_grad(*ROW)
    interrupting.result()
    assert not hasattr(caught.value, "__notes__")
    assert num_blocked(acc) == 0
    # Once the coordinator has released the gradient, the next call makes the shards free its rows.
    wait_until(lambda: acc.num_accumulated() == num_held(acc) == 1, "1 on shards")
    assert acc.take_grad(1, timeout=TIMEOUT).num_gradients == 1
    assert acc.num_accumulated() == 0


def test_ctrl_c_before_a_gradient_is_submitted_leaves_nothing_on_the_shards(make, monkeypatch):
    acc = make()

    def interrupt(prepared):
        wait_for_held(acc, 1)
        raise KeyboardInterrupt

    with monkeypatch.context() as patch:
        patch.setattr(apply, "offer_of", interrupt)
        with pytest.raises(KeyboardInterrupt):
            acc.apply_grad(*ROW)
    wait_for_held(acc, 0)
    assert acc.num_accumulated() == 0


@pytest.mark.parametrize(
    ("interrupts", "note"),
    [(1, "the gradient was already processed: ACCEPTED"), (2, "whether the gradient counts is not known")],
)
def test_ctrl_c_after_submission_adds_the_outcome_as_a_note(make, monkeypatch, interrupts, note):
    acc = make()
    wait, left = Session.wait, [interrupts]

    def interrupted(self, call, timeout=None):
        answer = wait(self, call, timeout)
        # Skip the release thread, and the shards, which reply with None.
        if left[0] and threading.current_thread() is threading.main_thread() and answer is not None:
            left[0] -= 1
            raise KeyboardInterrupt
        return answer

    with monkeypatch.context() as patch:
        patch.setattr(Session, "wait", interrupted)
        with pytest.raises(KeyboardInterrupt) as caught:
            acc.apply_grad(*ROW)
    assert caught.value.__notes__ == [note]
    assert acc.num_accumulated() == 1


def interrupt_take(acc, error):
    """Press Ctrl-C as a take receives its round, and make the call that gives the round back raise `error`."""
    deliver, submit, errors = Taker._deliver, Session.submit, [error]

    def deliver_and_interrupt(self, take):
        deliver(self, take)
        raise KeyboardInterrupt

    def failing(self, method, *arguments):
        if name_of(method) == "give_back":
            raise errors.pop()
        return submit(self, method, *arguments)

    acc.apply_grad(*ROW)
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(Taker, "_deliver", deliver_and_interrupt)
        patch.setattr(Session, "submit", failing)
        with pytest.raises(KeyboardInterrupt):
            acc.take_grad(1, timeout=TIMEOUT)
    assert not errors


def test_interrupted_take_keeps_its_round_although_ray_loses_a_call(ray_cluster, make):
    acc = make()
    interrupt_take(acc, ray_cluster.exceptions.RayError("lost"))
    assert_rows(acc.take_grad(1, timeout=TIMEOUT), [1], [1.0])
    assert (acc.global_step, acc.num_undelivered) == (1, 0)


def test_close_during_an_interrupted_take_does_not_hide_the_ctrl_c(make):
    interrupt_take(make(), gq.ClosedError("closed"))
