"""A bad frame from an authenticated peer ends that connection only, changes nothing, and is never unpickled."""

import contextlib
import pickle
import random
import socket
import tracemalloc
from pathlib import Path

import pytest
from msgspec import msgpack

from gradquorum.targets.channel import Channel
from gradquorum.targets.ray.direct.frames import MAX_FRAME_BYTES
from gradquorum.targets.ray.direct.handle import DirectCall
from tests.support import TIMEOUT, wait_until
from tests.targets.ray.direct.relay import HEADER, read
from tests.targets.ray.direct.sockets import frame_of, read_to_end
from tests.targets.ray.direct.stage import ADD, HOLD, METHODS, PING, ROWS, ones, result

pytestmark = pytest.mark.frameworks

ONE = (1).to_bytes(4, "little")
GOOD = frame_of(ADD, [[["int32", [1], 0]]], ONE)
BAD_FRAMES = {
    "method after the last": frame_of(len(METHODS), []),
    "method with 64 bits": frame_of(2**64 - 1, [False]),
    "method by name": frame_of(PING, ["unlisted"]),
    "too few arguments": frame_of(ADD, []),
    "too many arguments": frame_of(ROWS, [1, 2]),
    "argument of another type": frame_of(ROWS, ["1"]),
    "no msgpack": frame_of(ADD, b"\xc1" * 9),
    "empty msgpack": frame_of(PING, b""),
    "bytes after the msgpack": frame_of(PING, b"\x90\x90"),
    "bad UTF-8": frame_of(ADD, b"\x91\x91\x93\xa2\xff\xfe\x91\x01\x00", ONE),
    "deep nesting": frame_of(ADD, b"\x91" * 100_000 + b"\x90"),
    "huge list": frame_of(ADD, b"\x91\xdd\xff\xff\xff\xff"),
    "object dtype": frame_of(ADD, [[["object", [1], 0]]], bytes(8)),
    "array beyond the frame": frame_of(ADD, [[["int32", [2], 0]]], ONE),
    "array without fields": frame_of(ADD, [[7]]),
    "size of zero": HEADER.pack(PING, 0, 0),
    "msgpack beyond the frame": HEADER.pack(PING, 65, 64) + bytes(40),
    "msgpack inside the header": HEADER.pack(PING, 3, 64) + bytes(40),
    "size above the limit": HEADER.pack(ADD, 30, MAX_FRAME_BYTES + 1),
    "size with 64 bits": HEADER.pack(ADD, 30, 2**64 - 1),
}


class Trap:
    """Creates a file when it is unpickled."""

    def __init__(self, path):
        self.path = path

    def __reduce__(self):
        return Path.touch, (self.path,)


@pytest.fixture
def bystander(stage):
    """Keep another connection open, and check at the end that it works and that the total is unchanged."""
    handle = stage.connected()
    yield
    assert result(handle.add.remote(ones())) == 1
    assert stage.ray_calls == []


def assert_refused(stage, data):
    with stage.peer() as peer:
        with contextlib.suppress(ConnectionError):
            peer.sendall(data)
        assert read_to_end(peer) == b""
    assert stage.actor.runs == stage.errors == []


def test_hand_made_frame_runs_its_method(stage):
    with stage.peer() as peer:
        peer.sendall(GOOD)
        read(peer, HEADER.size)
    assert stage.actor.total == 1


@pytest.mark.usefixtures("bystander")
@pytest.mark.parametrize("case", BAD_FRAMES)
def test_malformed_frame_ends_only_its_connection(stage, case):
    assert_refused(stage, BAD_FRAMES[case])


@pytest.mark.usefixtures("bystander")
def test_huge_length_is_refused_before_memory_is_allocated(stage):
    tracemalloc.start()
    try:
        assert_refused(stage, BAD_FRAMES["size above the limit"])
        assert tracemalloc.get_traced_memory()[1] < 10_000_000
    finally:
        tracemalloc.stop()


@pytest.mark.usefixtures("bystander")
def test_truncated_frame_does_not_run(stage):
    for size in range(len(GOOD)):
        with stage.peer() as peer:
            peer.sendall(GOOD[:size])
            peer.shutdown(socket.SHUT_WR)
            assert read_to_end(peer) == b""
    assert stage.actor.runs == stage.errors == []


@pytest.mark.usefixtures("bystander")
def test_pickle_in_a_request_is_not_loaded(stage, tmp_path):
    trap = pickle.dumps(Trap(tmp_path / "loaded"))
    for data in [
        trap,
        frame_of(ADD, trap),
        frame_of(ADD, [[trap]]),
        frame_of(ADD, [[msgpack.Ext(0, trap)]]),
        frame_of(ADD, [[["object", [1], 0]]], trap),
    ]:
        assert_refused(stage, data)
    assert not (tmp_path / "loaded").exists()
    pickle.loads(trap)
    assert (tmp_path / "loaded").exists()


@pytest.mark.parametrize("wrap", [bytes, lambda trap: frame_of(3, trap), lambda trap: frame_of(99, [])])
def test_bad_reply_is_not_loaded_and_the_call_ends_through_ray(stage, relay, tmp_path, wrap):
    def replace_reply(pipe):
        pipe.mute()
        pipe.sockets[0].sendall(wrap(pickle.dumps(Trap(tmp_path / "loaded"))))

    handle = stage.connected()
    relay.halfway("add", "request", replace_reply)
    call = handle.add.remote(ones())
    assert isinstance(call, DirectCall)
    assert (result(call), stage.actor.runs) == (1, ["add"])
    assert not (tmp_path / "loaded").exists()


def test_pickle_in_the_handshake_is_not_loaded(stage, tmp_path):
    with stage.stranger() as sock:
        channel = Channel(sock, TIMEOUT)
        channel.send(pickle.dumps(Trap(tmp_path / "loaded")))
        read_to_end(sock)
    assert not (tmp_path / "loaded").exists()


@pytest.mark.usefixtures("bystander")
def test_second_call_before_the_reply_ends_the_connection(stage):
    with stage.peer() as peer:
        peer.sendall(frame_of(HOLD, []))
        wait_until(lambda: stage.actor.runs)
        peer.sendall(GOOD)
        assert read_to_end(peer) == b""
    assert stage.actor.runs == ["hold"]


@pytest.mark.usefixtures("bystander")
def test_random_frames_change_nothing(stage, repeats):
    rng = random.Random(0)
    scalars = [None, True, -1, 0, 1, 3, 2**31, 2**63 - 1, 2**64 - 1, 1.5, b"", "", "int32", "uint8", "O", "i4,(", {}]

    def value(depth):
        return rng.choice(scalars) if not depth or rng.random() < 0.6 else [value(depth - 1) for _ in range(2)]

    # The method `echo` changes nothing, so a frame may be valid by chance.
    echo = list(METHODS).index("echo")
    makers = [
        lambda: rng.randbytes(rng.randrange(1, 200)),
        lambda: frame_of(echo, rng.randbytes(rng.randrange(40)), rng.randbytes(8)),
        lambda: frame_of(echo, [[[value(1), value(2), rng.choice([0, 1, -1, 64, None])]]], bytes(64)),
        lambda: frame_of(echo, [[["int32", value(2), 0]]], bytes(64)),
    ]
    for _ in range(repeats(4000)):
        with stage.peer() as peer:
            peer.sendall(data := rng.choice(makers)())
            with contextlib.suppress(OSError):  # The actor may have reset the connection.
                peer.shutdown(socket.SHUT_WR)
            read_to_end(peer)
        assert stage.actor.runs == stage.errors == [], data
    wait_until(lambda: stage.num_connections == 1, "the end of those connections")
