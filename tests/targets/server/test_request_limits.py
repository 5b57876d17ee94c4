"""Input that exceeds a server's limits is refused with a clear error, and the session stays usable."""

import pytest

import gradquorum as gq
from gradquorum.targets.channel import MAX_MESSAGE_BYTES
from gradquorum.targets.server.protocol.messages import MAX_MEMBERS
from tests.support import accept


def members(number, prefix=""):
    return dict.fromkeys((f"{prefix}{index}" for index in range(number)), gq.DenseSpec("float32", (1,)))


@pytest.fixture(autouse=True)
def _session_survives(server):
    with gq.SparseConditionalAccumulator("float32", (5, 1), target=server.address) as other:
        yield
        accept(other, [0], [1.0])


@pytest.mark.parametrize(("number", "prefix"), [(MAX_MEMBERS + 1, ""), (100, "x" * 20_000)], ids=["members", "bytes"])
def test_large_request_is_refused_before_it_is_sent(server, number, prefix):
    with pytest.raises(
        gq.InvalidArgumentError, match=f"nothing was sent.* {MAX_MEMBERS} members.* {MAX_MESSAGE_BYTES} "
    ) as caught:
        gq.AccumulatorGroup(members(number, prefix), target=server.address)
    assert "several groups" in str(caught.value).partition(f"at most {MAX_MEMBERS} members")[2]


@pytest.mark.slow
def test_client_cannot_attach_to_a_group_that_is_too_large_for_requests(server, name):
    group = server.group(members(MAX_MEMBERS + 1), name)
    with group, pytest.raises(gq.InvalidArgumentError, match=f"expected at most {MAX_MEMBERS} .* use several groups"):
        gq.attach(name, server.address)
    with pytest.raises(gq.InvalidArgumentError, match="no open accumulator"):
        gq.attach(name, server.address)
