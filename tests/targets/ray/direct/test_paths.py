"""Which port an actor opens, when a handle dials it, and which calls stay on Ray."""

import asyncio
import logging
import socket
import threading

import numpy as np
import pytest

from gradquorum.core.rounds.records import Summary
from gradquorum.targets.ray.direct import handle as handles
from gradquorum.targets.ray.direct import listener
from gradquorum.targets.ray.direct.handle import DirectCall
from tests.support import TIMEOUT, assert_same_bits, wait_until
from tests.targets.ray.direct.sockets import listening
from tests.targets.ray.direct.stage import METHODS, ClientHandle, is_connecting, ones, result, wait_for_connecting

pytestmark = pytest.mark.frameworks


@pytest.fixture
def logged(caplog):
    """Return a function that lists what the library has logged."""
    caplog.set_level(logging.INFO, "gradquorum")
    return lambda: [record.getMessage() for record in caplog.records if record.name == "gradquorum"]


def ping_often(handle):
    for _ in range(20):
        assert result(handle.ping.remote())
        wait_for_connecting()


def has_ipv6():
    try:
        socket.create_server(("::1", 0), family=socket.AF_INET6).close()
    except OSError:
        return False
    return True


@pytest.mark.parametrize("address", ["127.0.0.1", "127.0.0.2", "localhost", *(["::1"] if has_ipv6() else [])])
def test_port_is_bound_to_the_nodes_address_only(stage, monkeypatch, address):
    monkeypatch.setattr(listener, "node_address", lambda: address)
    before = listening()
    announcement = stage.announce()
    assert announcement.host in (("127.0.0.1", "::1") if address == "localhost" else (address,))
    assert stage.announce() == announcement
    assert listening() - before == {announcement[:2]}
    assert result(stage.connected().ping.remote())
    assert stage.ray_calls == []


def test_actor_that_cannot_bind_its_nodes_address_opens_no_other_port(stage, monkeypatch):
    def refuse(address, **options):
        tried.append(address)
        raise OSError("cannot assign the requested address")

    tried = []
    monkeypatch.setattr(socket, "create_server", refuse)
    ping_often(stage.handle())
    assert tried == [("127.0.0.1", 0)]
    assert stage.ray_calls.count("ping") == 20


@pytest.mark.parametrize("tls", [None, "1", "true", "True"])
def test_actor_opens_no_port_with_tls_or_if_disabled(make_stage, monkeypatch, logged, tls):
    before = listening()
    with monkeypatch.context() as patch:
        if tls:
            patch.setenv("RAY_USE_TLS", tls)
        stage = make_stage(is_enabled=bool(tls))
    ping_often(stage.handle())
    assert listening() <= before
    assert sorted(stage.ray_calls) == ["announce"] + ["ping"] * 20
    assert ["the actor opens no port" in message for message in logged()] == [True]


def test_caller_with_tls_never_asks_for_the_port(stage, monkeypatch):
    monkeypatch.setenv("RAY_USE_TLS", "1")
    ping_often(stage.handle())
    assert stage.ray_calls == ["ping"] * 20


def test_ray_client_never_asks_for_the_port(stage):
    handle = handles.DirectHandle(ClientHandle(stage), METHODS)
    ping_often(handle)
    handle.pool.disconnect()
    ping_often(handle)
    assert stage.ray_calls == ["ping"] * 40


def test_handle_connects_at_its_fourth_call_and_then_leaves_ray_alone(stage, logged):
    handle = stage.handle()
    ping_often(handle)
    assert stage.ray_calls[:3] == ["ping"] * 3
    assert sorted(stage.ray_calls[3:]) == ["announce", "ping"]
    handle.pool.disconnect()
    ping_often(handle)
    assert [message.endswith("go directly") for message in logged()] == [True]


def test_refused_port_falls_back_and_is_logged_once(stage, redirect, logged):
    with socket.socket() as closed:
        closed.bind(("127.0.0.1", 0))
        redirect(closed.getsockname()[1])
        handle = stage.handle()
        for _ in range(3):
            ping_often(handle)
            handle.pool._connect_at = 0.0  # The pause between attempts has passed.
    assert stage.ray_calls.count("ping") == 60
    assert 3 <= stage.ray_calls.count("announce") <= 6
    assert ["go through Ray" in message for message in logged()] == [True]
    redirect(stage.announce().port)
    assert isinstance(call := stage.connected(handle).ping.remote(), DirectCall)
    assert result(call)


