"""Ctrl-C interrupts a blocked take in the main thread at once, and loses nothing (docs/guarantees.md, "Take").

An interval timer raises KeyboardInterrupt at random points of a take, thousands of times. CPython checks for signals
only at function entries, at backward jumps and after calls of C functions. So no interrupt can come between the return
of `take_grad` and the statement after the assignment, and the test never loses a returned result.
"""

import concurrent.futures
import contextlib
import gc
import os
import random
import signal
import socket
import sys
import threading
import time

import numpy as np
import pytest

import gradquorum as gq
from gradquorum.core.system.threads import Daemon
from gradquorum.targets.server.client.session import Session
from gradquorum.targets.server.client.take import ThreadedTake
from tests.support import (
    TARGETS,
    TIMEOUT,
    Call,
    accept,
    blocks_until,
    drain,
    num_blocked,
    wait_for_servers,
    wait_for_waiters,
    wait_until,
)

pytestmark = [
    pytest.mark.skipif(not hasattr(signal, "setitimer"), reason="needs setitimer"),
    pytest.mark.timeout(method="thread"),  # The signal method would need the timer and the signal that these tests use.
    # Python prints and drops an interrupt during a weakref callback. That is harmless, and outside our control.
    pytest.mark.filterwarnings("ignore::pytest.PytestUnraisableExceptionWarning"),
]


class Interrupts:
    """A context manager that raises KeyboardInterrupt at random times while `armed`. Its handler can be slow."""

    def __init__(self, seed, longest=3e-4, handler_seconds=0.0):
        self._random = random.Random(seed)
        self._longest = longest
        self._handler_seconds = handler_seconds
        self._goes_on = False
        self.armed = False
        self.count = 0

    def _again(self):
        if self._goes_on:  # Otherwise the last alarm's handler would schedule another alarm, which has no handler.
            signal.setitimer(signal.ITIMER_REAL, self._random.uniform(1e-6, self._longest))

    def _on_alarm(self, signum, frame):
        self._again()
        if self.armed:
            self.armed = False  # Raise only once, so that the test's except clause can finish.
            self.count += 1
            if self._handler_seconds:
                time.sleep(self._handler_seconds)  # Other threads run in the meantime.
            raise KeyboardInterrupt

    def __enter__(self):
        # Python only prints an interrupt that is raised in a GC callback.
        self._callbacks, gc.callbacks[:] = list(gc.callbacks), []
        self._before = signal.signal(signal.SIGALRM, self._on_alarm)
        self._goes_on = True
        self._again()
        return self

    def __exit__(self, *exception):
        self.armed = self._goes_on = False
        signal.setitimer(signal.ITIMER_REAL, 0)
        time.sleep(1e-3)  # Let a pending alarm reach our handler.
        signal.signal(signal.SIGALRM, self._before)
        gc.callbacks[:] = self._callbacks


class Appliers:
    """Threads that apply gradients until stopped. All values are ones, so the sums are exact."""

    def __init__(self, offer, count=2):
        self._stop = threading.Event()
        self._offer = offer
        self.accepted = [0] * count
        self._calls = [Call(self._run, number) for number in range(count)]

    def _run(self, number):
        while not self._stop.is_set():
            self.accepted[number] += bool(self._offer(number))
            if number == 0:
                time.sleep(0)

    def stop(self):
        self._stop.set()
        for call in self._calls:
            call.result()
        return sum(self.accepted)


def interrupted_takes(num_interrupts, seed, take, **interrupts):
    """Call `take()` until it has been interrupted `num_interrupts` times. Return its results and that count.

    A slow machine may run out of time first. Check the results before the count, so that this cannot hide a loss.
    """
    results, deadline = [], time.monotonic() + 4 * TIMEOUT
    with Interrupts(seed, **interrupts) as interrupts:
        while interrupts.count < num_interrupts and time.monotonic() < deadline:
            try:
                interrupts.armed = True
                result = take()
                interrupts.armed = False
                results.append(result)
            except KeyboardInterrupt:
                pass
            except gq.DeadlineExceededError:
                interrupts.armed = False
    return results, interrupts.count


