"""Messages survive a direct connection unchanged, or are known to have no wire form."""

import inspect
import socket

import numpy as np
import pytest

from gradquorum.core.dtypes import DTYPE_NAMES, as_dtype
from gradquorum.core.rounds.batch_set import BatchSet
from gradquorum.core.rounds.quorum import LiveQuorum
from gradquorum.core.rounds.records import Summary
from gradquorum.core.values.norms import Norm
from gradquorum.targets.channel import BrokenChannel, Channel
from gradquorum.targets.ray.coordinator.actor import Coordinator
from gradquorum.targets.ray.direct.frames import COORDINATOR_METHODS, REPLIES, SHARD_METHODS, Connection, encode
from gradquorum.targets.ray.protocol import messages as m
from gradquorum.targets.ray.protocol import parameters as p
from gradquorum.targets.ray.shard import Shard
from tests.support import TIMEOUT
from tests.targets.ray.direct.sockets import frame_of

ARRAYS = list[np.ndarray]
PLAN = m.Plan(0, (m.Entry((b"token", 1), 0.5, (0, 2)), m.Entry((b"token", 2), 1.0, None)), (9, 2), 2)


def connect(wire_type):
    """Return a sending and a receiving connection."""
    with socket.create_server(("127.0.0.1", 0)) as server:
        pair = socket.create_connection(server.getsockname()), server.accept()[0]
    return [Connection(Channel(sock), sock, (wire_type,), b"name") for sock in pair]


def transmit(frame, wire_type):
    sender, receiver = connect(wire_type)
    sender.unsent = frame
    while True:
        if sender.unsent:
            sender.send()
        assert sender.unsent or receiver.poll(TIMEOUT)
        if received := receiver.receive():
            return received[1]


def again(message, wire_type):
    return transmit(encode(0, message), wire_type)


def assert_arrays_survive(arrays):
    def described(arrays):
        return [(array.dtype, array.shape, array.tobytes()) for array in arrays]

    received = again(arrays, ARRAYS)
    assert described(received) == described(arrays)
    assert all(array.flags.aligned and array.flags.writeable for array in received)


@pytest.mark.parametrize("name", DTYPE_NAMES)
def test_every_dtype_keeps_its_bits(name):
    dtype = as_dtype(name)
    values = np.frombuffer(np.random.default_rng(0).bytes(15 * dtype.itemsize), dtype).reshape(5, 3)
    assert_arrays_survive([values[0], values, values.T, values[::2, 1], values[::-1], values[0, :1].reshape(())])


@pytest.mark.parametrize("shapes", [[], [(0,)], [(0, 4), (4, 0)], [(0,), (3,), (0, 2)]])
def test_empty_arrays_keep_their_shapes(shapes):
    assert_arrays_survive([np.ones(shape, np.float32) for shape in shapes])


def test_frame_may_have_more_buffers_than_one_system_call_accepts():
    assert_arrays_survive([np.full(i % 5, i, np.int32) for i in range(3000)])


def test_frame_may_be_larger_than_the_sockets_buffers():
    assert_arrays_survive([np.arange(3_000_001), np.arange(5)])


def test_frame_may_arrive_one_byte_at_a_time():
    sender, receiver = connect(ARRAYS)
    outcomes = []
    for byte in b"".join(encode(0, [np.arange(3)])):
        sender.unsent = [bytes([byte])]
        sender.send()
        assert receiver.poll(TIMEOUT)
        outcomes.append(receiver.receive())
    assert not any(outcomes[:-1])
    assert outcomes[-1][1][0].tolist() == [0, 1, 2]


def test_later_frame_leaves_the_arrays_of_an_earlier_one_alone():
    sender, receiver = connect(ARRAYS)
    received = []
    for value in range(3):
        sender.unsent = encode(0, [np.full(2, value)])
        sender.send()
        assert receiver.poll(TIMEOUT)
        received += receiver.receive()[1]
    assert np.array(received).tolist() == [[0, 0], [1, 1], [2, 2]]


def test_encoding_does_not_copy_an_array():
    values = np.ones((100, 10), np.float32)
    assert any(isinstance(part, np.ndarray) and np.shares_memory(part, values) for part in encode(0, [values]))


@pytest.mark.parametrize(
    "reply",
    [
        None,
        True,
        -(2**63),
        [None],
        Norm(1e300, float("inf")),
        {"emb": 0.1},
        Summary(3, 2, (2**64 - 1, "7", "wörker"), {"loss": 0.5}, {7: 1, "7": 2}, BatchSet(5, (1, 3)), 0.25),
        Summary(3, 1, (7,), is_skipped=True),
        m.Aborted("why", True),
        m.Detached((PLAN,), 2, 5, (0, "a"), (1,), 2.5, {"loss": 0.5}, {0: 1, "a": 2}),
        m.Published(4, (2**62, 1)),
        p.LearningRatesNeeded(7),
    ],
    ids=lambda reply: type(reply).__name__,
)
def test_reply_keeps_its_value_and_its_class(reply):
    received = again(reply, REPLIES[type(reply)])
    assert (type(received), repr(received)) == (type(reply), repr(reply))


@pytest.mark.parametrize("quorum", [3, LiveQuorum(1)])
def test_quorum_keeps_its_class(quorum):
    arguments = b"token", 1, 2, 3, quorum, None, False
    assert repr(again(arguments, COORDINATOR_METHODS["take"])) == repr(arguments)


@pytest.mark.parametrize(
    "value", [2**64, -(2**63) - 1, "\ud800", m.Failure(KeyError()), print, np.ones(2, ">f4")], ids=ascii
)
def test_message_without_a_wire_form_is_not_encoded(value):
    assert encode(0, (1, [value])) is None


def test_message_above_the_limit_is_not_encoded():
    assert encode(0, [np.ones(1000, np.uint8)], 1000) is None
    assert encode(0, [np.ones(1000, np.uint8)], 2000) is not None


@pytest.mark.parametrize(
    ("shape", "begin"), [([17], 0), ([1], 64), ([1], -4), ([2], 2**63 - 4), ([1], 2**64 - 1), ([2**62], 0)], ids=str
)
def test_array_outside_its_frame_is_refused(shape, begin):
    with pytest.raises(BrokenChannel):  # Do not keep the result, because printing it could crash the process.
        transmit([frame_of(0, [["float32", shape, begin]], bytes(64))], ARRAYS)


@pytest.mark.parametrize("dtype", ["object", "O", "O,O", "V8", "U2", "datetime64[s]", "T", "(", "f4,(", 7, None])
def test_dtype_that_is_not_numeric_is_refused(dtype):
    with pytest.raises(BrokenChannel):
        transmit([frame_of(0, [[dtype, [1], 0]], bytes(64))], ARRAYS)


@pytest.mark.parametrize(("actor", "methods"), [(Coordinator, COORDINATOR_METHODS), (Shard, SHARD_METHODS)])
def test_each_listed_method_accepts_its_listed_arguments(actor, methods):
    for name, arguments in methods.items():
        inspect.signature(getattr(actor, name)).bind(None, *arguments.__args__)


def test_no_method_that_takes_a_function_is_listed():
    assert not {"on_tables", "on_listener", "__ray_call__"} & {*COORDINATOR_METHODS, *SHARD_METHODS}