def test_no_call_waits_for_a_port_that_does_not_answer(stage, redirect, monkeypatch):
    monkeypatch.setattr(handles, "_RETRY_SECONDS", 10 * TIMEOUT)
    with socket.create_server(("127.0.0.1", 0)) as silent:
        redirect(silent.getsockname()[1])
        handle = stage.handle()
        assert [result(handle.add.remote(ones())) for _ in range(20)] == list(range(1, 21))
        silent.settimeout(TIMEOUT)
        with silent.accept()[0]:
            assert is_connecting()
    assert stage.ray_calls.count("announce") == 1


def test_unlisted_method_goes_through_ray(stage):
    result(stage.connected().unlisted.remote())
    assert stage.ray_calls == ["unlisted"]


@pytest.mark.parametrize("is_skipped", [False, True])
def test_summary_of_an_update_goes_directly(stage, is_skipped):
    summary = result(stage.connected().update.remote("worker", is_skipped))
    assert (type(summary), summary.is_skipped) == (Summary, is_skipped)
    assert stage.ray_calls == []


@pytest.mark.parametrize(
    ("worker", "returned", "ray_call"),
    [(2**70, 2**70, "update"), ("\ud800", "\ud800", "update"), (0xD800, "\ud800", "finish")],
    ids=["huge in the request", "surrogate in the request", "surrogate in the reply"],
)
def test_message_without_a_wire_form_goes_through_ray_and_spares_the_connection(stage, worker, returned, ray_call):
    handle = stage.connected()
    assert result(handle.update.remote(worker, False)).workers == (returned,)
    assert result(handle.ping.remote())
    assert (stage.actor.runs, stage.ray_calls) == (["update"], [ray_call])


def test_errors_come_through_ray_without_a_second_run(stage):
    handle = stage.connected()
    assert result(handle.fail.remote(False)).error.args == ("returned",)
    with pytest.raises(ZeroDivisionError, match="raised"):
        result(handle.fail.remote(True))
    assert (stage.actor.runs, stage.ray_calls) == (["fail"] * 2, ["finish"] * 2)


@pytest.mark.parametrize(("caller", "ray_calls"), [("127.0.0.1", ["echo"]), ("another node", [])])
def test_large_request_goes_through_ray_only_within_a_node(stage, monkeypatch, caller, ray_calls):
    monkeypatch.setattr(handles, "node_address", lambda: caller)
    handle, large = stage.connected(), np.arange(handles._MAX_LOCAL_BYTES // 8 + 1)
    for array in large, large[:1000]:
        assert_same_bits(result(handle.echo.remote([array])).members[0][0], array)
    assert stage.ray_calls == ray_calls


def test_waiting_call_does_not_hold_up_other_calls(stage):
    handle = stage.connected()
    held = handle.hold.remote()
    assert isinstance(held, DirectCall)
    ping_often(handle)
    assert stage.num_connections == 2
    stage.release()
    assert result(held) == 1


def test_connections_of_a_handle_are_limited_in_number(stage, monkeypatch):
    monkeypatch.setattr(handles, "_MAX_CONNECTIONS", 3)
    handle, calls = stage.connected(), []
    for _ in range(20):
        calls.append(handle.hold.remote())
        wait_for_connecting()
    assert stage.num_connections == sum(isinstance(call, DirectCall) for call in calls) == 3
    wait_until(lambda: len(stage.actor.runs) == 20)
    stage.release()
    assert [result(call) for call in calls] == [20] * 20


@pytest.mark.usefixtures("switch_often")
def test_threads_that_share_a_handle_get_their_own_replies(stage, run_thread):
    handle, barrier = stage.connected(), threading.Barrier(6)

    def work(index):
        barrier.wait()
        return [result(handle.update.remote(f"{index} {i}", False)).workers for i in range(100)]

    for index, thread in enumerate([run_thread(work, index) for index in range(6)]):
        assert thread.result() == [(f"{index} {i}",) for i in range(100)]
    assert len(stage.actor.runs) == 600


def test_awaited_call_does_not_block_its_event_loop(stage):
    handle = stage.connected()

    async def main():
        asyncio.get_running_loop().call_later(0.01, stage.release)
        return await handle.hold.remote(), await handle.add.remote(ones(3_000_000))

    assert asyncio.run(main()) == (1, 3_000_000)
    assert "hold" not in stage.ray_calls
