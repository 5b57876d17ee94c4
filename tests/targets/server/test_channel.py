"""The transport: message framing, size limits, timeouts, authentication, and one server per address."""

import os
import resource
import select
import socket
import stat
import struct
import subprocess
import threading

import pytest

import gradquorum as gq
from gradquorum.targets.channel import BrokenChannel, Channel
from gradquorum.targets.server.protocol.address import Address
from gradquorum.targets.server.protocol.keys import _MARK, find_key
from gradquorum.targets.server.protocol.sockets import dial
from tests.support import STRICT_PYTHON, TIMEOUT

pytestmark = pytest.mark.linux


@pytest.fixture
def pair():
    one, two = socket.socketpair(socket.AF_UNIX)
    channels = Channel(one, timeout=60), Channel(two, timeout=60)
    yield channels
    for channel in channels:
        channel.close()


def test_messages_and_descriptors_arrive_in_order(pair):
    one, two = pair
    descriptor = os.open(__file__, os.O_RDONLY)
    one.send(b"first", descriptor)
    one.send(b"")
    one.send(b"x" * 40_000)
    assert two.receive() == b"first"
    received = two.receive_descriptor(os.dup)
    assert os.path.sameopenfile(received, descriptor)
    assert two.receive() == b""
    assert two.receive() == b"x" * 40_000
    os.close(received)
    os.close(descriptor)


def test_message_larger_than_the_socket_buffer_arrives_intact(pair, run_thread):
    one, two = pair
    message = bytes(range(256)) * 4096
    call = run_thread(one.send, message)
    assert two.receive() == message
    call.result()


def test_read_ahead_messages_are_received_in_order_before_eof(pair):
    one, two = pair
    for message in (b"first", b"", b"x" * 4000, b"last"):
        one.send(message)
    one.shut_down()
    assert not two.has_read_ahead
    assert two.receive(ahead=True) == b"first"
    assert two.has_read_ahead and two.readable(0) and not two.at_end
    assert two.receive() == b""
    assert two.receive(ahead=True) == b"x" * 4000
    assert two.receive(ahead=True) == b"last"
    assert two.at_end and not two.has_read_ahead
    with pytest.raises(BrokenChannel):
        two.receive(ahead=True)


def test_read_ahead_message_is_readable_but_invisible_to_poll(pair):
    one, two = pair
    one.send(b"first")
    one.send(b"second")
    assert two.receive(ahead=True) == b"first"
    poll = select.poll()
    poll.register(two.fileno(), select.POLLIN)
    assert not poll.poll(0) and two.readable(0)
    assert two.receive() == b"second"
    assert not two.readable(0)


def test_descriptor_arrives_after_a_read_ahead(pair):
    one, two = pair
    descriptor = os.open(__file__, os.O_RDONLY)
    one.send(b"first")
    one.send(b"late")
    assert two.receive(ahead=True) == b"first"
    one.send(b"second", descriptor)
    assert [two.receive(), two.receive()] == [b"late", b"second"]
    received = two.receive_descriptor(os.dup)
    assert os.path.sameopenfile(received, descriptor)
    os.close(received)
    os.close(descriptor)


@pytest.mark.parametrize("ahead", [False, True])
def test_messages_of_many_lengths_arrive_intact_with_or_without_read_ahead(pair, run_thread, ahead):
    one, two = pair
    lengths = [*range(9), *range(8180, 8200), 16_380, 40_000, 1 << 20]

    def send():
        for length in lengths:
            one.send(bytes([length % 251]) * length)

    call = run_thread(send)
    for length in lengths:
        assert two.receive(ahead=ahead) == bytes([length % 251]) * length
    call.result()


def test_messages_sent_byte_by_byte_arrive_intact_and_in_order():
    one, two = socket.socketpair(socket.AF_UNIX)
    channel = Channel(two, timeout=60)
    for byte in struct.pack("!i", 3) + b"abc" + struct.pack("!i", 0) + struct.pack("!i", 1) + b"d":
        one.send(bytes([byte]))
    assert [channel.receive(), channel.receive(), channel.receive()] == [b"abc", b"", b"d"]
    one.close()
    channel.close()


