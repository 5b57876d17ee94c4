"""Signal handlers, finalizers, interpreter exit, closed event loops and threads that fail to start."""

import asyncio
import gc
import logging
import subprocess
import sys
import threading
import weakref

import numpy as np
import pytest

import gradquorum as gq
from gradquorum.core.system import background as background_module
from gradquorum.targets import background_take, local
from gradquorum.targets import futures as waits
from tests.support import TIMEOUT, Call, accept, available_engines, column, only_local, wait_for_waiters, wait_until


def run_python(code, *arguments):
    """Run code in a subprocess, assert that it succeeds with an empty stderr, and return its stdout."""
    done = subprocess.run(
        [sys.executable, "-c", code, *arguments], capture_output=True, text=True, timeout=60, check=False
    )
    assert (done.returncode, done.stderr) == (0, "")
    return done.stdout


SIGNALS = """
import signal, sys, time
import numpy as np, gradquorum as gq
acc = gq.SparseConditionalAccumulator("float64", (2, 1), reduction_type="SUM", engine=sys.argv[1])
row, nested = np.ones((1, 1)), 0
def handler(*_):
    global nested
    acc.num_accumulated(), acc.published_step, acc.publish()
    nested += bool(acc.apply_grad([1], row, local_step=None))
    signal.setitimer(signal.ITIMER_REAL, 2e-4)  # only now: one inside another would go ever deeper
signal.signal(signal.SIGALRM, handler)
signal.setitimer(signal.ITIMER_REAL, 2e-4)
accepted, taken, until = 0, [], time.monotonic() + 1.5
while nested <= 20 or time.monotonic() < until:
    accepted += bool(acc.apply_grad([0], row, local_step=None))
    taken.append(acc.take_grad(1))
signal.signal(signal.SIGALRM, lambda *_: None)  # with SIG_IGN Python complains of one that is on its way
signal.setitimer(signal.ITIMER_REAL, 0)
if acc.num_accumulated():
    taken.append(acc.take_grad(1))
total = sum(float(gradient.values.sum()) for gradient in taken)
print(nested > 20, total == accepted + nested)
"""


@pytest.mark.posix
@pytest.mark.slow
def test_calls_from_a_signal_handler_neither_block_nor_lose_gradients(engine):
    assert run_python(SIGNALS, engine).split() == ["True", "True"]


@only_local("only there a call can hold the lock of the round")
def test_blocking_take_in_a_signal_handler_under_the_lock_raises(make):
    acc = make.sparse("float32", (2, 1))
    with acc._client._state._lock, pytest.raises(gq.GradQuorumError, match="signal handler"):
        acc.take_grad(1)
    assert acc.apply_grad([0], column(1))


def test_methods_called_by_a_finalizer_under_the_lock_do_not_block(make):
    acc = make.sparse("float32", (2, 1), expected_workers=2, max_per_worker=1000)

    class Leaver:
        def __init__(self):
            self.circle, self.worker = self, acc.worker("gone")

        def __del__(self):
            self.worker.leave()

    before = gc.get_threshold()
    gc.set_threshold(1)
    try:
        for _ in range(50):
            Leaver()
            accept(acc, [0], [1.0], worker="here")
    finally:
        gc.set_threshold(*before)
    gc.collect()
    assert acc.num_accumulated() == 50


@only_local("only there a finalizer can interrupt the round")
def test_finalizer_during_a_take_sees_a_consistent_state_and_loses_nothing(make):
    acc = make.sparse("float32", (2, 1))
    found, looking, tuples = [], True, []

    class Looker:
        """An object that reads the accumulator once, when the garbage collector finalizes it."""

        def __init__(self):
            self.circle = self

        def __del__(self):
            if looking:
                found.append(acc.num_accumulated())

    def is_collected():
        gc.collect()
        return bool(found)

    # No collection starts while another thread is still in one, as in the finalizers of an earlier test.
    Looker()
    wait_until(is_collected, "that the garbage collector runs")
    found.clear()
    before = gc.get_threshold()
    try:
        for step in range(400):
            accept(acc, [0], [1.0])
            tuples.extend([(None, step, step, step) for _ in range(2500 if step == 0 else 20)])  # Empty the free list.
            Looker()
            gc.set_threshold(1 + step % 100, 1000, 1000)
            gradient = acc.take_grad(1, timeout=0)
            gc.set_threshold(*before)
            assert (gradient.step, gradient.num_gradients, gradient.values[0, 0]) == (step, 1, 1)
    finally:
        looking = False
        gc.set_threshold(*before)
    assert found
    assert set(found) <= {0, 1}
    assert acc.num_undelivered == 0


EXIT = """
import sys, threading
import numpy as np, gradquorum as gq
acc = gq.SparseConditionalAccumulator("float32", (100_000, 64), engine=sys.argv[1])
ids, rows = np.arange(2000), np.ones((2000, 64), np.float32)
going = threading.Semaphore(0)
def work():
    while True:
        acc.apply_grad(ids, rows, local_step=None)
        going.release()
def take():
    while True:
        acc.take_grad(3)
for target in (work, work, take):
    threading.Thread(target=target, daemon=True).start()
waiting = acc.submit_take(10**6)
for _ in range(20):
    going.acquire()
"""


