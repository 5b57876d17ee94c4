"""``gradquorum top``: what the rounds of a server wait for."""

import subprocess

import pytest

import gradquorum as gq
from gradquorum.core.rounds.records import Overview
from gradquorum.targets.process.client.session import fetch_overviews
from tests.support import STRICT_PYTHON, TIMEOUT, accept, wait_until


def top(address, *options):
    command = [*STRICT_PYTHON, "-m", "gradquorum", "top", "--address", str(address), *options]
    return subprocess.run(command, capture_output=True, text=True, timeout=TIMEOUT, check=False)


@pytest.fixture
def server(tmp_path):
    with gq.Server(tmp_path / "server") as server:
        yield server


@pytest.fixture
def acc(server):
    """Worker b has sent nothing, c has left, and a take waits for three gradients. At step 4, 3 is published."""
    acc = gq.SparseConditionalAccumulator("float32", (5, 1), "[emb]", target=server.address)
    acc.set_global_step(4)
    acc.publish(3)
    acc.worker("b")
    acc.worker("c").leave()
    accept(acc, [0], [1.0], worker="a")
    accept(acc, [0], [1.0], worker=7)
    acc.apply_grad([0], [[1.0]], local_step=1)
    acc.submit_take(3)
    wait_until(lambda: fetch_overviews(server.address)["[emb]"].num_required, "the take")
    return acc


def test_look_returns_what_each_round_has_and_waits_for(server, acc):
    (seen,) = fetch_overviews(server.address).values()
    assert seen == Overview(4, 3, 2, 3, 1, 1, 0, 0, seen.num_bytes, (7, "a", "b"), ("b",))
    assert 0 < seen.num_bytes < 10_000


def test_top_prints_the_rounds_once_where_there_is_no_terminal(server, acc):
    done = top(server.address)
    heading, row = done.stdout.splitlines()
    assert heading.split()[:3] == ["round", "step", "gradients"]
    assert " ".join(row.split()) == "[emb] 4 (3 is out) 2 of 3 3 b 1 0 0.0 MiB"
    assert (done.returncode, done.stderr) == (0, "")


def test_top_prints_a_line_for_each_round_whatever_the_names(server):
    acc = gq.SparseConditionalAccumulator("float32", shared_name="two\nlines\x1b[31m", target=server.address)
    acc.worker("[bold]\n")
    _, row = top(server.address).stdout.splitlines()
    assert row.split() == [repr("two\nlines\x1b[31m"), "0", "0", "1", repr("[bold]\n"), "0", "0", "0.0", "MiB"]


def test_top_without_a_server_says_so(tmp_path):
    done = top(tmp_path / "nobody")
    assert done.returncode == 1
    assert done.stderr.startswith("gradquorum: ")
    assert "nobody" in done.stderr
    assert done.stderr.count("\n") == 1
