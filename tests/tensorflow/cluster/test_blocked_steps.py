"""The watchdog finds a blocked step however the program runs it, and samples stacks only without the hook."""

import sys
import weakref
from types import SimpleNamespace
from unittest import mock

import pytest

from tests.support import TIMEOUT, wait_until

CALLS = {
    "run": lambda session, train: session.run({"step": train.name}),
    "callable of a tensor": lambda session, train: session.make_callable(train)(),
    "callable of an operation": lambda session, train: session.make_callable(train.op)(),
    "callable with options": lambda session, train: session.make_callable([train], accept_options=True)(),
    "partial run": lambda session, train: session.partial_run(session.partial_run_setup([train]), train),
}


@pytest.fixture
def worker(v1, gqtf, quick_watchdog, monkeypatch):
    """A worker that has no chief, and gives up at once."""
    monkeypatch.setattr(gqtf.cluster.chief_monitor, "SILENCE_SECONDS", 0)
    config = v1.ConfigProto(operation_timeout_in_ms=int(TIMEOUT * 1000))
    with v1.Graph().as_default():
        gradient = v1.placeholder_with_default(1.0, None)
        sync = gqtf.SyncReplicasOptimizer(v1.train.GradientDescentOptimizer(1.0), 1, chief_timeout=0, target="graph")
        yield SimpleNamespace(
            gradient=gradient,
            train=sync.apply_gradients([(gradient, v1.Variable(0.0))], v1.train.get_or_create_global_step()),
            hook=sync.make_session_run_hook(False),
            session=lambda *hooks: v1.train.SingularMonitoredSession(hooks, config=config),
        )


@pytest.fixture
def wait_for_watchdog(gqtf, monkeypatch):
    """Return a function that waits until the watchdog has begun a number of further checks."""
    watchdog = gqtf.optimizer.watchdog._watchdog
    sample = mock.Mock(wraps=watchdog._sample)
    monkeypatch.setattr(watchdog, "_sample", sample)

    def wait(number):
        total = sample.call_count + number
        wait_until(lambda: sample.call_count >= total)

    return wait


@pytest.mark.parametrize("has_hook", [False, True])
def test_chief_timeout_fires_for_every_way_to_run_a_step(v1, worker, has_hook):
    for call in CALLS.values():
        with (
            pytest.raises(v1.errors.InvalidArgumentError, match=r"chief_timeout.*No chief has started"),
            worker.session(*[worker.hook] * has_hook) as session,
        ):
            call(session.raw_session(), worker.train)


def test_no_stack_is_read_while_the_hook_is_in_use(v1, gqtf, worker, wait_for_watchdog):
    with v1.Graph().as_default():  # An Estimator may build a step in its evaluation graph, which gets no hook.
        unused = gqtf.SyncReplicasOptimizer(v1.train.GradientDescentOptimizer(1.0), 1)
        unused.minimize(2 * v1.Variable(0.0), v1.train.get_or_create_global_step())
    with worker.session(worker.hook) as session:
        wait_for_watchdog(1)
        with (
            mock.patch.object(sys, "_current_frames", wraps=sys._current_frames) as read_stacks,
            pytest.raises(v1.errors.InvalidArgumentError, match="chief_timeout"),
        ):
            session.run(worker.train)
    read_stacks.assert_not_called()


def test_step_that_raised_does_not_count_as_blocked(v1, worker, wait_for_watchdog, gqtf):
    with worker.session(worker.hook) as session:
        with pytest.raises(v1.errors.InvalidArgumentError, match="Shape mismatch"):
            session.run(worker.train, {worker.gradient: [1, 2]})
        wait_for_watchdog(2)
        wait_until(lambda: not gqtf.optimizer.watchdog._watchdog._runs)


def test_watchdog_does_not_keep_a_session_alive(worker):
    with worker.session(worker.hook) as session:
        raw_session = weakref.ref(session.raw_session())
    wait_until(lambda: raw_session() is None)