def assert_not_too_slow(count, num_interrupts):
    assert count >= num_interrupts, "nothing was lost, but the time ran out before all interrupts had arrived"


def offer_row(acc):
    row = np.ones((1, 1))
    return lambda number: acc.apply_grad([number], row, local_step=None)


def assert_each_is_taken_once(acc, results, accepted):
    """Take the remaining gradients, and assert that each accepted gradient and each step is in exactly one result."""
    while acc.num_undelivered or acc.num_accumulated():
        results.append(acc.take_grad(1, timeout=TIMEOUT))
    assert sum(grad.num_gradients for grad in results) == accepted
    assert sum(float(grad.values.sum()) for grad in results) == accepted
    assert sorted(grad.step for grad in results) == list(range(len(results)))


LEAST_INTERRUPTS = 60
NUM_INTERRUPTS = [LEAST_INTERRUPTS, pytest.param(12_000, marks=pytest.mark.soak)]  # The soak case takes about a minute.


@pytest.mark.parametrize("num_interrupts", NUM_INTERRUPTS)
@pytest.mark.parametrize("number", [1, 7])
def test_ctrl_c_at_any_moment_of_a_take_loses_nothing(make, num_interrupts, number):
    acc = make.sparse("float64", (2, 1), reduction_type="SUM")
    appliers = Appliers(offer_row(acc))
    results, count = interrupted_takes(num_interrupts, number, lambda: acc.take_grad(number, timeout=0.01))
    accepted = appliers.stop()
    assert_each_is_taken_once(acc, results, accepted)
    assert acc.global_step == len(results)
    assert_not_too_slow(count, num_interrupts)


@pytest.mark.parametrize("num_interrupts", NUM_INTERRUPTS)
def test_ctrl_c_at_any_moment_of_a_waiting_apply_counts_each_sequence_number_once(make, num_interrupts):
    acc = make.sparse("float64", (None, 1), reduction_type="SUM")
    worker, stop, results = acc.worker(0), threading.Event(), []

    def chief():
        while not stop.is_set():
            with contextlib.suppress(gq.DeadlineExceededError):
                results.append(acc.take_grad(1, timeout=0.01))
                acc.publish()

    def apply():
        worker.begin()
        sequence = worker.sequence
        receipt = worker.apply_grad([sequence], [[1.0]], wait=True, timeout=TIMEOUT)
        return sequence, receipt.first_status or receipt.status

    taking = Call(chief)
    try:
        outcomes, count = interrupted_takes(num_interrupts, 0, apply, longest=2e-3)
        outcomes.append(apply())
    finally:
        stop.set()
    taking.result()
    taken = [index for grad in results + drain(acc) for index in np.repeat(grad.indices, grad.counts)]
    assert len(taken) == len(set(taken))
    for sequence, status in outcomes:
        assert (sequence in taken) == (status is gq.ApplyStatus.ACCEPTED)
    assert_not_too_slow(count, num_interrupts)


@pytest.mark.linux
def test_round_is_back_on_the_server_when_an_interrupted_submit_take_raises(monkeypatch):
    start, give_up = ThreadedTake.start, Session.give_up

    def start_and_interrupt(self):
        start(self)
        raise KeyboardInterrupt

    def give_up_late(self, connection):
        time.sleep(0.1)
        give_up(self, connection)

    monkeypatch.setattr(ThreadedTake, "start", start_and_interrupt)
    monkeypatch.setattr(Session, "give_up", give_up_late)
    with gq.Server() as server, gq.SparseConditionalAccumulator("float32", target=server.address) as acc:
        acc.apply_grad([0], [[1.0]])
        with pytest.raises(KeyboardInterrupt):
            acc.submit_take(1)
        assert acc.num_undelivered == 1


