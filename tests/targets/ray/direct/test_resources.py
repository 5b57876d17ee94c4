"""Connections close when nothing needs them, keep no rows, and use no CPU while idle."""

import gc
import os
import time
import tracemalloc
import warnings

import pytest

from gradquorum.targets.ray.direct import handle as handles
from gradquorum.targets.ray.direct import listener
from tests.support import Call, wait_until
from tests.targets.ray.direct.sockets import connections_to, descriptors, tcp_sockets
from tests.targets.ray.direct.stage import ones, result

pytestmark = pytest.mark.frameworks


@pytest.fixture(autouse=True)
def no_collector():
    """Keep the garbage collector from closing what reference counts must close."""
    gc.disable()
    yield
    gc.enable()


def sockets():
    return {target for target in descriptors() if target.startswith("socket:")}


def wait_for_no_sockets_but(before):
    wait_until(lambda: sockets() <= before, "the closing of both ends")


@pytest.fixture
def before(stage):
    """Return the sockets that are open before the first connection."""
    stage.announce()
    return sockets()


def test_dropped_handle_closes_its_connections(stage, before):
    for _ in range(5):
        assert result(stage.connected().ping.remote())
    wait_for_no_sockets_but(before)


def test_handle_in_a_reference_cycle_closes_its_connections_without_a_warning(stage, before):
    cycle = [stage.connected()]  # The traceback of an error often makes such a cycle.
    cycle.append(cycle)
    del cycle
    with warnings.catch_warnings(record=True, action="always") as caught:
        gc.collect()
    wait_for_no_sockets_but(before)
    assert [str(warning.message) for warning in caught] == []


def test_disconnect_closes_idle_connections_at_once_and_busy_ones_after_their_calls(stage, before):
    handle, port = stage.connected(), stage.announce().port
    held = handle.hold.remote()
    stage.connected(handle)
    assert len(connections_to(port)) == 2
    handle.pool.disconnect()
    assert len(connections_to(port)) == 1
    stage.release()
    assert result(held) == 1
    wait_for_no_sockets_but(before)


def test_abandoned_call_closes_its_connection(stage, before):
    handle = stage.connected()
    handle.hold.remote()
    wait_for_no_sockets_but(before)


def test_ended_threads_leave_no_connections_of_their_own(stage):
    handle = stage.connected()
    before = sockets()
    for _ in range(30):
        assert Call(lambda: result(handle.ping.remote())).result()
    assert sockets() <= before
    assert stage.ray_calls == []


def test_connection_that_was_idle_for_long_is_closed_instead_of_used(stage, monkeypatch):
    handle = stage.connected()
    old = connections_to(port := stage.announce().port)
    monkeypatch.setattr(handles, "_IDLE_SECONDS", 0)
    assert result(handle.ping.remote())
    assert "ping" in stage.ray_calls
    assert not old & connections_to(port)


def test_refused_strangers_leave_no_descriptors(stage, before):
    for _ in range(50):
        with stage.stranger() as sock:
            sock.sendall(b"\xff" * 4)
    stage.peer().close()
    wait_for_no_sockets_but(before)


def test_actor_keeps_half_of_its_descriptors_for_other_uses(stage, before, monkeypatch):
    monkeypatch.setattr(os, "sysconf", lambda name: 4)
    with stage.stranger() as sock:
        assert sock.recv(1) == b""
    wait_for_no_sockets_but(before)


def test_actor_forgets_closed_connections(stage, monkeypatch):
    monkeypatch.setattr(listener, "_KEEP_SECONDS", 0)
    for _ in range(5):
        assert result(stage.connected().ping.remote())
    wait_until(lambda: not stage.actor.listener._links and len(stage.actor.listener._tasks) == 1)


@pytest.mark.filterwarnings("ignore:.*fork")
def test_forked_child_has_neither_port_nor_connections_and_the_parent_keeps_them(stage):
    handle, port = stage.connected(), stage.announce().port

    def ours():
        return [one for one in tcp_sockets() if port in (one.port, one.peer_port)]

    assert len(ours()) == 3
    if not (child := os.fork()):
        try:
            os._exit(len(ours()))
        finally:
            os._exit(99)
    assert os.waitstatus_to_exitcode(os.waitpid(child, 0)[1]) == 0
    assert result(handle.ping.remote())
    assert stage.ray_calls == []


def test_neither_side_keeps_the_rows_of_a_finished_call(stage):
    handle = stage.connected()
    tracemalloc.start()
    try:
        for call in lambda: handle.add.remote(ones(2_000_000)), lambda: handle.rows.remote(8_000_000):
            result(call())
            wait_until(lambda: tracemalloc.get_traced_memory()[0] < 1_000_000, "the release of the rows")
    finally:
        tracemalloc.stop()


def test_idle_connections_and_waiting_calls_use_no_cpu(stage):
    from ray.exceptions import GetTimeoutError

    idle, waiting = stage.connected(), stage.connected()
    result(idle.rows.remote(20_000_000))  # The actor must stop watching for room to send.
    stage.peer().close()
    wait_until(lambda: stage.num_connections == 2)
    call = waiting.hold.remote()
    clocks = time.pthread_getcpuclockid(stage.thread.ident), time.CLOCK_THREAD_CPUTIME_ID
    began = sum(map(time.clock_gettime, clocks))
    with pytest.raises(GetTimeoutError):
        result(call, timeout=1)
    assert sum(map(time.clock_gettime, clocks)) - began < 0.03
