"""Clients that send malformed, oversized or truncated messages, or none. The server never unpickles anything."""

import contextlib
import itertools
import os
import random
import re
import socket
import struct
import time
from multiprocessing.connection import Connection, answer_challenge, deliver_challenge
from pathlib import Path

import msgspec
import numpy as np
import pytest

import gradquorum as gq
from gradquorum.core.rounds.quorum import LiveQuorum
from gradquorum.targets.channel import ANSWER_SECONDS, MAX_MESSAGE_BYTES
from gradquorum.targets.server.protocol import messages
from gradquorum.targets.server.protocol.codec import FROM_SERVER, encode
from tests.support import TIMEOUT, wait_until
from tests.targets.server import children
from tests.targets.server.running import exit_code, hear, start_connected

MIB = 1 << 20
MOST_GROWTH = 16 * MIB
if "ASAN_OPTIONS" in os.environ:
    MOST_GROWTH *= 2  # AddressSanitizer quarantines freed memory to detect use after free.


@pytest.fixture
def core(tmp_path):
    """Start a server in a separate process, and yield its PID and address."""
    address = str(tmp_path / "server")
    process, connection = start_connected(children.core, address)
    assert hear(connection) == "ready"
    yield process.pid, address
    connection.send(None)
    assert exit_code(process) == 0, "the server has not survived"


def numbers(pid):
    """Return a process's descriptor count, thread count and resident bytes."""
    status = Path(f"/proc/{pid}/status").read_text()
    threads, memory = (int(re.search(rf"{field}:\s+(\d+)", status)[1]) for field in ("Threads", "VmRSS"))
    return len(os.listdir(f"/proc/{pid}/fd")), threads, memory * 1024


def connect(address):
    sock = socket.socket(socket.AF_UNIX)
    sock.connect(address)  # This waits if the backlog is full, which it would not do with a timeout.
    sock.settimeout(TIMEOUT)
    return sock


def frame(message):
    return struct.pack("!i", len(message)) + message


def authenticate(sock, address):
    """Authenticate with the server's key, and send `Hello`."""
    key = Path(address + ".key").read_bytes()
    sock.setblocking(True)  # A timeout makes the descriptor non-blocking, which would break the handshake.
    with Connection(os.dup(sock.fileno())) as connection:
        answer_challenge(connection, key)
        deliver_challenge(connection, key)
        connection.send_bytes(encode(messages.Hello(messages.VERSION, None, gq.__version__)))
        connection.recv_bytes()


# Attacks. The server may close the connection at the first invalid byte.


def says_nonsense(rng, sock):
    sock.sendall(rng.randbytes(rng.randrange(1, 4096)))


def says_it_is_long(rng, sock):
    sock.sendall(struct.pack("!i", rng.choice([2**31 - 1, 2**30, 1 << 21, -1, -5])) + struct.pack("!Q", 2**63 - 1))


def stops_in_the_midst(rng, sock):
    sock.sendall(frame(rng.randbytes(64))[: rng.randrange(1, 60)])
    sock.shutdown(socket.SHUT_WR)


def answers_wrongly(rng, sock):
    sock.sendall(frame(rng.randbytes(rng.choice([16, 20, 32, 48]))))


def goes_at_once(rng, sock):
    sock.close()


def says_nothing(rng, sock):
    pass


def knows_the_key_and_says_nonsense(rng, sock):
    authenticate(sock, sock.getpeername())
    sock.sendall(frame(rng.randbytes(rng.randrange(0, 300))))


def knows_the_key_and_is_too_long(rng, sock):
    authenticate(sock, sock.getpeername())
    sock.sendall(struct.pack("!i", MAX_MESSAGE_BYTES + 1) + rng.randbytes(1 << 16))


