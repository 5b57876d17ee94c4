"""A peer without the key gets nothing and costs little, and the keys stay secret."""

import contextlib
import logging
import select
import socket
import time
from multiprocessing import connection
from types import SimpleNamespace

import numpy as np
import pytest

from gradquorum.targets.channel import BrokenChannel, Channel, WrongKey, frame
from gradquorum.targets.ray.direct import listener
from gradquorum.targets.ray.direct.handle import DirectCall
from tests.support import TIMEOUT, Call, wait_until
from tests.targets.ray.direct.relay import REPLY, REQUEST
from tests.targets.ray.direct.sockets import frame_of, read_to_end
from tests.targets.ray.direct.stage import ADD, ROWS, ones, result, wait_for_connecting

pytestmark = pytest.mark.frameworks

ADD_ONE = frame_of(ADD, [[["int32", [1], 0]]], np.int32(1).tobytes())


@pytest.fixture
def no_time_limit(monkeypatch):
    """Keep the handshake's time limit from ending a connection that another rule must end."""
    monkeypatch.setattr(listener, "AUTHENTICATE_SECONDS", 10 * TIMEOUT)


def has_data(sock):
    poll = select.poll()
    poll.register(sock, select.POLLIN)
    return bool(poll.poll(0))


@pytest.mark.usefixtures("no_time_limit")
@pytest.mark.parametrize("key", ["random", "the actor's own", "another actor's"])
def test_caller_with_a_wrong_key_gets_nothing(stage, make_stage, key):
    handle, keys = stage.connected(), stage.announce().keys
    wrong = {"random": b"k" * 32, "the actor's own": keys[1], "another actor's": make_stage().announce().keys[0]}[key]
    with stage.stranger() as sock:
        channel = Channel(sock, TIMEOUT)
        with pytest.raises(WrongKey):
            channel.authenticate(wrong, keys[1])
        with contextlib.suppress(ConnectionError):
            sock.sendall(ADD_ONE)
        assert read_to_end(sock) == b""
    assert result(handle.add.remote(ones())) == 1
    assert stage.ray_calls == stage.errors == []


@pytest.mark.usefixtures("no_time_limit")
@pytest.mark.parametrize(
    "data",
    [ADD_ONE, frame(b""), frame(b"{md5}"), frame(b"#WELCOME#"), (1000).to_bytes(4), b"\x7f\xff\xff\xff", b"\xff" * 4],
    ids=["a call", "nothing", "an empty digest", "a welcome", "a kilobyte", "a huge length", "a negative length"],
)
def test_bad_answer_to_the_challenge_ends_the_connection_at_once(stage, data):
    with stage.stranger() as sock:
        channel = Channel(sock, TIMEOUT)
        channel.receive()
        sock.sendall(data)
        assert read_to_end(sock) in (b"", frame(b"#FAILURE#"))
    assert stage.actor.runs == stage.errors == []
    assert stage.num_connections == 0


def test_recorded_conversation_cannot_be_replayed(stage, relay):
    assert result(stage.connected().add.remote(ones())) == 1
    with stage.stranger() as sock:
        sock.sendall(b"".join(relay.traffic[REQUEST]))
        read_to_end(sock)
    assert stage.actor.runs == ["add"]


def accept_anyone(channel):
    channel.send(b"#CHALLENGE#" + bytes(20))
    channel.receive()
    channel.send(b"#WELCOME#")


@pytest.mark.parametrize("proves_with", ["a random key", "the caller's key"])
def test_listener_without_the_actors_key_gets_no_call(stage, redirect, proves_with):
    key = stage.announce().keys[0] if proves_with == "the caller's key" else b"k" * 32

    def impersonate():
        with server.accept()[0] as sock:
            channel = Channel(sock, TIMEOUT)
            accept_anyone(channel)
            with pytest.raises(connection.AuthenticationError):
                connection.answer_challenge(SimpleNamespace(send_bytes=channel.send, recv_bytes=channel.receive), key)
            with contextlib.suppress(BrokenChannel):
                channel.send(bytes(16))
            return read_to_end(sock)

    with socket.create_server(("127.0.0.1", 0)) as server:
        redirect(server.getsockname()[1])
        impostor, handle = Call(impersonate), stage.handle()
        for total in range(1, 11):
            assert result(handle.add.remote(ones())) == total
            wait_for_connecting()
        assert impostor.result() == b""
    assert stage.ray_calls.count("add") == 10


