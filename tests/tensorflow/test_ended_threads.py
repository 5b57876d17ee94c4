"""In one session, a step whose round cannot fill returns, or logs the cure."""

import threading
from concurrent.futures import ThreadPoolExecutor

import pytest

from tests.support import TIMEOUT, wait_until
from tests.tensorflow.test_sync_replicas import model, monitored, v1  # noqa: F401 - fixtures

# ruff: noqa: F811


@pytest.fixture(autouse=True)
def quick_watchdog(gqtf, monkeypatch):
    monkeypatch.setattr(gqtf.optimizer.watchdog, "SAMPLE_SECONDS", 0.05)
    monkeypatch.setattr(gqtf.session.replica, "_ADVICE_SECONDS", 0.2)


def start(session, m, num_steps, steps):
    thread = threading.Thread(
        target=lambda: steps.extend(session.run(m.train, {m.ids: [0]}) for _ in range(num_steps)), daemon=True
    )
    thread.start()
    return thread


@pytest.mark.parametrize("is_shared", [True, False], ids=["one optimizer", "two optimizers"])
def test_last_step_returns_once_the_other_thread_has_ended(v1, model, is_shared):
    chief = model(2)
    other = chief if is_shared else model(2)
    hooks = [chief.sync.make_session_run_hook(True)] + ([] if is_shared else [other.sync.make_session_run_hook(False)])
    with monitored(v1, *hooks) as session:
        session.run(chief.step)  # This thread lives on, but is no replica.
        steps = []
        for thread in start(session, chief, 2, steps), start(session, other, 3, steps):
            thread.join(TIMEOUT)
        assert sorted(steps) == [1, 1, 2, 2, 2]


def test_step_waits_for_a_late_thread_in_each_epoch(v1, model, gqtf, monkeypatch):
    releases, release = [], gqtf.session.replica.SessionReplica.release
    monkeypatch.setattr(gqtf.session.replica.SessionReplica, "release", lambda *args: releases.append(release(*args)))
    m, steps = model(2), []
    with monitored(v1, m.sync.make_session_run_hook(True)) as session:
        for _ in range(2):
            releases.clear()
            early = start(session, m, 1, steps)
            wait_until(lambda: len(releases) >= 2)
            for thread in early, start(session, m, 1, steps):
                thread.join(TIMEOUT)
    assert steps == [1, 1, 2, 2]


def test_step_in_a_pool_logs_the_cure_early_and_the_cure_works(v1, model, caplog):
    m = model(2)
    hook = m.sync.make_session_run_hook(True)
    with ThreadPoolExecutor(2) as pool:
        with monitored(v1, hook) as session:
            waiting = pool.submit(session.run, m.train, {m.ids: [0]})
            wait_until(lambda: "a multiple of 2" in caplog.text)
            assert session.run(m.train, {m.ids: [0]}) == waiting.result() == 1
        with v1.Graph().as_default():
            m = model(2)
            with monitored(v1, m.sync.make_session_run_hook(True)) as session:
                assert sorted(pool.map(lambda _: session.run(m.train, {m.ids: [0]}), range(6))) == [1, 1, 2, 2, 3, 3]


@pytest.mark.parametrize(("required", "total", "multiple"), [(2, 3, 3), (4, 2, 4)])
def test_cure_for_a_pool_works_with_more_or_fewer_replicas_than_the_quorum(
    v1, model, caplog, required, total, multiple
):
    m = model(required, total)
    with ThreadPoolExecutor(total) as pool, monitored(v1, m.sync.make_session_run_hook(True)) as session:
        steps = [pool.submit(session.run, m.train, {m.ids: [0]}) for _ in range(required - 1)]
        wait_until(lambda: "a multiple of" in caplog.text)
        assert f"one task for each batch, and make the number of batches a multiple of {multiple}." in caplog.text
        steps += [pool.submit(session.run, m.train, {m.ids: [0]}) for _ in range(20 * multiple - len(steps))]
        assert max(step.result(TIMEOUT) for step in steps) >= 20


def test_step_that_runs_in_turn_logs_the_cure_and_the_cure_works(v1, model, caplog):
    m, steps = model(2), []
    with monitored(v1, m.sync.make_session_run_hook(True)) as session:
        waiting = start(session, m, 1, steps)
        wait_until(lambda: "in turn, pass num_tokens=2" in caplog.text)
        session.run(m.train, {m.ids: [0]})
        waiting.join(TIMEOUT)
    with v1.Graph().as_default():
        m, steps = model(2), []
        with monitored(v1, m.sync.make_session_run_hook(True, 2)) as session:
            start(session, m, 7, steps).join(TIMEOUT)
    assert steps == [0, 0, 1, 1, 2, 2, 3]
