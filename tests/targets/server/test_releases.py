"""A client and a server of different releases: the client gets an error that names both, and nothing changes."""

import math
import re

import msgspec
import pytest
from click.testing import CliRunner

import gradquorum as gq
from gradquorum.cli.top import top
from gradquorum.targets.channel import Channel
from gradquorum.targets.server.client import session
from gradquorum.targets.server.protocol.keys import find_key
from gradquorum.targets.server.protocol.sockets import dial
from gradquorum.targets.server.service import connection
from tests.support import TIMEOUT
from tests.targets.server import children
from tests.targets.server.running import exit_code, hear, start_connected

CALLS = {
    "create": lambda address: gq.SparseConditionalAccumulator("float32", (5, 1), "new", target=address),
    "attach": lambda address: gq.attach("new", address, timeout=math.inf),
    "connect": lambda address: gq.connect(address, timeout=math.inf),
}


@pytest.fixture
def address(tmp_path):
    """Yield the address of a server in another process, which a patched version does not reach."""
    address = str(tmp_path / "server")
    process, pipe = start_connected(children.core, address)
    assert hear(pipe) == "ready"
    yield address
    pipe.send(None)
    assert exit_code(process) == 0


def answer_to(address, hello):
    """Send a first message as plain msgpack. Return the answer, and whether the server then disconnects."""
    channel = Channel(dial(address), timeout=TIMEOUT)
    try:
        channel.authenticate(find_key(address))
        channel.send(msgspec.msgpack.encode(hello))
        answer = msgspec.msgpack.decode(channel.receive())
        return answer, channel.readable(TIMEOUT) and channel.at_end
    finally:
        channel.close()


@pytest.mark.parametrize("call", CALLS.values(), ids=CALLS)
def test_client_of_another_release_raises_and_changes_nothing(address, monkeypatch, call):
    expected = f"the server at {address} runs gradquorum {gq.__version__}, but this process runs 99.0"
    with monkeypatch.context() as patches:
        patches.setattr("gradquorum._version.__version__", "99.0")
        with pytest.raises(gq.GradQuorumError, match=re.escape(expected)):
            call(address)
    assert "new" not in session.fetch_status(address).accumulators


def test_top_names_both_releases(address, monkeypatch):
    monkeypatch.setattr("gradquorum._version.__version__", "99.0")
    result = CliRunner().invoke(top, ["--address", address])
    assert result.exit_code == 1
    assert f"runs gradquorum {gq.__version__}, but this process runs 99.0" in result.output


def test_later_client_learns_the_release_and_gets_no_session(server):
    assert answer_to(server.address, [1, 4, None, "99.0", "a new field"]) == ([32, gq.__version__, None], True)


def test_client_that_sends_no_release_gets_an_error_to_show(server):
    (tag, error, message, *_), is_disconnected = answer_to(server.address, [1, 3, None])
    assert (tag, error, is_disconnected) == (44, "GradQuorumError", True)
    assert f"the client runs gradquorum 0.12.0 or earlier, but the server runs {gq.__version__}" in message.decode()


def test_server_that_tells_no_release_counts_as_an_earlier_one(tmp_path, monkeypatch):
    monkeypatch.setattr(connection, "Welcome", lambda *_: [44, "GradQuorumError", b"another protocol", {}])
    with gq.Server(tmp_path / "server") as server, pytest.raises(gq.GradQuorumError, match=r"0\.12\.0 or earlier, but"):
        gq.attach("emb", server.address, timeout=math.inf)


def test_handle_still_closes_after_another_release_has_replaced_its_server(tmp_path, monkeypatch, run_thread):
    with gq.Server(tmp_path / "replaced") as first:
        acc = gq.SparseConditionalAccumulator("float32", (5, 1), target=first.address)
    with gq.Server(tmp_path / "replaced"):
        monkeypatch.setattr(session, "this_release", lambda: "98.0")
        monkeypatch.setattr(connection, "this_release", lambda: "99.0")
        assert run_thread(acc.close).result() == 0  # A new thread needs a new connection.
    assert acc.closed