@pytest.mark.slow
@pytest.mark.parametrize("num_runs", [1, pytest.param(100, marks=pytest.mark.soak)])
@pytest.mark.timeout(900, method="thread")
def test_ctrl_c_at_any_moment_of_submitting_a_take_loses_nothing(make, num_runs):
    for seed in range(5, 5 + num_runs):  # Each short run has its own time limit, and a loss shows at once.
        with make.sparse("float64", (2, 1), reduction_type="SUM") as acc:
            appliers = Appliers(offer_row(acc))
            futures, count = interrupted_takes(
                LEAST_INTERRUPTS, seed, lambda: acc.submit_take(1, timeout=1.0), longest=2e-3, handler_seconds=3e-3
            )
            concurrent.futures.wait(futures, TIMEOUT)  # Once the appliers stop, each waiting take would time out.
            accepted = appliers.stop()
            results = [future.result() for future in futures if future.exception(TIMEOUT) is None]
            assert_each_is_taken_once(acc, results, accepted)
            assert_not_too_slow(count, LEAST_INTERRUPTS)


@pytest.mark.parametrize("num_interrupts", NUM_INTERRUPTS)
def test_ctrl_c_at_any_moment_of_an_exact_take_loses_nothing(make, num_interrupts):
    acc = make.sparse("float64", (2, 1), reduction_type="SUM", compact=False)
    appliers = Appliers(offer_row(acc))

    def take():
        return acc.take_grad(5, timeout=0.01, exact=True)

    results, count = interrupted_takes(num_interrupts, 3, take)
    accepted = appliers.stop()
    assert all(grad.num_gradients == 5 for grad in results)
    while acc.num_undelivered or acc.num_accumulated():
        results.append(acc.take_grad(1, timeout=TIMEOUT))
    assert sum(float(grad.values.sum()) for grad in results) == accepted
    assert_not_too_slow(count, num_interrupts)


def test_ctrl_c_at_any_moment_of_a_group_take_keeps_members_together(make):
    spec = gq.SparseSpec("float64", (2, 1), "SUM")
    group = make.group({"one": spec, "total": gq.DenseSpec("float64", (1,), "SUM")})

    def offer(number):
        return group.apply({"one": ([number], [[1.0]]), "total": [1.0]}, local_step=None)

    appliers = Appliers(offer)
    results, count = interrupted_takes(LEAST_INTERRUPTS, 9, lambda: group.take(3, timeout=0.01))
    accepted = appliers.stop()
    while group.num_undelivered or group.num_accumulated():
        results.append(group.take(1, timeout=TIMEOUT))
    assert all(taken["total"][0] == taken["one"].values.sum() == taken.num_gradients for taken in results)
    assert sum(taken.num_gradients for taken in results) == accepted
    assert_not_too_slow(count, LEAST_INTERRUPTS)


def test_ctrl_c_loses_nothing_while_another_thread_also_takes(make):
    acc = make.sparse("float64", (2, 1), reduction_type="SUM")
    stop, others = threading.Event(), []

    def take_too():
        while not stop.is_set():
            try:
                others.append(acc.take_grad(2, timeout=0.05))
            except gq.DeadlineExceededError:
                continue

    taking = Call(take_too)
    appliers = Appliers(offer_row(acc))
    results, count = interrupted_takes(LEAST_INTERRUPTS, 5, lambda: acc.take_grad(2, timeout=0.01))
    accepted = appliers.stop()
    stop.set()
    taking.result()
    results += others
    while acc.num_undelivered or acc.num_accumulated():
        results.append(acc.take_grad(1, timeout=TIMEOUT))
    assert sum(float(grad.values.sum()) for grad in results) == accepted
    assert_not_too_slow(count, LEAST_INTERRUPTS)


def test_ctrl_c_interrupts_a_waiting_take_at_once(make):
    acc = make.sparse("float64", (2, 1))
    started = time.monotonic()
    with pytest.raises(KeyboardInterrupt):
        blocks_until(acc, lambda: acc.take_grad(1), lambda: os.kill(os.getpid(), signal.SIGINT))
    assert time.monotonic() - started < TIMEOUT
    accept(acc, [0], [1.0])
    assert (acc.num_accumulated(), acc.global_step) == (1, 0)  # The interrupted take has left the queue.
    assert acc.take_grad(1, timeout=0).num_gradients == 1