# The reference engine merges with `np.unique`. Before Python 3.14, the program aborts if it exits while a daemon
# thread is in that function's C++ code. gradquorum cannot fix this.
@pytest.mark.slow
@pytest.mark.parametrize("engine", [name for name in available_engines() if name != "reference"])
def test_exit_is_clean_while_daemon_threads_are_in_the_engine(engine):
    for _ in range(3):
        assert run_python(EXIT, engine) == ""


EXIT_WITH_LISTS = """
import sys, threading
import gradquorum as gq
acc = gq.SparseConditionalAccumulator("bfloat16", (5, 1), compact=False, engine=sys.argv[1])
going = threading.Semaphore(0)
def work():
    while True:
        acc.apply_grad([1, 3], [[1.0], [2.0]], local_step=None)
        going.release()
for _ in range(3):
    threading.Thread(target=work, daemon=True).start()
for _ in range(2000):
    going.acquire()
"""


@pytest.mark.parametrize("engine", available_engines())
@pytest.mark.slow
@pytest.mark.one_case
def test_exit_is_clean_while_daemon_threads_apply_lists(engine):
    for _ in range(6):
        assert run_python(EXIT_WITH_LISTS, engine) == ""


def close_loop_of_a_served_take(acc):
    """Serve an async take with a gradient of 1, but close its event loop before the result is delivered."""
    loop = asyncio.new_event_loop()
    task = loop.create_task(acc.take_grad_async(1))
    loop.run_until_complete(asyncio.sleep(0))
    merged = threading.Event()
    call_soon = loop.call_soon_threadsafe

    def drop(*arguments):
        call_soon(*arguments)
        merged.set()

    loop.call_soon_threadsafe = drop
    accept(acc, [0], [1.0])
    assert merged.wait(TIMEOUT)
    loop.close()
    task._log_destroy_pending = False


def test_async_take_on_a_closed_loop_leaves_its_round_to_the_next_take(make):
    acc = make.sparse("float32", (2, 1))
    close_loop_of_a_served_take(acc)
    assert acc.num_undelivered == 1
    assert acc.take_grad(1, timeout=0).values[0, 0] == 1


@only_local("there each kind of take looks for such rounds itself")
@pytest.mark.parametrize("kind", ["take_grad", "submit_take", "take_grad_async"])
def test_every_kind_of_take_reclaims_the_round_of_a_closed_loop(make, kind):
    takes = {
        "take_grad": lambda acc: acc.take_grad(1, timeout=0),
        "submit_take": lambda acc: acc.submit_take(1, timeout=0).result(TIMEOUT),
        "take_grad_async": lambda acc: asyncio.run(acc.take_grad_async(1, timeout=0)),
    }
    acc = make.sparse("float32", (2, 1))
    close_loop_of_a_served_take(acc)
    assert takes[kind](acc).values[0, 0] == 1


@only_local("for a server see tests/targets/server/test_closing.py")
def test_take_does_not_hang_behind_an_async_take_on_a_closed_loop(make, run_thread, monkeypatch):
    monkeypatch.setattr(background_take, "_POLL_SECONDS", 0.01)
    acc, loop = make.sparse("float32", (2, 1)), asyncio.new_event_loop()
    task = loop.create_task(acc.take_grad_async(5))
    loop.run_until_complete(asyncio.sleep(0))
    behind = run_thread(acc.take_grad, 1)
    wait_for_waiters(acc, 2)
    loop.close()
    accept(acc, [0], [1.0])
    assert behind.result().num_gradients == 1
    task._log_destroy_pending = False


@only_local("only there threads share a host")
def test_two_threads_can_reclaim_an_async_take_on_a_closed_loop_at_once(make, monkeypatch):
    acc = make.sparse("float32", (2, 1))
    loop = asyncio.new_event_loop()
    task = loop.create_task(acc.take_grad_async(1))
    loop.run_until_complete(asyncio.sleep(0))
    loop.close()
    (job,) = acc._client.core.coroutines
    is_closed = job.is_orphan

    def look_while_another_thread_reclaims():
        job.is_orphan = is_closed
        assert Call(lambda: acc.num_undelivered).result() == 0
        return is_closed()

    job.is_orphan = look_while_another_thread_reclaims
    assert acc.num_undelivered == 0
    accept(acc, [0], [1.0])
    assert acc.take_grad(1).num_gradients == 1
    task._log_destroy_pending = False


@only_local("the client of a server has no host")
def test_take_that_timed_out_keeps_nothing_alive(make):
    gc.collect()
    gc.disable()
    try:
        acc = make.sparse("float32", (2, 1), shared_name=make.shared_name())
        core = weakref.ref(acc._client.core)
        with pytest.raises(gq.DeadlineExceededError):
            acc.take_grad(1, timeout=0)
        with pytest.raises(gq.InvalidArgumentError):
            acc.apply_grad([0], np.ones((1, 2), np.float32))
        del acc
        assert core() is None
    finally:
        gc.enable()