def test_each_actor_has_its_own_two_keys(make_stage):
    keys = [*make_stage().announce().keys, *make_stage().announce().keys]
    assert len(set(keys)) == 4
    assert min(map(len, keys)) >= 32


def test_keys_are_not_on_the_wire_or_in_logs_or_reprs(stage, relay, caplog):
    caplog.set_level(logging.DEBUG)
    handle, announcement = stage.connected(), stage.announce()
    call = handle.add.remote(ones())
    assert isinstance(call, DirectCall)
    result(call)
    assert "go directly" in caplog.text
    objects = announcement, vars(handle), vars(handle.pool), vars(call), vars(stage.actor.listener)
    text = caplog.text + f"{announcement} {objects!r}"
    for key in announcement.keys:
        assert key not in b"".join(relay.traffic[REQUEST] + relay.traffic[REPLY])
        assert key.hex() not in text
        assert repr(key)[2:-1] not in text


@pytest.mark.parametrize("drips", [False, True])
def test_handshake_has_a_time_limit(stage, monkeypatch, drips):
    monkeypatch.setattr(listener, "AUTHENTICATE_SECONDS", 0.2)
    with stage.stranger() as sock:
        with contextlib.suppress(ConnectionError):
            for byte in frame(bytes(250))[:-1] if drips else b"":
                sock.sendall(bytes([byte]))
                time.sleep(0.1)
            assert not drips, "each byte has renewed the limit"
        read_to_end(sock)
    assert stage.errors == []


def test_time_limit_spares_an_authenticated_connection(stage, monkeypatch):
    monkeypatch.setattr(listener, "AUTHENTICATE_SECONDS", 1.0)
    handle = stage.connected()
    with stage.stranger() as sock:
        read_to_end(sock)
    assert result(handle.ping.remote())
    assert stage.ray_calls == []


@pytest.mark.usefixtures("no_time_limit")
def test_handshakes_are_limited_in_number_and_do_not_delay_calls(stage):
    handle, limit = stage.connected(), listener._MAX_HANDSHAKES
    with contextlib.ExitStack() as stack:
        strangers = [stack.enter_context(stage.stranger()) for _ in range(limit + 20)]
        wait_until(lambda: sum(map(has_data, strangers)) >= limit, "the first challenges")
        for _ in range(20):
            assert result(handle.ping.remote())
        challenged = list(filter(has_data, strangers))
        assert len(challenged) == limit
        assert len(stage.actor.listener._tasks) <= limit + 2  # The others serve the port and the handle.
        challenged[0].close()
        waiting = [sock for sock in strangers if sock not in challenged]
        wait_until(lambda: any(map(has_data, waiting)), "the next challenge")
    assert stage.ray_calls == []
    stage.peer().close()


def test_slow_reader_and_slow_writer_stall_only_themselves(stage):
    handle, size = stage.connected(), 40_000_000
    with stage.peer() as reader, stage.peer() as writer:
        writer.sendall(ADD_ONE[:-1])
        reader.sendall(frame_of(ROWS, [size]))
        wait_until(lambda: has_data(reader), "the start of the reply")
        assert [result(handle.add.remote(ones())) for _ in range(3)] == [1, 2, 3]
        assert stage.ray_calls == []
        while size > 0:
            size -= len(part := reader.recv(1 << 20))
            assert part
        writer.sendall(ADD_ONE[-1:])
        wait_until(lambda: stage.actor.total == 4, "the slow request")