def knows_the_key_and_sends_odd_messages(rng, sock):
    """Send well-formed or nearly well-formed messages, in a random order and with random values."""

    def anything(depth=0):
        kind = rng.randrange(8 if depth < 3 else 6)
        if kind < 2:
            return rng.choice([0, 1, 2, -1, 7, 2**31, 2**63 - 1, -(2**63), 2**64 - 1, rng.randrange(2**16)])
        if kind < 6:
            return [None, rng.random(), rng.randbytes(rng.randrange(40)), "global_step"][kind - 2]
        return [anything(depth + 1) for _ in range(rng.randrange(4))]

    authenticate(sock, sock.getpeername())
    for _ in range(rng.randrange(1, 5)):
        message = [rng.randrange(1, 19), *[anything() for _ in range(rng.randrange(10))]]
        sock.sendall(frame(msgspec.msgpack.encode(message)))


ATTACKS = [
    says_nonsense,
    says_it_is_long,
    stops_in_the_midst,
    answers_wrongly,
    goes_at_once,
    says_nothing,
    knows_the_key_and_says_nonsense,
    knows_the_key_and_is_too_long,
    knows_the_key_and_sends_odd_messages,
]


class Bystander:
    """A well-behaved client that works during the attacks."""

    def __init__(self, address):
        self.acc = gq.SparseConditionalAccumulator("float32", (None, 4), target=address)

    def work(self, number):
        for value in (1.0, 3.0):
            assert self.acc.apply_grad(np.arange(number), np.full((number, 4), value, np.float32), local_step=None)
        taken = self.acc.take_grad(2, timeout=TIMEOUT)
        np.testing.assert_array_equal(taken.values, np.full((number, 4), 2.0))


