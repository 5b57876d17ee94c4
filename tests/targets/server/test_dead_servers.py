"""The errors that clients get from a dead, suspended or missing server. A slow server does not count as dead."""

import os
import resource
import signal
import threading
import time
from pathlib import Path

import numpy as np
import pytest

import gradquorum as gq
from gradquorum.targets import channel
from gradquorum.targets.server.client import session
from tests.support import TIMEOUT, accept, wait_until
from tests.targets.server import children
from tests.targets.server.rows import ROWS, sparse
from tests.targets.server.running import hear, kill, start_connected

SOON = 20.0
"""A limit in seconds, well below the 30 s timeout for a silent server. A killed server is detected at once."""


class Hosts:
    """Servers in separate processes, all at the same address."""

    def __init__(self, address):
        self.address = str(address)
        self.processes = []

    def start(self, *arguments):
        process, connection = start_connected(children.core, self.address, *arguments)
        self.processes.append((process, connection))
        assert hear(connection) == "ready"
        return process

    def end(self):
        for process, connection in self.processes:
            process.kill()
            process.join()
            connection.close()


@pytest.fixture
def cores(tmp_path):
    cores = Hosts(tmp_path / "server")
    yield cores
    cores.end()


def drop_first(monkeypatch, count):
    """Make this process's servers drop the first `count` connections, as if authentication had timed out."""
    challenge, drops = channel.Channel.challenge, iter(range(count))

    def demand_or_drop(self, key):
        if next(drops, None) is not None:
            raise channel.BrokenChannel("too slow")
        challenge(self, key)

    monkeypatch.setattr(channel.Channel, "challenge", demand_or_drop)


def test_client_retries_after_an_authentication_timeout(monkeypatch):
    monkeypatch.setattr(session, "AUTHENTICATE_SECONDS", 0.0)  # Every client counts as slow.
    drop_first(monkeypatch, 3)
    with gq.Server() as server, sparse(server.address) as acc:
        assert acc.num_accumulated() == 0


def test_client_does_not_retry_if_it_is_dropped_immediately(monkeypatch):
    drop_first(monkeypatch, 1)
    with gq.Server() as server, pytest.raises(gq.UnavailableError, match="cannot be reached"):
        sparse(server.address)


@pytest.mark.slow
def test_client_gives_up_after_repeated_drops(monkeypatch):
    monkeypatch.setattr(session, "AUTHENTICATE_SECONDS", 0.0)
    monkeypatch.setattr(session, "ANSWER_SECONDS", 0.5)
    drop_first(monkeypatch, 10**9)
    with gq.Server() as server, pytest.raises(gq.UnavailableError, match="cannot be reached"):
        sparse(server.address)


@pytest.fixture
def sent(monkeypatch):
    """The names of the messages that this process has sent, in order."""
    names, send = [], session.Session.send

    def sending(self, connection, message):
        send(self, connection, message)
        names.append(type(message).__name__)

    monkeypatch.setattr(session.Session, "send", sending)
    return names


def take(acc):
    acc.take_grad(1)


def take_by_future(acc):
    acc.submit_take(1).result(TIMEOUT)


def apply_until_full(acc):
    for _ in range(5):
        acc.apply_grad(np.arange(1000), ROWS, local_step=None)


def wait_for_parameters(acc):
    acc.wait_published(1)


WAITS = {"Take": (take, 1), "take by future": (take_by_future, 1), "Apply": (apply_until_full, 5)}
WAITS["WaitPublished"] = (wait_for_parameters, 1)


def start_waiting(run_thread, address, sent, what):
    """Start a blocking call in a thread, and return the call once its request has been sent."""
    blocking, times = WAITS[what]
    acc = sparse(address, max_bytes=100_000, on_full="block", compact=False)
    call = run_thread(blocking, acc)
    kind = what if what[0].isupper() else "Take"
    wait_until(lambda: sent.count(kind) == times, "a request")
    return call


@pytest.mark.parametrize("what", WAITS)
def test_blocked_call_raises_at_once_when_the_server_is_killed(cores, run_thread, sent, what):
    process = cores.start()
    call = start_waiting(run_thread, cores.address, sent, what)
    killed = time.monotonic()
    kill(process)
    error = call.error()
    assert isinstance(error, gq.UnavailableError)
    assert cores.address in str(error)
    assert error.outcome_known is (what != "Apply")
    assert time.monotonic() - killed < SOON


@pytest.mark.parametrize("what", WAITS)
@pytest.mark.slow
def test_blocked_call_times_out_when_the_server_is_suspended(cores, run_thread, sent, monkeypatch, what):
    monkeypatch.setattr(session, "ANSWER_SECONDS", 2.0)
    process = cores.start(2.0)
    call = start_waiting(run_thread, cores.address, sent, what)
    os.kill(process.pid, signal.SIGSTOP)
    error = call.error()
    assert isinstance(error, gq.UnavailableError)
    assert error.outcome_known is (what != "Apply")


def test_suspended_server_does_not_block_connections_to_other_servers(cores, run_thread):
    process = cores.start()
    os.kill(process.pid, signal.SIGSTOP)
    wait_until(lambda: has_stopped(process), "a server that has stopped")
    stuck = run_thread(sparse, cores.address)
    wait_until(lambda: cores.address in session._connecting._locks, "a thread that connects")
    with gq.Server() as server:
        assert run_thread(sparse, server.address).result().num_accumulated() == 0
        assert stuck.running
    process.kill()
    assert isinstance(stuck.error(), gq.UnavailableError)


