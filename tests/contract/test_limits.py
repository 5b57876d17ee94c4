"""Input past a limit is refused at once, and a message stays short and printable whatever it quotes."""

import re
from pathlib import Path

import numpy as np
import pytest

import gradquorum as gq
from gradquorum.core.errors import show
from gradquorum.core.inputs import limits
from gradquorum.targets.channel import MAX_MESSAGE_BYTES
from tests.support import TIMEOUT, round_of, unchanged

ROW = [1], [[1.0]]
ESCAPE = "\x1b[2J\n"
SPARSE, DENSE = gq.SparseSpec("float32", (4, 1)), gq.DenseSpec("float32", (1,))


def nested(kind):
    value = 0
    for _ in range(100_000):
        value = kind([value])
    return value


def containing_itself():
    value = []
    value.append(value)
    return value


BAD_VALUES = {
    "deep list": lambda: nested(list),
    "deep tuple": lambda: nested(tuple),
    "list in itself": containing_itself,
    "long list": lambda: [ESCAPE] * 100_000,
    "huge integer": lambda: -(10**30_000),
}


@pytest.fixture(params=BAD_VALUES)
def bad(request):
    return BAD_VALUES[request.param]()


def message_of(call, *arguments, error=gq.InvalidArgumentError, **options):
    """Return the message of the error that a call raises, which must be one short, printable line."""
    with pytest.raises(error) as caught:
        call(*arguments, **options)
    text = str(caught.value)
    assert text.isprintable()
    assert len(text) < 1000
    return text


def test_call_refuses_an_enormous_value_briefly(make, bad):
    acc, dense, group = make.sparse(), make.dense(), make.group({"a": SPARSE, "b": DENSE})
    with unchanged(acc):
        for option in "local_step", "worker", "sequence", "weight", "copy", "timeout", "grad_shape":
            message_of(acc.apply_grad, *ROW, **{option: bad})
        message_of(acc.apply_grad, bad, ROW[1])
        message_of(acc.apply_grad, ROW[0], bad)
        message_of(acc.apply_indexed_slices_grad, bad)
        message_of(dense.apply_grad, bad)
        for member in group.members:
            message_of(group.apply, {member: bad})
        for call in acc.set_global_step, acc.publish, acc.worker, acc.take_grad, acc.last_sequence, acc.close:
            message_of(call, bad)


def test_constructor_refuses_an_enormous_value_briefly(bad):
    message_of(gq.SparseSpec, bad)
    options = "shape", "reduction_type", "order", "accumulate_dtype", "max_bytes", "staleness", "engine"
    for option in (*options, "name", "shared_name", "target"):
        message_of(gq.SparseConditionalAccumulator, "float32", **{option: bad})
    for call in gq.Window, gq.Weighted, gq.AccumulatorGroup, gq.attach:
        message_of(call, bad)
    message_of(gq.AccumulatorGroup, {"a": bad})


def test_too_long_name_is_refused(make):
    name = "n" * (limits.MAX_NAME_LENGTH + 1)
    assert "at most 65535 characters" in message_of(make.sparse, name=name)
    assert "at most 65535 characters" in message_of(make.sparse, shared_name=name)
    assert "at most 65535 characters" in message_of(make.group, {name: SPARSE})


def test_too_many_members_are_refused(make, monkeypatch):
    monkeypatch.setattr("gradquorum.core.inputs.specs.MAX_MEMBERS", 2)
    assert "at most 2, got 3" in message_of(make.group, dict.fromkeys("abc", SPARSE))
    assert len(make.group(dict.fromkeys("ab", SPARSE)).members) == 2


def test_too_many_workers_are_refused(make):
    acc = make.sparse(expected_workers=10**12, max_per_worker=1)
    words = "num_workers: expected at most 1048576"
    assert words in message_of(gq.SyncReplicas, acc, 1, num_workers=10**12, update=print)
    assert words in message_of(acc.wait_for_workers, 10**12, timeout=0)


def test_shape_with_too_many_dimensions_is_refused_before_it_is_read(acc):
    assert "at most 32 dims" in message_of(gq.SparseSpec, "float32", range(10**12))
    assert "at most 32 dims" in message_of(acc.apply_grad, *ROW, grad_shape=range(10**12))


