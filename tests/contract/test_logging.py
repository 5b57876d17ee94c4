"""Long waits are logged (docs/guarantees.md, "Take")."""

import asyncio
import contextlib
import logging
import time

import pytest

import gradquorum as gq
from gradquorum.targets import futures as waits_module
from tests.support import TIMEOUT, accept, apply, wait_until


@pytest.fixture
def acc(make, caplog):
    caplog.set_level(logging.DEBUG, "gradquorum")
    return make.sparse("float32", (5, 1))


def waits(caplog):
    return [record for record in caplog.records if "waited" in record.getMessage()]


def besides_the_path(caplog):
    """Return the messages, except the one line in which a handle on Ray says which path its calls take."""
    return [record.getMessage() for record in caplog.records if record.msg != "the calls to %r %s"]


def test_waits_are_logged_after_60_seconds_and_then_every_10_minutes():
    assert waits_module.FIRST_LOG_SECONDS == 60
    assert waits_module.NEXT_LOG_SECONDS == 600


@pytest.mark.parametrize("form", ["take_grad", "submit_take"])
def test_long_wait_logs_one_line_with_the_counts(acc, caplog, monkeypatch, run_thread, form):
    monkeypatch.setattr(waits_module, "FIRST_LOG_SECONDS", 0.05)
    acc.set_global_step(7)
    apply(acc, [0], [1.0], local_step=6)
    accept(acc, [0], [1.0])
    take = run_thread(acc.take_grad, 2) if form == "take_grad" else acc.submit_take(2)
    wait_until(lambda: waits(caplog), "a line in the log")
    accept(acc, [0], [1.0])
    assert (take.result() if form == "take_grad" else take.result(TIMEOUT)).num_gradients == 2
    (record,) = waits(caplog)
    assert record.name.startswith("gradquorum")
    for words in ("have 1", "need 2", "step 7", "1 dropped as stale"):
        assert words in record.getMessage()


@pytest.mark.parametrize("form", ["take_grad", "submit_take"])
def test_continued_wait_is_logged_repeatedly(acc, caplog, monkeypatch, run_thread, form):
    monkeypatch.setattr(waits_module, "FIRST_LOG_SECONDS", 0.02)
    monkeypatch.setattr(waits_module, "NEXT_LOG_SECONDS", 0.03)
    take = run_thread(acc.take_grad, 1) if form == "take_grad" else acc.submit_take(1)
    wait_until(lambda: len(waits(caplog)) >= 3, "three lines in the log")
    accept(acc, [0], [1.0])
    assert (take.result() if form == "take_grad" else take.result(TIMEOUT)).num_gradients == 1


def test_short_wait_logs_nothing(acc, caplog):
    accept(acc, [0], [1.0])
    acc.take_grad(1)
    with pytest.raises(gq.DeadlineExceededError):
        acc.take_grad(1, timeout=0.05)
    assert not besides_the_path(caplog)


def test_take_that_logs_still_ends_at_its_deadline(acc, caplog, monkeypatch):
    monkeypatch.setattr(waits_module, "FIRST_LOG_SECONDS", 0.0)
    with pytest.raises(gq.DeadlineExceededError):
        acc.take_grad(1, timeout=0.3)
    assert len(waits(caplog)) == 1


@pytest.mark.parametrize("form", ["submit_take", "take_grad_async"])
def test_cancelled_take_logs_nothing(acc, caplog, monkeypatch, form):
    async def cancel(number):
        task = asyncio.ensure_future(acc.take_grad_async(number))
        await asyncio.sleep(0)
        assert task.cancel()
        with contextlib.suppress(asyncio.CancelledError):
            await task

    # Retry with a longer delay if cancelling was too slow. The previous attempt's line may then still be logged.
    for number, seconds in enumerate((0.05, 0.5, 5.0), start=1):
        monkeypatch.setattr(waits_module, "FIRST_LOG_SECONDS", seconds)
        began = time.perf_counter()
        assert acc.submit_take(number).cancel() if form == "submit_take" else asyncio.run(cancel(number)) is None
        if time.perf_counter() - began < seconds:
            break
    time.sleep(seconds + 0.1)
    assert not [record for record in waits(caplog) if f"need {number} " in record.getMessage()]


def test_long_wait_for_workers_logs_the_worker_count(acc, monkeypatch, caplog, run_thread):
    monkeypatch.setattr(waits_module, "FIRST_LOG_SECONDS", 0.02)
    acc.worker("a")
    call = run_thread(acc.wait_for_workers, 2, timeout=TIMEOUT)
    wait_until(lambda: "wait_for_workers has waited 0 s: have 1, need 2" in caplog.text, "a line in the log")
    acc.worker("b")
    assert call.result() == 2
    assert caplog.text.count("wait_for_workers") == 1


def test_short_wait_for_workers_logs_nothing(acc, caplog):
    with pytest.raises(gq.DeadlineExceededError):
        acc.wait_for_workers(1, timeout=0.05)
    assert not besides_the_path(caplog)