@pytest.fixture
def alarm():
    """Yield a function that schedules a TimeoutError from a signal handler, as programs do to time out a call."""

    def give_up(signum, frame):
        raise TimeoutError("given up")

    before = signal.signal(signal.SIGALRM, give_up)
    yield lambda: signal.setitimer(signal.ITIMER_REAL, 0.05)
    signal.setitimer(signal.ITIMER_REAL, 0)
    signal.signal(signal.SIGALRM, before)


# Ray raises a different error.
@pytest.mark.parametrize("target", [name for name in TARGETS if name != "ray"], indirect=True)
def test_signal_handler_timeout_propagates_from_a_wait_and_breaks_nothing(make, alarm):
    acc = make.sparse("float64", (2, 1))
    alarm()
    with pytest.raises(TimeoutError, match=r"^given up$"):
        acc.wait_published(1)
    accept(acc, [0], [1.0])
    assert acc.take_grad(1, timeout=0).num_gradients == 1


@pytest.mark.parametrize("backlog", [0, 1], ids=["not accepted", "accepted, not answered"])
@pytest.mark.linux
def test_signal_handler_timeout_propagates_from_connect(tmp_path, alarm, backlog):
    path = str(tmp_path / "silent")
    with socket.socket(socket.AF_UNIX) as listener, socket.socket(socket.AF_UNIX) as first:
        listener.bind(path)
        listener.listen(backlog)
        first.connect(path)  # With a backlog of 0, this connection fills the listen queue.
        alarm()
        with pytest.raises(TimeoutError, match=r"^given up$"):
            gq.connect(path, b"key")


def test_ctrl_c_of_the_oldest_take_lets_the_next_be_served_at_once(make):
    acc = make.sparse("float64", (2, 1))

    def trigger():
        wait_for_waiters(acc, 1)
        future = acc.submit_take(1)
        accept(acc, [0], [1.0])
        assert acc.global_step == 0
        os.kill(os.getpid(), signal.SIGINT)
        return future

    call = Call(trigger)
    with pytest.raises(KeyboardInterrupt):
        acc.take_grad(3)
    assert call.result().result(TIMEOUT).num_gradients == 1


def test_blocked_apply_interrupted_by_ctrl_c_is_never_counted(make):
    acc = make.sparse("float64", (2, 1), max_bytes=20, on_full="block")
    accept(acc, [0], [1.0])

    def interrupt():
        wait_until(lambda: num_blocked(acc))
        os.kill(os.getpid(), signal.SIGINT)

    call = Call(interrupt)
    with pytest.raises(KeyboardInterrupt):
        acc.apply_grad([1], [[1.0]], local_step=None)
    call.result()
    assert acc.take_grad(1, timeout=TIMEOUT).num_gradients == 1
    wait_for_servers()  # From here on, the budget has room for the interrupted gradient.
    wait_until(lambda: not num_blocked(acc))
    assert acc.num_accumulated() == 0


@pytest.mark.slow
def test_ctrl_c_during_a_thread_start_raises_keyboard_interrupt():
    _, count = interrupted_takes(1000, 1, lambda: Daemon(int, "test").start(), handler_seconds=1e-4)
    assert count >= LEAST_INTERRUPTS


def test_failed_thread_start_raises_runtime_error(monkeypatch):
    start = "_start_joinable_thread" if sys.version_info >= (3, 13) else "_start_new_thread"
    monkeypatch.setattr(threading, start, lambda *arguments, **options: fail())

    def fail():
        raise RuntimeError("can't start new thread")

    with pytest.raises(RuntimeError, match="can't start new thread"):
        try:
            raise ValueError
        except ValueError:  # An unrelated exception that is being handled must not be mistaken for the cause.
            Daemon(int, "test").start()