def attack(core, number, seed):
    """Run `number` attacks, and check that the server keeps serving other clients and leaks nothing."""
    pid, address = core
    rng = random.Random(seed)
    bystander = Bystander(address)
    open_ones = []

    def one():
        open_ones.append(connect(address))
        with contextlib.suppress(OSError, EOFError):  # The server may close the connection.
            rng.choice(ATTACKS)(rng, open_ones[-1])
        if len(open_ones) > 64:
            open_ones.pop(rng.randrange(64)).close()

    for _ in range(min(number // 4, 500)):  # Warm up until the server's memory use is steady.
        one()
    bystander.work(500)
    while open_ones:
        open_ones.pop().close()
    wait_until(lambda: numbers(pid)[1] <= 12, "the end of the connections' threads")
    before = numbers(pid)
    for i in range(number):
        one()
        if i % 100 == 0:
            bystander.work(i % 1000 + 1)
    while open_ones:
        open_ones.pop().close()
    wait_until(lambda: numbers(pid)[:2] <= before[:2], f"the descriptors and threads of before, {before}")
    assert numbers(pid)[2] - before[2] < MOST_GROWTH
    bystander.work(100)


@pytest.mark.slow
def test_malformed_input_harms_neither_the_server_nor_other_clients(core):
    attack(core, 400, seed=1)


@pytest.mark.soak_only
def test_10_000_malformed_inputs_harm_neither_the_server_nor_other_clients(core):
    attack(core, 10_000, seed=2)


@pytest.mark.slow
def test_silent_clients_block_nobody_and_are_disconnected(core):
    pid, address = core
    bystander = Bystander(address)
    bystander.work(10)
    before = numbers(pid)
    silent = [connect(address) for _ in range(200)]
    Bystander(address).work(1000)
    bystander.work(10)
    for sock in silent:
        assert sock.recv(1) != b""  # The server sends its challenge.
        while sock.recv(4096):  # The server disconnects within TIMEOUT seconds.
            pass
        sock.close()
    wait_until(lambda: numbers(pid)[1] <= before[1] + 1, "the threads of before")  # There is one new client.


SIZES = [0, 1, 2, 2**31, 2**60, 2**63 - 1]
SHAPES = [None, (), (1,) * 63, (1,) * 64, *itertools.product(SIZES), *itertools.product(SIZES, SIZES)]


@pytest.mark.parametrize("shape", [None, (None, 2)], ids=["any shape", "declared"])
@pytest.mark.parametrize("kind", [gq.SparseConditionalAccumulator, gq.ConditionalAccumulator])
@pytest.mark.slow
def test_take_succeeds_whatever_sizes_a_client_claims(server, name, kind, shape):
    acc = kind("float32", shape, name, target=server.address)
    num_taken = 0
    for num_rows, claimed in itertools.product([None, 0, 1, 2**61], SHAPES):
        requests = [messages.Open(name.encode(), None, create=False)]
        for first in range(3):  # Use three ids, because a size may be valid for one gradient but not for their merge.
            inline, parts = np.arange(first, 32).tobytes(), (messages.Part(num_rows, claimed),)
            requests.append(messages.Apply(0, None, inline, parts, None, None, None, 1.0, None, None))
        with connect(server.address) as sock, contextlib.suppress(ConnectionResetError):
            authenticate(sock, server.address)
            sock.sendall(b"".join(frame(encode(request)) for request in requests))
            sock.shutdown(socket.SHUT_WR)
            while sock.recv(4096):
                pass
        if acc.num_accumulated():
            acc.take_grad(1, timeout=0)
            num_taken += 1
    assert num_taken
    acc.close(for_all=True)


@pytest.mark.slow
def test_client_that_never_reads_does_not_block_close(tmp_path, monkeypatch):
    monkeypatch.setattr("gradquorum.targets.server.service.service._CLOSE_SECONDS", 0.1)
    with gq.Server(tmp_path / "server") as server, connect(server.address) as sock:
        take = gq.SparseConditionalAccumulator("float32", target=server.address).submit_take(1)
        authenticate(sock, server.address)
        sock.settimeout(0.5)
        with contextlib.suppress(TimeoutError):  # The server cannot send, so it stops reading.
            while True:
                sock.sendall(frame(encode(messages.GetOverviews())) * 1000)
        began = time.monotonic()
        server.close()
        assert time.monotonic() - began < ANSWER_SECONDS / 2
        assert isinstance(take.exception(TIMEOUT), gq.CancelledError)


def test_pipelined_requests_are_answered_in_order(server):
    acc = server.accumulator("float32", (None, 1), "emb")
    take = messages.Take(0, 1, 1, None, exact=False, announce=True)
    requests = [
        messages.Open(b"emb", None, create=False),
        take,
        messages.Cancel(),
        messages.Control(0, "NumAccumulated"),
    ]
    with connect(server.address) as sock, Connection(os.dup(sock.fileno())) as connection:
        authenticate(sock, server.address)
        sock.sendall(b"".join(frame(encode(request)) for request in requests))
        answers = []
        while len(answers) < 4:
            assert connection.poll(TIMEOUT)
            answers.append(FROM_SERVER.decode(connection.recv_bytes()))
    kinds = [messages.Opened, messages.Queued, messages.Withdrawn, messages.Result]
    assert [type(answer) for answer in answers] == kinds
    assert acc.num_accumulated() == 0


def answer_to(server, name, request):
    """Open an accumulator, send a request that no working client sends, and return the answer."""
    with connect(server.address) as sock, Connection(os.dup(sock.fileno())) as connection:
        authenticate(sock, server.address)
        for each in messages.Open(name.encode(), None, create=False), request:
            sock.sendall(frame(encode(each)))
            assert connection.poll(TIMEOUT)
            answer = FROM_SERVER.decode(connection.recv_bytes())
    return answer


def test_server_resolves_a_quorum_of_all_but_some(server, name):
    acc = server.accumulator("float32", (None, 1), name, expected_workers=3, max_per_worker=1)
    workers = [acc.worker(index) for index in range(3)]
    for worker in workers[:2]:
        worker.apply_grad([0], [[1.0]])
    client = gq.attach(name, server.address)._client
    with pytest.raises(gq.DeadlineExceededError, match="have 2, need 3"):
        client.take(LiveQuorum(0), 0.0, False, lambda merged: merged)
    assert client.take(LiveQuorum(1), 0.0, False, lambda merged: merged.num_gradients) == 2


@pytest.mark.parametrize("quorum", [0, -1, LiveQuorum(-1)], ids=repr)
def test_invalid_quorum_is_rejected_and_takes_nothing(server, name, quorum):
    acc = server.accumulator("float32", (None, 1), name, expected_workers=2, max_per_worker=1)
    acc.worker(0).apply_grad([0], [[1.0]])
    answer = answer_to(server, name, messages.Take(0, 1, quorum, 0.0, exact=False, announce=False))
    assert answer.error == "InvalidArgumentError"
    assert acc.num_accumulated() == 1


@pytest.mark.parametrize(
    ("kind", "part"),
    [
        (gq.SparseConditionalAccumulator, messages.Part(1, (3,))),
        (gq.ConditionalAccumulator, messages.Part(None, (4, 3))),
    ],
    ids=["sparse", "dense"],
)
def test_gradient_of_the_wrong_shape_is_rejected_even_if_the_client_sends_it(server, name, kind, part):
    acc = kind("float32", (4, 2), name, target=server.address)
    answer = answer_to(server, name, messages.Apply(0, None, bytes(256), (part,), None, None, None, 1.0, None, None))
    assert answer.error == "InvalidArgumentError"
    assert acc.num_accumulated() == 0


def test_second_take_without_an_acknowledgment_disconnects_and_loses_nothing(server):
    acc = server.accumulator("float32", (None, 1), "emb")
    acc.apply_grad([0], [[1.0]])
    requests = [messages.Open(b"emb", None, create=False)]
    requests += [messages.Take(0, number, 1, 0.0, exact=False, announce=False) for number in (1, 2)]
    with connect(server.address) as sock, Connection(os.dup(sock.fileno())) as connection:
        authenticate(sock, server.address)
        for request, answer in zip(requests, [messages.Opened, messages.Taken, None], strict=True):
            sock.sendall(frame(encode(request)))
            assert connection.poll(TIMEOUT)
            if answer is not None:
                assert type(FROM_SERVER.decode(connection.recv_bytes())) is answer
        with pytest.raises(EOFError):
            connection.recv_bytes()
    assert acc.take_grad(1, timeout=TIMEOUT).num_gradients == 1


def test_client_with_a_wrong_key_is_rejected(core, tmp_path):
    _, address = core
    with pytest.raises(gq.UnavailableError, match="key"):
        gq.connect(address, b"wrong")
    gq.connect(address, None)
    gq.connect("local")


def test_client_overwriting_its_buffer_corrupts_only_its_own_gradient(server, monkeypatch):
    """The client overwrites the buffer after the commit. The ids stay valid, and other gradients stay intact."""
    from gradquorum.targets.server.client.session import Session

    honest = gq.SparseConditionalAccumulator("float32", (2000, 4), "h6", target=server.address, compact=False)
    acc = gq.attach("h6", server.address)
    buffers, send = [], Session.send

    def keeping(self, connection, message):
        if isinstance(message, messages.Apply) and message.buffer is not None:
            buffers.append(connection.in_use[message.buffer])
        send(self, connection, message)

    monkeypatch.setattr(Session, "send", keeping)
    assert acc.apply_grad(np.arange(1000), np.ones((1000, 4), np.float32))
    monkeypatch.undo()
    assert honest.apply_grad(np.arange(1000, 2000), np.ones((1000, 4), np.float32))
    for buffer in buffers:
        np.frombuffer(buffer, np.uint8)[:] = 0xFF
        with pytest.raises((OSError, SystemError, ValueError, BufferError)):
            buffer.resize(1)
    taken = honest.take_grad(2, timeout=0)
    np.testing.assert_array_equal(taken.indices, np.arange(2000))
    np.testing.assert_array_equal(taken.values[1000:], np.ones((1000, 4)))
    honest.close(for_all=True)


# Nothing is ever unpickled


def test_server_and_client_never_unpickle(server, monkeypatch):
    """This also covers our dependencies. `tests/api/test_no_unpickling.py` scans only our own source."""
    import pickle
    from multiprocessing import connection

    def refuse(*_):
        raise AssertionError("unpickled")

    monkeypatch.setattr(pickle, "loads", refuse)
    monkeypatch.setattr(pickle, "load", refuse)
    monkeypatch.setattr(connection._ForkingPickler, "loads", refuse)
    with gq.SparseConditionalAccumulator("float32", (None, 4), target=server.address) as acc:
        for number in (1, 2000):
            acc.apply_grad(np.arange(number), np.ones((number, 4), np.float32), local_step=None)
            assert acc.take_grad(1, timeout=0).num_gradients == 1