def test_result_of_a_dropped_future_is_freed_at_once(make):
    acc = make.sparse("float32", (2, 1))
    accept(acc, [0], [1.0])
    gc.collect()
    gc.disable()
    try:
        future = acc.submit_take(1)
        gradient = weakref.ref(future.result(TIMEOUT).values)
        del future
        for _ in range(1000):
            if gradient() is None:
                break
            threading.Event().wait(0.001)  # The merging thread may still hold a reference.
        assert gradient() is None
    finally:
        gc.enable()


@only_local("only there a take has a timer")
@pytest.mark.parametrize("timeout", [None, 1e6])
def test_take_that_finishes_before_its_timer_is_set_leaves_no_timer(make, monkeypatch, timeout):
    timers, ended = [], threading.Event()

    def stop(job, original=background_take.BackgroundTake.stop):
        original(job)
        ended.set()

    class Late:
        """A scheduler that sets timers only after the take has finished."""

        def __getattr__(self, name):
            return getattr(background_module.background, name)

        def call_at(self, moment, call):
            assert ended.wait(TIMEOUT)
            timers.append(background_module.background.call_at(moment, call))
            return timers[-1]

    monkeypatch.setattr(background_take, "background", Late())
    monkeypatch.setattr(background_take.BackgroundTake, "stop", stop)
    acc = make.sparse("float32", (2, 1))
    accept(acc, [0], [1.0])
    assert acc.submit_take(1, timeout=timeout).result(TIMEOUT).num_gradients == 1
    assert [timer.call for timer in timers] == [None]


def test_failure_to_start_a_thread_does_not_break_later_futures(make, monkeypatch):
    acc = make.sparse("float32", (2, 1))
    fresh = background_module.Background()
    for module in (local, background_take):
        monkeypatch.setattr(module, "background", fresh)

    def refuse(self):
        raise RuntimeError("can't start new thread")

    with monkeypatch.context() as patch:
        patch.setattr(threading.Thread, "start", refuse)
        with pytest.raises(RuntimeError):
            acc.submit_take(1)
    future = acc.submit_take(1)
    accept(acc, [0], [1.0])
    assert future.result(TIMEOUT).num_gradients == 1
    with pytest.raises(gq.DeadlineExceededError):
        acc.submit_take(1, timeout=0.01).result(TIMEOUT)


def test_blocking_callbacks_do_not_delay_other_futures(make):
    acc, other = make.sparse("float32", (2, 1)), make.sparse("float32", (2, 1))
    release, waiting = threading.Event(), threading.Semaphore(0)

    def wait(_):
        waiting.release()
        release.wait(TIMEOUT)

    futures = [acc.submit_take(1) for _ in range(4)]
    for future in futures:
        future.add_done_callback(wait)
    try:
        for _ in futures:
            accept(acc, [0], [1.0])
            assert waiting.acquire(timeout=TIMEOUT)
        with pytest.raises(gq.DeadlineExceededError):
            other.submit_take(1, timeout=0.01).result(TIMEOUT)
        accept(other, [0], [1.0])
        assert other.submit_take(1).result(TIMEOUT).num_gradients == 1
    finally:
        release.set()


class Failing(logging.Handler):
    def emit(self, record):
        raise OSError("the log is full")


def test_failing_log_handler_breaks_neither_takes_nor_timers(make, monkeypatch):
    monkeypatch.setattr(waits, "FIRST_LOG_SECONDS", 0.01)
    logger, handler = logging.getLogger("gradquorum"), Failing()
    logger.addHandler(handler)
    try:
        acc = make.sparse("float32", (2, 1))
        with pytest.raises(gq.DeadlineExceededError):
            acc.take_grad(1, timeout=0.05)
        with pytest.raises(gq.DeadlineExceededError):
            acc.submit_take(1, timeout=0.05).result(TIMEOUT)
        with pytest.raises(gq.DeadlineExceededError):
            acc.submit_take(1, timeout=0.01).result(TIMEOUT)
    finally:
        logger.removeHandler(handler)


@only_local("only there a signal handler interrupts a compaction: a server runs them in threads of its own")
def test_nested_compaction_loses_no_gradient(make):
    # The profiler hook simulates a signal handler that runs after the prefix is chosen, but before it is marked.
    acc = make.sparse("int64", (5000, 1), reduction_type="SUM")
    ids, ones = np.arange(5000), np.ones((5000, 1), np.int64)
    nested = 0

    def interrupt(frame, event, function):
        nonlocal nested
        if event == "c_return" and function is threading.get_ident and frame.f_code.co_name == "begin_compaction":
            sys.setprofile(None)
            nested = sum(bool(acc.apply_grad(ids, ones, local_step=None)) for _ in range(20))

    sys.setprofile(interrupt)
    try:
        accepted = sum(bool(acc.apply_grad(ids, ones, local_step=None)) for _ in range(20))
    finally:
        sys.setprofile(None)
    taken = acc.take_grad(1)
    assert nested == 20
    assert taken.num_gradients == accepted + nested
    assert (taken.values == accepted + nested).all()
    assert (taken.counts == accepted + nested).all()