@pytest.mark.parametrize("ahead", [False, True])
@pytest.mark.parametrize(
    "raw",
    [
        struct.pack("!i", 101),
        struct.pack("!iQ", -1, 2**62),
        struct.pack("!i", -(2**31)),
        struct.pack("!i", 100) + b"cut",
        b"\0",
    ],
)
def test_oversized_or_truncated_message_breaks_the_channel(raw, ahead):
    one, two = socket.socketpair(socket.AF_UNIX)
    channel = Channel(two)
    one.sendall(raw)
    one.shutdown(socket.SHUT_WR)
    with pytest.raises(BrokenChannel):
        channel.receive(100, ahead=ahead)
    one.close()
    channel.close()


def test_receive_times_out_if_the_peer_is_silent():
    one, two = socket.socketpair(socket.AF_UNIX)
    channel = Channel(two, timeout=0.05)
    assert not channel.readable(0)
    with pytest.raises(BrokenChannel, match="no answer"):
        channel.receive()
    one.close()
    assert channel.readable(0)
    assert channel.at_end
    channel.close()


WAITS = {
    "message": "channel.receive()",
    "rest of a message": "there.send(bytes(2)); channel.receive()",
    "descriptor": "channel.receive_descriptor(int)",
    "key": "channel.authenticate(b'key')",
    "room": "channel.send(bytes(1 << 22))",
}


@pytest.mark.slow
@pytest.mark.parametrize("wait", WAITS.values(), ids=WAITS)
def test_channel_times_out_despite_frequent_signals(wait):
    program = f"""
import contextlib, signal, socket
from gradquorum.targets import channel as module
module.ANSWER_SECONDS = 0.1
here, there = socket.socketpair()
channel = module.Channel(here, timeout=0.1)
signal.signal(signal.SIGALRM, lambda *_: None)
signal.setitimer(signal.ITIMER_REAL, 0.002, 0.002)
with there, contextlib.suppress(module.BrokenChannel):
    {wait}
    print("there was an answer")
signal.setitimer(signal.ITIMER_REAL, 0)
"""
    done = subprocess.run([*STRICT_PYTHON, "-c", program], capture_output=True, text=True, timeout=TIMEOUT)
    assert (done.returncode, done.stdout, done.stderr) == (0, "", "")


@pytest.mark.parametrize("reads", [False, True])
def test_sender_detects_whether_the_peer_read_before_closing(pair, run_thread, reads):
    one, two = pair
    one.send(b"last")
    call = run_thread(one.is_left_unread)
    if reads:
        assert two.receive() == b"last"
    two.close()
    assert call.result() is not reads


def test_short_message_is_sent_at_once_or_not_at_all(pair):
    one, two = pair
    assert one.send_at_once(b"beat")
    assert two.receive() == b"beat"
    with one._lock:  # Simulate another thread that is sending.
        assert one.send_at_once(b"beat")
    assert not two.readable(0)
    two.close()
    assert not one.send_at_once(b"beat")


def test_channel_works_and_shuts_down_without_free_descriptors(pair):
    one, two = pair
    limits = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (3, limits[1]))  # Open descriptors stay open.
    try:
        outcomes = [one.send_at_once(b"beat") and two.receive(), two.at_end, one.shut_down(), two.at_end]
    finally:
        resource.setrlimit(resource.RLIMIT_NOFILE, limits)
    assert outcomes == [b"beat", False, None, True]


WRITES = {
    "message": "channel.send(b'')",
    "at-once": "assert not channel.send_at_once(b'')",
    "later": "channel.sender(b'')()",
    "key": "channel.challenge(b'key')",
}