@pytest.mark.skipif(np.lib.NumpyVersion(np.__version__) < "2.0.0", reason="NumPy 1 has no such arrays")
def test_gradient_with_too_many_dimensions_is_refused(make):
    sparse, dense, ids = make.sparse(), make.dense(), np.array([1])
    values = np.ones((1,) * (limits.MAX_DIMENSIONS + 1), np.float32)
    assert "at most 32 dims" in message_of(sparse.apply_grad, ids, values)
    assert "at most 32 dims" in message_of(dense.apply_grad, values)
    assert sparse.apply_grad(ids, values[0])
    assert dense.apply_grad(values[0])
    assert sparse.take_grad(1).values.ndim == dense.take_grad(1).ndim == limits.MAX_DIMENSIONS


def test_worker_name_may_be_as_long_as_the_limit(acc):
    longest = "\U0001f600" * limits.MAX_NAME_LENGTH
    with unchanged(acc):
        assert "at most 65535 characters" in message_of(acc.worker, longest + "x")
        assert "at most 65535 characters" in message_of(acc.apply_grad, *ROW, worker=longest + "x")
    assert acc.apply_grad(*ROW, worker=longest)
    assert acc.take_grad(1).workers == (longest,)


def test_member_name_is_escaped_in_messages_and_in_the_repr(make):
    name, members = make.shared_name(), {ESCAPE: SPARSE}
    group = make.group(members, shared_name=name, on_nonfinite="raise")
    texts = [
        repr(group),
        message_of(group.apply, {ESCAPE: ([9], [[1.0]])}),
        message_of(group.apply, {ESCAPE: ([1], [[np.nan]])}),
        message_of(make.group, members, shared_name=name),
        message_of(make.group, {ESCAPE: gq.SparseSpec("int32", None, "SUM")}, staleness=gq.Weighted()),
    ]
    for text in texts:
        assert text.isprintable()
        assert r"\x1b[2J\n: " in text


def test_any_error_escapes_control_characters_but_keeps_its_lines():
    group = gq.AccumulatorGroup({"a\x1b\r": gq.SparseSpec("float32")})
    assert r"a\x1b\r: " in message_of(gq.Parameters, group, gq.optim.SGD(1.0))
    assert str(gq.ClosedError("one\x07\ntwo")) == "one\\x07\ntwo"


def test_show_is_the_repr_of_an_ordinary_value():
    for value in None, 1.5, "né", -(2**70), (3, None, 4), [[1], [2]], np.float32(2), np.dtype("int8"):
        assert show(value) == repr(value)


@pytest.mark.no_ray
def test_unavailable_error_names_a_few_workers_and_the_start_of_a_reason(make):
    acc = make.sparse(expected_workers=20_000, max_per_worker=1)
    state = round_of(acc)
    handle = state.open()
    for worker in range(20_000):
        state.join(handle, worker)
    for worker in range(20_000):
        state.leave(worker, f"raised ValueError: {ESCAPE}{'!' * 5000}" if worker == 777 else None)
    state.close(handle)
    text = message_of(acc.take_grad, 1, error=gq.UnavailableError)
    assert re.search(r"left: 0, 1, 2, 3, 777 raised ValueError: \\x1b\[2J\\n!+\.\.\. and 19995 more$", text)


@pytest.mark.ray
@pytest.mark.slow
def test_error_of_a_watched_task_is_one_short_line(ray_cluster):
    from gradquorum.ray import watch

    text = f"{ESCAPE}{'!' * 5000}"

    @ray_cluster.remote
    def work():
        raise ValueError(text)

    with gq.SparseConditionalAccumulator("float32", expected_workers=1, max_per_worker=1, target="ray") as acc:
        watch(acc, {0: work.remote()})
        message = message_of(acc.take_grad, 1, timeout=TIMEOUT, error=gq.UnavailableError)
    assert r"left: 0 raised ValueError: \x1b[2J\n!!!" in message


def test_manual_states_the_limits_that_the_code_enforces():
    from gradquorum.targets.server.protocol import messages, paths

    manual = (Path(__file__).parents[2] / "docs" / "guarantees.md").read_text(encoding="utf-8")
    rows = re.findall(r"^\| (.+) \| ([\d,]+) \|", manual.partition("## Limits")[2], re.MULTILINE)
    assert {what: int(number.replace(",", "")) for what, number in rows} == {
        "dimensions of a shape or a gradient": limits.MAX_DIMENSIONS,
        "members of a group": limits.MAX_MEMBERS,
        "members of a group on a server": messages.MAX_MEMBERS,
        "characters in the name of an accumulator, a member or a worker": limits.MAX_NAME_LENGTH,
        "`num_workers`": limits.MAX_WORKERS,
        "`num_shards` on Ray": limits.MAX_SHARDS,
        "bytes of one request to a server": MAX_MESSAGE_BYTES,
        "bytes in a server's address": paths._MAX_PATH_BYTES - len(paths.KEY_SUFFIX),
    }