def has_stopped(process):
    """Return whether all threads of the process have stopped. A signal stops them one at a time."""
    return all(b") T " in stat.read_bytes() for stat in Path(f"/proc/{process.pid}/task").glob("*/stat"))


CHANGES = {
    "publish": lambda acc: acc.publish(1),
    "set_global_step": lambda acc: acc.set_global_step(1),
    "discard": lambda acc: acc.discard(),
}
READS = {"num_accumulated": lambda acc: acc.num_accumulated(), "global_step": lambda acc: acc.global_step}


@pytest.mark.parametrize("what", [*CHANGES, *READS])
@pytest.mark.slow
def test_outcome_is_unknown_after_a_timeout_only_for_mutating_calls(cores, monkeypatch, what):
    monkeypatch.setattr(session, "ANSWER_SECONDS", 2.0)
    process = cores.start(2.0)
    acc = sparse(cores.address)
    os.kill(process.pid, signal.SIGSTOP)
    wait_until(lambda: has_stopped(process), "a server that has stopped")
    with pytest.raises(gq.UnavailableError) as error:
        (CHANGES | READS)[what](acc)
    assert error.value.outcome_known is (what in READS)


@pytest.mark.slow
def test_heartbeats_keep_a_long_wait_alive(cores, run_thread, monkeypatch):
    monkeypatch.setattr(session, "ANSWER_SECONDS", 1.5)
    cores.start(0.5)  # Heartbeats come three times as often as needed, to tolerate a busy machine.
    acc = sparse(cores.address)
    with pytest.raises(gq.DeadlineExceededError):
        acc.take_grad(1, timeout=3.5)  # This spans two reply timeouts.
    assert acc.num_accumulated() == 0


def test_client_stall_is_not_mistaken_for_a_dead_server(server, monkeypatch):
    acc, late, readable = sparse(server.address), [], channel.Channel.readable

    def readable_late(self, seconds):
        if threading.current_thread() is not threading.main_thread() or not seconds or late:
            return readable(self, seconds)
        assert readable(self, TIMEOUT)
        late.append(2 * channel.ANSWER_SECONDS)
        return False

    accept(acc, [0], ROWS[:1])
    monkeypatch.setattr(channel.Channel, "readable", readable_late)
    monkeypatch.setattr(session, "monotonic", lambda: time.monotonic() + sum(late))
    assert acc.take_grad(1).num_gradients == 1
    assert late


def test_new_server_at_the_same_address_works_and_old_handles_raise(cores, name):
    first = cores.start()
    old = sparse(cores.address, shared_name=name)
    old.apply_grad([0], [[1.0] * 4])
    kill(first)
    cores.start()
    with pytest.raises(gq.UnavailableError, match="gone"):
        old.num_accumulated()
    new = sparse(cores.address, shared_name=name)
    assert new.num_accumulated() == 0
    accept(new, [0], np.ones((1, 4), np.float32))
    assert new.take_grad(1, timeout=0).num_gradients == 1
    for call in (old.num_accumulated, lambda: old.take_grad(1), lambda: old.apply_grad([0], [[1.0] * 4])):
        with pytest.raises(gq.UnavailableError):
            call()
    old.close()


def test_client_out_of_descriptors_raises_and_its_session_continues(cores):
    cores.start()
    with sparse(cores.address) as acc:
        accept(acc, [0], ROWS[:1])
        limits = resource.getrlimit(resource.RLIMIT_NOFILE)
        resource.setrlimit(resource.RLIMIT_NOFILE, (3, limits[1]))  # Open descriptors stay open.
        errors = []
        try:
            for _ in range(2):  # The first call needs a descriptor for a buffer, the second for a new connection.
                try:
                    acc.apply_grad(range(1000), ROWS)
                except gq.GradQuorumError as error:
                    errors.append(error)
        finally:
            resource.setrlimit(resource.RLIMIT_NOFILE, limits)
        assert [type(error) for error in errors] == [gq.ResourceExhaustedError] * 2
        assert all("this process can open no more files" in str(error) for error in errors)
        accept(acc, range(1000), ROWS)
        assert acc.take_grad(2, timeout=TIMEOUT).num_gradients == 2


def is_asleep(pid):
    """Return whether all threads of the process are sleeping."""
    return all("State:\tS" in path.read_text() for path in Path(f"/proc/{pid}/task").glob("*/status"))


@pytest.mark.slow
def test_server_out_of_descriptors_keeps_its_sessions(cores, run_thread, monkeypatch):
    monkeypatch.setattr(session, "ANSWER_SECONDS", 2.0)
    process = cores.start(2.0)
    with sparse(cores.address) as acc:
        future = acc.submit_take(1)
        acc.num_accumulated()  # This opens a connection for this thread.
        wait_until(lambda: is_asleep(process.pid), "the server to be back in accept, which reserves a descriptor")
        _, most = resource.getrlimit(resource.RLIMIT_NOFILE)
        resource.prlimit(process.pid, resource.RLIMIT_NOFILE, (3, most))  # Open descriptors stay open.
        calls = [run_thread(acc.wait_published, 1) for _ in range(2)]  # Only one gets the reserved descriptor.
        wait_until(lambda: not all(call.running for call in calls), "the end of the other")
        acc.publish(1)
        assert {type(call.error()) for call in calls} == {type(None), gq.UnavailableError}
        accept(acc, [0], ROWS[:1])
        assert future.result(TIMEOUT).num_gradients == 1