@pytest.mark.slow
@pytest.mark.parametrize("write", WRITES.values(), ids=WRITES)
def test_write_to_a_closed_peer_does_not_raise_sigpipe(write):
    program = f"""
import contextlib, signal, socket
from gradquorum.targets.channel import BrokenChannel, Channel
signal.signal(signal.SIGPIPE, signal.SIG_DFL)
here, there = socket.socketpair()
there.close()
channel = Channel(here)
with contextlib.suppress(BrokenChannel, BrokenPipeError):
    {write}
"""
    assert subprocess.run([*STRICT_PYTHON, "-c", program], timeout=TIMEOUT).returncode == 0


def test_channel_closes_silently_at_interpreter_shutdown():
    program = """
import socket, time
from gradquorum.targets.channel import Channel
here, there = socket.socketpair()
there.close()
channel = Channel(here)
time.kept = lambda: channel  # a built-in module goes last
"""
    done = subprocess.run([*STRICT_PYTHON, "-c", program], capture_output=True, text=True, timeout=TIMEOUT)
    assert (done.returncode, done.stderr) == (0, "")


@pytest.mark.parametrize("key", [b"right", b"wrong"])
def test_authentication_succeeds_only_with_the_right_key(pair, key):
    server, client = pair
    errors = []

    def demand():
        try:
            server.challenge(b"right")
        except BrokenChannel as error:
            errors.append(error)
            server.shut_down()

    thread = threading.Thread(target=demand)
    thread.start()
    if key == b"right":
        client.authenticate(key)
    else:
        with pytest.raises(BrokenChannel, match="key"):
            client.authenticate(key)
    thread.join()
    assert bool(errors) is (key != b"right")


def test_address_is_exclusive_and_its_files_have_mode_0600(tmp_path):
    place = Address(tmp_path / "s", None)
    for name in ("s", "s.key"):
        assert stat.S_IMODE((tmp_path / name).stat().st_mode) == 0o600
    assert find_key(place.path) == place.key
    with pytest.raises(gq.InvalidArgumentError, match="another server uses"):
        Address(tmp_path / "s", None)
    dial(place.path).close()
    place.remove()
    assert list(tmp_path.iterdir()) == []
    with pytest.raises(gq.UnavailableError):
        dial(place.path)


def test_dead_servers_files_are_replaced_but_a_regular_file_is_not(tmp_path):
    left = socket.socket(socket.AF_UNIX)
    left.bind(str(tmp_path / "s"))
    left.close()
    old = _MARK + bytes(32)
    (tmp_path / "s.key").write_bytes(old)
    place = Address(tmp_path / "s", None)
    assert find_key(place.path) == place.key != old
    place.remove()
    (tmp_path / "s").write_text("a file of the user's")
    with pytest.raises(gq.InvalidArgumentError, match="is not a socket"):
        Address(tmp_path / "s", None)
    assert (tmp_path / "s").read_text() == "a file of the user's"
    assert [path.name for path in tmp_path.iterdir()] == ["s"]


def test_explicit_authkey_is_not_written_to_a_file(tmp_path):
    place = Address(tmp_path / "s", b"secret")
    assert (tmp_path / "s.key").read_bytes() == b""
    assert find_key(place.path) == b"secret"
    place.remove()
    with pytest.raises(gq.UnavailableError):
        find_key(place.path)


@pytest.mark.parametrize("path", ["/" + "x" * 104, "/a\0b"])
def test_invalid_socket_path_is_rejected(path):
    with pytest.raises(gq.InvalidArgumentError):
        Address(path, None)


def test_removed_address_does_not_close_reused_descriptors(tmp_path):
    place = Address(tmp_path / "s", None)
    numbers = {place._lock, place.listener.fileno()}
    place.remove()
    others = [os.open(os.devnull, os.O_RDONLY) for _ in range(20)]
    assert numbers <= set(others)
    place.forget()  # A forked child calls this.
    for other in others:
        os.close(other)
