"""Ctrl-C at any point of a `publish` or a `discard` leaves no worker asleep once the chief continues."""

import itertools

import gradquorum as gq
from tests.loops import ROW, num_waiting_workers, wait_for_workers
from tests.support import TIMEOUT, cut_off, round_of


def test_new_rounds_wake_the_workers_that_an_interrupted_publish_missed(run_thread):
    for entry in itertools.count():
        with gq.SparseConditionalAccumulator("float32") as acc:
            acc.apply_grad(*ROW)
            acc.take_grad(1)
            waits = [run_thread(acc.wait_published, 1, timeout=TIMEOUT) for _ in range(3)]
            wait_for_workers(acc, 3)
            was_interrupted = cut_off(acc.publish, entry, ("call", "c_return"))
            assert list(acc.rounds(1, num_rounds=0)) == []
            assert num_waiting_workers(acc) == 0
            assert [wait.result() for wait in waits] == [1, 1, 1]
        if not was_interrupted:
            break
    assert entry > 6


def test_discard_that_was_interrupted_after_it_dropped_the_round_has_woken_the_workers(run_thread):
    for entry in itertools.count():
        with gq.SparseConditionalAccumulator("float32") as acc:
            acc.apply_grad(*ROW)
            wait = run_thread(acc.wait_published, 1, timeout=TIMEOUT)
            wait_for_workers(acc)
            (waiter,) = line = round_of(acc).publication._line
            was_interrupted = cut_off(acc.discard, entry, ("call", "c_return"))
            assert acc.num_accumulated() == 1 or waiter not in line
            acc.publish(1)
            wait.result()
        if not was_interrupted:
            break
